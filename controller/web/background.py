"""Run work that must continue when the user leaves the page. It is lost if the dashboard stops."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

log = logging.getLogger(__name__)


class DetachedTasks:
    """Named tasks that outlive their requests. A failure is logged, and does not affect the other tasks."""

    def __init__(self) -> None:
        self._group = asyncio.TaskGroup()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def names(self) -> set[str]:
        """The names of the unfinished tasks."""
        return set(self._tasks)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Accept tasks until the block ends, and then cancel them."""
        async with self._group:
            yield
            for task in self._tasks.values():
                task.cancel()

    def start(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Start `work`, unless a task with this name is running."""
        if name not in self._tasks:
            self._tasks[name] = self._group.create_task(self._run(name, work))

    async def _run(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception:
            log.exception("the background task for %s failed", name)
        finally:
            del self._tasks[name]
