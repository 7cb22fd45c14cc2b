"""`FairSemaphore` serves keys round-robin, so that no key can starve the others."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from buildpack.receive.fair_queue import BuildQueue, FairSemaphore


class SlotRequesters:
    """Requests slots from separate tasks, and records the order served and the positions reported."""

    def __init__(self, semaphore: FairSemaphore, group: asyncio.TaskGroup) -> None:
        self.semaphore = semaphore
        self.group = group
        self.served_names: list[str] = []
        self.positions: dict[str, list[int]] = {}
        self.release_events: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def request(self, *names: str) -> None:
        """Request a slot for each name. `a1` and `a2` are two requests of key `a`."""
        for name in names:
            self.positions[name], self.release_events[name] = [], asyncio.Event()
            self.tasks[name] = self.group.create_task(self._hold(name))
        await self.run_pending_tasks()

    async def run_pending_tasks(self) -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async def release(self, name: str) -> None:
        self.release_events[name].set()
        await self.run_pending_tasks()

    async def _hold(self, name: str) -> None:
        async def notify(position: int) -> None:
            self.positions[name].append(position)

        async with self.semaphore.slot(name[0], notify):
            self.served_names.append(name)
            await self.release_events[name].wait()


async def test_one_key_cannot_hold_last_slot() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = SlotRequesters(FairSemaphore(3, 2), group)
        await requesters.request("a1", "a2", "a3", "a4", "b1")
        assert requesters.served_names == ["a1", "a2", "b1"]
        assert [requesters.semaphore.request_count(key) for key in "abc"] == [4, 1, 0]
        await requesters.request("c1")
        assert requesters.positions == {"a1": [], "a2": [], "a3": [1, 2], "a4": [2, 3], "b1": [], "c1": [1]}
        await requesters.release("b1")
        await requesters.release("c1")
        assert requesters.served_names[3:] == ["c1"]  # one slot is free, but `a` already holds two
        await requesters.release("a1")
        assert requesters.served_names[4:] == ["a3"]
        for name in requesters.release_events:
            await requesters.release(name)
        assert requesters.served_names[5:] == ["a4"]


async def test_keys_are_served_round_robin_regardless_of_request_count() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = SlotRequesters(FairSemaphore(1, 1), group)
        await requesters.request("a1", "a2", "a3", "b1", "b2", "c1")
        for name in ("a1", "b1", "c1", "a2", "b2", "a3"):
            assert requesters.served_names[-1] == name
            await requesters.release(name)
        assert requesters.positions["a3"] == [2, 5, 4, 3, 2, 1]  # only the latest position is reported
        await requesters.request("a4", "a5", "d1", "a6")
        assert requesters.positions["d1"] == [1]
        for name in ("a4", "d1", "a5", "a6"):
            await requesters.release(name)


async def test_cancelled_waiter_leaves_queue() -> None:
    async with asyncio.TaskGroup() as group:
        requesters = SlotRequesters(FairSemaphore(1, 1), group)
        await requesters.request("a1", "b1", "c1")
        requesters.tasks["b1"].cancel()
        await requesters.run_pending_tasks()
        assert requesters.positions["c1"] == [2, 1]
        requesters.release_events["a1"].set()
        requesters.tasks["c1"].cancel()  # just as the slot is granted
        await requesters.run_pending_tasks()
        await requesters.request("d1")
        assert requesters.served_names[-1] == "d1"
        await requesters.release("d1")


async def test_error_while_waiting_does_not_leak_slot() -> None:
    semaphore = FairSemaphore(1, 1)

    async def failing_notify(position: int) -> None:
        raise BrokenPipeError

    async def ignore_position(position: int) -> None:
        return

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(semaphore.slot("a", ignore_position))
        with pytest.raises(BrokenPipeError):
            async with semaphore.slot("b", failing_notify):
                raise AssertionError("the slot must not be granted")
    async with asyncio.timeout(5), semaphore.slot("c", ignore_position):
        pass


async def test_cached_build_does_not_wait_for_first_builds() -> None:
    async def must_not_wait(position: int) -> None:
        raise AssertionError(f"queued at {position}")

    queue = BuildQueue(3)
    async with AsyncExitStack() as stack:
        for key, is_cached in (("a", False), ("a", False), ("b", False), ("a", True)):
            await stack.enter_async_context(queue.slot(key, must_not_wait, is_cached=is_cached))
        assert queue.request_count("a") == 3
        with pytest.raises(AssertionError, match="queued at 1"):
            await stack.enter_async_context(queue.slot("c", must_not_wait, is_cached=False))
