"""Run background tasks so that an exception in one is a reported problem and never the end of the daemon."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

from discovery import clock
from discovery.kit.backoff import DEFAULT_BACKOFF, Backoff
from discovery.kit.health import TaskHealth
from discovery.kit.workqueue import Reconciler, WorkQueue

STABLE_AFTER_S, STABLE_AFTER_MAX_S = 10.0, 40.0
"""A restarted task has recovered once it outlasts its failed attempt by the first time, or has run for the second.

A fixed time would hide a task that always fails after a longer timeout.
"""


class Supervisor:
    """The owner of background tasks. Create one with `supervise`.

    A task's name appears in problems and metrics, so it is a constant that describes the work. Whatever varies is its
    key. Tasks get the context variables of the `supervise` block, such as a leader's term, whichever task starts them.
    """

    def __init__(self, group: asyncio.TaskGroup, health: TaskHealth) -> None:
        self.health = health
        self._group = group
        self._is_cancelled = False
        self._cleanups: list[Callable[[], object]] = []
        self._context = contextvars.copy_context()
        self._tasks: dict[asyncio.Task[None], None] = {}  # ordered, so that a simulation is reproducible

    def start(
        self, name: str, run: Callable[[], Awaitable[object]], *, key: str = "", backoff: Backoff = DEFAULT_BACKOFF
    ) -> asyncio.Task[None]:
        """Call `run` until it returns, backing off after each exception. Cancel the returned task to stop it early.

        This is for streams and listeners. Work that has passes belongs in `queue`, `loop` or `every`.
        """
        return self._spawn(name, self._restart(name, key, run, backoff))

    def once(self, name: str, run: Callable[[], Awaitable[object]], *, key: str = "") -> asyncio.Task[None]:
        """Start work that is not safe to repeat. An exception is only logged and counted."""

        async def attempt() -> None:
            await self.health.attempt(name, key, run)
            self.health.clear(name, key)

        return self._spawn(name, attempt())

    def queue(
        self, name: str, reconcile: Reconciler, *, concurrency: int = 8, backoff: Backoff = DEFAULT_BACKOFF
    ) -> WorkQueue:
        """Start an empty work queue that reconciles up to `concurrency` keys at a time."""
        queue = WorkQueue(name, reconcile, self.health, concurrency=concurrency, backoff=backoff)
        self._spawn(name, queue.run())
        return queue

    def loop(
        self, name: str, reconcile: Callable[[], Awaitable[float | None]], *, backoff: Backoff = DEFAULT_BACKOFF
    ) -> WorkQueue:
        """Call `reconcile` now, after each `WorkQueue.wake`, and after the seconds that it returns, if any."""
        queue = self.queue(name, lambda _: reconcile(), concurrency=1, backoff=backoff)
        queue.wake()
        return queue

    def every(self, name: str, interval_s: float, action: Callable[[], Awaitable[object]]) -> WorkQueue:
        """Call `action` now and at each multiple of `interval_s`, so that periodic tasks share their wakeups."""

        async def reconcile() -> float:
            await action()
            return clock.until_tick_s(interval_s)

        return self.loop(name, reconcile)

    def on_cancel(self, cleanup: Callable[[], object]) -> None:
        """Call `cleanup` when the tasks are cancelled, for example to unsubscribe from something that outlives them."""
        self._cleanups.append(cleanup)

    def cancel(self) -> None:
        """Cancel all tasks, including those that start later."""
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()
        while self._cleanups:
            self._cleanups.pop()()

    def _spawn(self, name: str, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self.health.register(name)
        task = self._group.create_task(coroutine, name=name, context=self._context.copy())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self._is_cancelled:  # A task that is being cancelled must not leave a new one behind.
            task.cancel()
        return task

    async def _restart(self, name: str, key: str, run: Callable[[], Awaitable[object]], backoff: Backoff) -> None:
        stable_after_s = STABLE_AFTER_S
        try:
            while True:
                started_s = clock.monotonic_s()
                recovery = asyncio.get_running_loop().call_later(stable_after_s, self.health.clear, name, key)
                try:
                    failure_count = await self.health.attempt(name, key, run)
                finally:
                    recovery.cancel()
                if not failure_count:
                    return
                stable_after_s = min(clock.monotonic_s() - started_s + STABLE_AFTER_S, STABLE_AFTER_MAX_S)
                await asyncio.sleep(backoff.delay_s(failure_count))
        finally:
            self.health.clear(name, key)


@contextlib.asynccontextmanager
async def supervise(health: TaskHealth | None = None) -> AsyncIterator[Supervisor]:
    """Yield a supervisor whose tasks are cancelled and awaited when the block ends.

    Pass the `health` of another supervisor for a shorter scope within one daemon. An exception of the block propagates
    unchanged, and not in an exception group.
    """
    block_error: BaseException | None = None
    async with asyncio.TaskGroup() as group:
        supervisor = Supervisor(group, health or TaskHealth())
        try:
            yield supervisor
        except BaseException as error:  # noqa: BLE001 — raised again below
            block_error = error
        supervisor.cancel()
    if block_error is not None:
        raise block_error


async def run_all(*coroutines: Coroutine[None, None, None]) -> None:
    """Run coroutines concurrently. If one fails, cancel and await the others, and raise its error without a group."""
    if not coroutines:
        return
    try:
        async with asyncio.TaskGroup() as group:
            # Wait inside the block. In Python 3.11, a task that fails later leaves the caller marked as cancelled. In
            # 3.11.2, each later `asyncio.timeout` of the caller then raises `CancelledError` instead of `TimeoutError`.
            await asyncio.wait([group.create_task(coroutine) for coroutine in coroutines])
    except ExceptionGroup as errors:  # not `except*`, which before Python 3.11.4 wraps the exception raised in it
        raise errors.exceptions[0] from None
