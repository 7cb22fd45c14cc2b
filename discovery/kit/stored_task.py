"""Work that runs to an end, stored so that it survives a change of leader, after the Kubernetes Job.

A task is `pending` until an attempt has been recorded, and `running` until that attempt has an outcome. It is then
pending again if the attempt may be retried. Otherwise it has ended.

An attempt is recorded by compare-and-swap before it starts, and only the pass that recorded it starts it. It therefore
starts at most once. Every later pass, of any leader, only observes it. An attempt whose leader died before starting it
cannot be told from one that ran and left no trace, so both count as lost.

A record holds no time of day. The executor reports an attempt's age, which does not depend on who leads. Only the
delays before a retry, before an attempt is lost and before a record is removed start again with each leader.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from discovery import clock
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informer
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError

R = TypeVar("R")

ENDED_RETENTION_S = 600.0
"""How long an ended task is kept if its submitter does not remove it."""
RESYNC_INTERVAL_S = 60.0
_CONCURRENT_PASSES_MAX = 256
_MESSAGE_CHARS_MAX = 2000


class Attempt(msgspec.Struct, frozen=True):
    """The identity of one attempt, such as a job's ID and its node."""

    id: str = ""
    location: str = ""


class StoredTask(msgspec.Struct, frozen=True, kw_only=True):
    """A task, named `KIND/ID`. Submit it as `running`, with an `attempt`, to track work that the caller starts.

    Attributes:
        inputs: Names of other records, and never secrets. The executor reads those when it prepares an attempt.
        owner: The task is paused while this owner is held.
        timeout_s: The age at which an attempt is stopped and the task has timed out. 0 means never.
        attempts_max: The number of retryable failures at which the task fails. 0 means no limit.
        attempt: The current or the last attempt.
        wait_reason: Why the next attempt cannot start.
        stop_reason: The state in which the task ends, unless its attempt succeeds before it has stopped.
        error: Why the last attempt failed.
    """

    inputs: dict[str, str] = {}
    owner: str = ""
    timeout_s: float = 0
    attempts_max: int = 1
    state: Literal["pending", "running", "succeeded", "failed", "timed_out", "cancelled"] = "pending"
    attempt: Attempt = Attempt()
    failure_count: int = 0
    wait_reason: str = ""
    stop_reason: Literal["timed_out", "cancelled"] | None = None
    error: str = ""
    result: dict[str, Any] = {}

    @property
    def has_ended(self) -> bool:
        return self.state not in ("pending", "running")

    def result_as(self, result_type: type[R]) -> R:
        """Return the last attempt's result. Its fields need defaults, because an attempt may leave none."""
        return msgspec.convert(self.result, result_type)


@dataclass(frozen=True)
class AttemptRunning:
    """An attempt that began `age_s` ago."""

    age_s: float


@dataclass(frozen=True)
class AttemptEnded:
    """The outcome of an attempt. `error` is `None` after a success."""

    error: str | None = None
    result: msgspec.Struct | None = None
    is_retryable: bool = False


@dataclass(frozen=True)
class AttemptMissing:
    """An attempt that cannot be found. It has this `outcome` once it has been missing for `timeout_s`."""

    outcome: AttemptEnded
    timeout_s: float


@dataclass(frozen=True)
class PreparedAttempt:
    """An attempt that has had no effect yet.

    `start` returns an outcome if there already is one. It raises `ServiceError` only if the attempt has certainly not
    started, and the task then waits for another one.
    """

    attempt: Attempt
    start: Callable[[], Awaitable[AttemptEnded | None]]


class TaskExecutor(Protocol):
    """Runs the tasks of one kind. It calls `TaskRunner.wake` when an attempt has changed."""

    backoff: Backoff

    def find(self, task: StoredTask) -> Attempt | None:
        """Return an attempt that a pending task should adopt, because an older version has started its work."""

    async def prepare(self, task: StoredTask) -> PreparedAttempt | None:
        """Return the next attempt, or `None` if the work is no longer wanted. Raises `ServiceError` to wait."""

    async def observe(self, task: StoredTask) -> AttemptRunning | AttemptEnded | AttemptMissing:
        """Return the state of the task's attempt."""

    async def stop(self, task: StoredTask) -> None:
        """Ask the running attempt to stop. The call is repeated until it has."""


