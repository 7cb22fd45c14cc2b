"""A deterministic event loop: virtual time, no I/O, no threads, and seeded randomness."""

from __future__ import annotations

import asyncio
import itertools
import random
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import pytest

from discovery import clock
from tests.support.virtual_time import TICK_S, ReadyFiles

T = TypeVar("T")

START_AT = 1_800_000_000.0
BUSY_ITERATIONS_MAX = 100_000


class TimerSelector(selectors.SelectSelector):
    """Advances its clock to the next timer. No file is ever ready."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 1000.0
        self._busy_count = 0

    def select(self, timeout: float | None = None) -> ReadyFiles:
        assert timeout is not None, "deadlock: every task waits without a deadline"
        self._busy_count = 0 if timeout else self._busy_count + 1
        assert self._busy_count != BUSY_ITERATIONS_MAX, "livelock: a task never waits"
        self.now_s += timeout + TICK_S
        return []


class NumberedTask(asyncio.Task[Any]):
    """A task whose hash is not its address, because a `TaskGroup` cancels its tasks in the order of a set."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class DeterministicLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._timers = TimerSelector()
        super().__init__(self._timers)
        numbers = itertools.count()
        self.set_task_factory(lambda loop, run, **options: NumberedTask(next(numbers), run, loop=loop, **options))

    def time(self) -> float:
        return self._timers.now_s

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        async def call() -> T:
            return func(*args)

        return self.create_task(call())


def run_deterministically(seed: int, main: Callable[[], Coroutine[None, None, T]]) -> T:
    """Run `main` with seeded `random` and `secrets`. The order of sets of strings also needs PYTHONHASHSEED."""
    random.seed(seed)
    loop = DeterministicLoop()
    with pytest.MonkeyPatch.context() as patch, clock.replaced(lambda: START_AT + loop.time(), loop.time):
        patch.setattr(random, "_urandom", random.Random(f"secrets {seed}").randbytes)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(main())
