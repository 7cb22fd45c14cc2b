"""Fair turns: who holds little is served, whatever the others do."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from buildpack.receive.fair_queue import Places


class Visitors:
    """Takes places as tasks and remembers who was told what."""

    def __init__(self, places: Places, group: asyncio.TaskGroup) -> None:
        self.places = places
        self.group = group
        self.served: list[str] = []
        self.told: dict[str, list[int]] = {}
        self.leave: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def enter(self, *names: str) -> None:
        """Let each want a place; `a1` and `a2` are two wishes of `a`."""
        for name in names:
            self.told[name], self.leave[name] = [], asyncio.Event()
            self.tasks[name] = self.group.create_task(self._stay(name))
        await self.settle()

    async def settle(self) -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async def end(self, name: str) -> None:
        self.leave[name].set()
        await self.settle()

    async def _stay(self, name: str) -> None:
        async def say(position: int) -> None:
            self.told[name].append(position)

        async with self.places.held(name[0], say):
            self.served.append(name)
            await self.leave[name].wait()


async def test_one_key_never_holds_the_last_place() -> None:
    async with asyncio.TaskGroup() as group:
        visitors = Visitors(Places(3, 2), group)
        await visitors.enter("a1", "a2", "a3", "a4", "b1")
        assert visitors.served == ["a1", "a2", "b1"]
        assert [visitors.places.wishes(who) for who in "abc"] == [4, 1, 0]
        await visitors.enter("c1")
        assert visitors.told == {"a1": [], "a2": [], "a3": [1, 2], "a4": [2, 3], "b1": [], "c1": [1]}
        await visitors.end("b1")
        await visitors.end("c1")
        assert visitors.served[3:] == ["c1"]  # one place is free, but `a` holds two
        await visitors.end("a1")
        assert visitors.served[4:] == ["a3"]
        for name in visitors.leave:
            await visitors.end(name)
        assert visitors.served[5:] == ["a4"]


async def test_keys_take_turns_however_many_wishes_one_has() -> None:
    async with asyncio.TaskGroup() as group:
        visitors = Visitors(Places(1, 1), group)
        await visitors.enter("a1", "a2", "a3", "b1", "b2", "c1")
        for name in ("a1", "b1", "c1", "a2", "b2", "a3"):
            assert visitors.served[-1] == name
            await visitors.end(name)
        assert visitors.told["a3"] == [2, 5, 4, 3, 2, 1]  # the newest news only
        await visitors.enter("a4", "a5", "d1", "a6")
        assert visitors.told["d1"] == [1]
        for name in ("a4", "d1", "a5", "a6"):
            await visitors.end(name)


async def test_who_gives_up_leaves_the_queue() -> None:
    async with asyncio.TaskGroup() as group:
        visitors = Visitors(Places(1, 1), group)
        await visitors.enter("a1", "b1", "c1")
        visitors.tasks["b1"].cancel()
        await visitors.settle()
        assert visitors.told["c1"] == [2, 1]
        visitors.leave["a1"].set()
        visitors.tasks["c1"].cancel()  # in the moment in which its turn comes
        await visitors.settle()
        await visitors.enter("d1")
        assert visitors.served[-1] == "d1"
        await visitors.end("d1")


async def test_an_error_while_waiting_gives_the_place_on() -> None:
    places = Places(1, 1)

    async def broken(position: int) -> None:
        raise BrokenPipeError

    async def silent(position: int) -> None:
        return

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(places.held("a", silent))
        with pytest.raises(BrokenPipeError):
            async with places.held("b", broken):
                raise AssertionError("nobody was let in")
    async with asyncio.timeout(5), places.held("c", silent):
        pass
