"""Run work that must continue when the user leaves the page. It is lost if the dashboard stops."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from discovery.kit.supervisor import Supervisor


class DetachedTasks:
    """Named tasks that outlive their requests. A failure is logged, and does not affect the other tasks."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self.names: set[str] = set()
        """The names of the unfinished tasks."""

    def start(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Start `work`, unless a task with this name is running. It is not retried."""
        if name not in self.names:
            self.names.add(name)
            task = self._supervisor.once("detached request", work, key=name)
            task.add_done_callback(lambda _: self.names.remove(name))
