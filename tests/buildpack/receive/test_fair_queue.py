"""`FairSemaphore`: keys take turns, and no key can starve the others."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from buildpack.receive.fair_queue import FairSemaphore


class Requesters:
    """Requests slots from separate tasks, and records the order served and the positions reported."""

    def __init__(self, semaphore: FairSemaphore, group: asyncio.TaskGroup) -> None:
        self.semaphore = semaphore
        self.group = group
        self.served: list[str] = []
        self.positions: dict[str, list[int]] = {}
        self.leave: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def enter(self, *names: str) -> None:
        """Request a slot for each name. `a1` and `a2` are two requests of key `a`."""
        for name in names:
            self.positions[name], self.leave[name] = [], asyncio.Event()
            self.tasks[name] = self.group.create_task(self._hold(name))
        await self.settle()

    async def settle(self) -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async def end(self, name: str) -> None:
        self.leave[name].set()
        await self.settle()

    async def _hold(self, name: str) -> None:
        async def notify(position: int) -> None:
            self.positions[name].append(position)

        async with self.semaphore.slot(name[0], notify):
            self.served.append(name)
            await self.leave[name].wait()


async def test_one_key_cannot_hold_last_slot() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = Requesters(FairSemaphore(3, 2), group)
        await requesters.enter("a1", "a2", "a3", "a4", "b1")
        assert requesters.served == ["a1", "a2", "b1"]
        assert [requesters.semaphore.request_count(key) for key in "abc"] == [4, 1, 0]
        await requesters.enter("c1")
        assert requesters.positions == {"a1": [], "a2": [], "a3": [1, 2], "a4": [2, 3], "b1": [], "c1": [1]}
        await requesters.end("b1")
        await requesters.end("c1")
        assert requesters.served[3:] == ["c1"]  # one slot is free, but `a` already holds two
        await requesters.end("a1")
        assert requesters.served[4:] == ["a3"]
        for name in requesters.leave:
            await requesters.end(name)
        assert requesters.served[5:] == ["a4"]


async def test_keys_take_turns_regardless_of_request_count() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = Requesters(FairSemaphore(1, 1), group)
        await requesters.enter("a1", "a2", "a3", "b1", "b2", "c1")
        for name in ("a1", "b1", "c1", "a2", "b2", "a3"):
            assert requesters.served[-1] == name
            await requesters.end(name)
        assert requesters.positions["a3"] == [2, 5, 4, 3, 2, 1]  # only the latest position is reported
        await requesters.enter("a4", "a5", "d1", "a6")
        assert requesters.positions["d1"] == [1]
        for name in ("a4", "d1", "a5", "a6"):
            await requesters.end(name)


async def test_cancelled_waiter_leaves_queue() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = Requesters(FairSemaphore(1, 1), group)
        await requesters.enter("a1", "b1", "c1")
        requesters.tasks["b1"].cancel()
        await requesters.settle()
        assert requesters.positions["c1"] == [2, 1]
        requesters.leave["a1"].set()
        requesters.tasks["c1"].cancel()  # just as it is given the slot
        await requesters.settle()
        await requesters.enter("d1")
        assert requesters.served[-1] == "d1"
        await requesters.end("d1")


async def test_error_while_waiting_does_not_leak_slot() -> None:
    semaphore = FairSemaphore(1, 1)

    async def broken(position: int) -> None:
        raise BrokenPipeError

    async def silent(position: int) -> None:
        return

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(semaphore.slot("a", silent))
        with pytest.raises(BrokenPipeError):
            async with semaphore.slot("b", broken):
                raise AssertionError("the slot must not be granted")
    async with asyncio.timeout(5), semaphore.slot("c", silent):
        pass
