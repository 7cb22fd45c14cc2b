"""Make supervised tasks raise, in this process or in a daemon that a test starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import pytest

from discovery.kit.health import TaskHealth
from discovery.kit.notifier import ChangeNotifier
from discovery.wire.errors import ServiceError


class InjectedFault(Exception):
    """Stands for a bug in a task."""


class TaskFaults:
    """The names of the tasks that fail. A pass that is already running is interrupted."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._notifier = ChangeNotifier()

    def set(self, *names: str) -> None:
        """Make exactly these tasks raise on each pass."""
        self._names = {*names}
        self._notifier.notify()

    async def run(self, task: str, action: Callable[[], Awaitable[object]]) -> None:
        if task in self._names:
            raise InjectedFault(task)
        async with asyncio.TaskGroup() as group:
            trigger = group.create_task(self._raise_when_set(task))
            await action()
            trigger.cancel()

    async def _raise_when_set(self, task: str) -> None:
        await self._notifier.wait_until(lambda: task in self._names, None)
        raise InjectedFault(task)


@contextmanager
def task_faults() -> Iterator[TaskFaults]:
    """Intercept every pass that starts during the block."""
    faults, attempt = TaskFaults(), TaskHealth.attempt

    async def intercept(health: TaskHealth, task: str, key: str, action: Callable[[], Awaitable[object]]) -> int:
        return await attempt(health, task, key, lambda: faults.run(task, action))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TaskHealth, "attempt", intercept)
        yield faults


@contextmanager
def forbid_task_bugs() -> Iterator[list[BaseException]]:
    """Raise the unexpected exceptions of supervised tasks when the block ends, since a supervisor only logs them.

    A `ServiceError` or an `InjectedFault` is expected. A test that provokes another one clears the yielded list.
    """
    bugs: list[BaseException] = []
    record_failure = TaskHealth.record_failure

    def intercept(health: TaskHealth, task: str, key: str, error: BaseException) -> int:
        _, unexpected = BaseExceptionGroup(f"{task} {key}", [error]).split((ServiceError, InjectedFault))
        if unexpected is not None:
            bugs.append(unexpected)
        return record_failure(health, task, key, error)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TaskHealth, "record_failure", intercept)
        yield bugs
    if bugs:
        raise BaseExceptionGroup(f"supervised tasks raised {len(bugs)} unexpected exceptions", bugs[:3])