def with_outcome(task: StoredTask, outcome: AttemptEnded) -> StoredTask:
    """Return a task after its attempt has ended."""
    task = replace(task, wait_reason="", result=msgspec.to_builtins(outcome.result) or {})
    if outcome.error is None:
        return replace(task, state="succeeded", error="")
    task = replace(task, error=outcome.error[:_MESSAGE_CHARS_MAX], failure_count=task.failure_count + 1)
    may_retry = outcome.is_retryable and (not task.attempts_max or task.failure_count < task.attempts_max)
    return replace(task, state=task.stop_reason or ("pending" if may_retry else "failed"))


def with_cancellation(task: StoredTask | None) -> StoredTask | None:
    """Return a task that has been asked to end."""
    if task is None or task.has_ended or task.stop_reason:
        return task
    return replace(task, stop_reason="cancelled")


@dataclass
class _TaskTimers:
    """What one leader measures for a task, on its monotonic clock."""

    next_start_s: float = 0.0
    wait_count: int = 0
    missing_since_s: float | None = None
    ended_s: float | None = None


class _TaskChanged(Exception):
    """The record was changed during a pass. That change causes the next one."""


class TaskRunner:
    """Runs the tasks of one table during a leader's term. `is_held` tells whether an owner's tasks are paused."""

    def __init__(
        self,
        supervisor: Supervisor,
        store: Store,
        informer: Informer[StoredTask],
        is_held: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._store = store
        self._informer = informer
        self._table = informer.table
        self._is_held = is_held
        self._executors: dict[str, TaskExecutor] = {}
        self._timers: dict[str, _TaskTimers] = {}
        self._notifier = ChangeNotifier()
        self._queue = supervisor.queue("stored tasks", self._reconcile, concurrency=_CONCURRENT_PASSES_MAX)
        informer.subscribe(self._on_change)

    def register(
        self, kind: str, executor: TaskExecutor, on_end: Callable[[StoredTask], object] = lambda _: None
    ) -> None:
        """Run the tasks of a kind, and call `on_end` at least once with each that has ended."""

        def handle(name: str) -> None:
            if name.startswith(f"{kind}/"):
                self.wake(name)
                task = self._informer.readable.get(name)
                if task is not None and task.has_ended:
                    on_end(task)

        self._executors[kind] = executor
        self._informer.subscribe(handle)

    def wake(self, name: str) -> None:
        """Look at a task again."""
        self._queue.add(name)

    async def submit(self, name: str, task: StoredTask) -> StoredTask:
        """Store a task unless one has this name, and return the stored one."""
        return await self._table.update(self._store, name, lambda stored: stored or task) or task

    async def cancel(self, name: str) -> None:
        """Ask a task to end. Its attempt may run until the task has ended."""
        await self._table.update(self._store, name, with_cancellation)

    async def remove(self, name: str) -> None:
        """Delete a task unless it is running."""
        await self._table.update(self._store, name, lambda task: task if task and task.state == "running" else None)

    async def follow(self, name: str) -> AsyncIterator[StoredTask]:
        """Yield a task's current state and later ones, until it has ended or has been removed."""

        def has_changed() -> bool:
            return self._informer.revisions.get(name) != revision

        while True:
            revision = self._informer.revisions.get(name)
            task = await self._table.get(self._store, name)
            if task is not None:
                yield task
            if task is None or task.has_ended:
                return
            await self._notifier.wait_until(has_changed, RESYNC_INTERVAL_S)

    async def wait(self, name: str) -> StoredTask | None:
        """Return a task once it has ended, or `None` if it is removed first."""
        ended = [task async for task in self.follow(name) if task.has_ended]
        return ended[0] if ended else None

    def _on_change(self, name: str) -> None:
        if name not in self._informer.revisions:
            self._timers.pop(name, None)
        self._notifier.notify()

    async def _reconcile(self, name: str) -> float | None:
        task = await self._table.get(self._store, name)
        executor = self._executors.get(name.partition("/")[0])  # The kind may be that of a newer version.
        if task is None or executor is None or await self._is_held(task.owner):
            self._timers.pop(name, None)
            return None
        timers = self._timers.setdefault(name, _TaskTimers())
        with contextlib.suppress(_TaskChanged):
            if task.state == "pending":
                return await self._begin(name, task, executor, timers)
            if task.state == "running":
                return await self._track(name, task, executor, timers)
            timers.ended_s = timers.ended_s or clock.monotonic_s()
            if (remaining_s := timers.ended_s + ENDED_RETENTION_S - clock.monotonic_s()) > 0:
                return max(remaining_s, 1.0)
            await self._save(name, task, None)
        return None

    async def _begin(self, name: str, task: StoredTask, executor: TaskExecutor, timers: _TaskTimers) -> float | None:
        timers.missing_since_s = None
        if found := executor.find(task):
            await self._save(name, task, replace(task, state="running", attempt=found))
            return None
        if not task.stop_reason and (delay_s := timers.next_start_s - clock.monotonic_s()) > 0:
            return max(delay_s, 0.01)
        try:
            prepared = None if task.stop_reason else await executor.prepare(task)
        except ServiceError as error:
            return await self._postpone(name, task, error, executor.backoff, timers)
        if prepared is None:
            await self._save(name, task, replace(task, state="cancelled"))
            return None
        running = replace(task, state="running", attempt=prepared.attempt)
        await self._save(name, task, running)
        try:
            outcome = await prepared.start()
        except ServiceError as error:
            return await self._postpone(name, running, error, executor.backoff, timers)
        if outcome is not None:
            await self._end_attempt(name, running, outcome, executor.backoff, timers)
        return None

    async def _postpone(
        self, name: str, task: StoredTask, error: ServiceError, backoff: Backoff, timers: _TaskTimers
    ) -> float:
        timers.wait_count += 1
        delay_s = backoff.delay_s(timers.wait_count)
        timers.next_start_s = clock.monotonic_s() + delay_s
        await self._save(name, task, replace(task, state="pending", wait_reason=error.message[:_MESSAGE_CHARS_MAX]))
        return delay_s

    async def _track(self, name: str, task: StoredTask, executor: TaskExecutor, timers: _TaskTimers) -> float | None:
        observed = await executor.observe(task)
        if isinstance(observed, AttemptMissing):
            timers.missing_since_s = timers.missing_since_s or clock.monotonic_s()
            if (remaining_s := timers.missing_since_s + observed.timeout_s - clock.monotonic_s()) > 0:
                return max(remaining_s, 0.01)
            observed = observed.outcome
        if isinstance(observed, AttemptEnded):
            await self._end_attempt(name, task, observed, executor.backoff, timers)
            return None
        timers.missing_since_s, timers.wait_count = None, 0
        if task.stop_reason:
            await executor.stop(task)
            return RESYNC_INTERVAL_S
        remaining_s = task.timeout_s - observed.age_s if task.timeout_s else RESYNC_INTERVAL_S
        # The reason is stored before the attempt is stopped, so that the next leader knows why it has ended.
        await self._save(
            name, task, replace(task, wait_reason="", stop_reason=None if remaining_s > 0 else "timed_out")
        )
        return min(max(remaining_s, 0.01), RESYNC_INTERVAL_S)

    async def _end_attempt(
        self, name: str, task: StoredTask, outcome: AttemptEnded, backoff: Backoff, timers: _TaskTimers
    ) -> None:
        after = with_outcome(task, outcome)
        if not after.has_ended:
            timers.next_start_s = clock.monotonic_s() + backoff.delay_s(after.failure_count)
        await self._save(name, task, after)

    async def _save(self, name: str, before: StoredTask, after: StoredTask | None) -> None:
        def swap(stored: StoredTask | None) -> StoredTask | None:
            if stored != before:
                raise _TaskChanged
            return after

        if after != before:
            await self._table.update(self._store, name, swap)
