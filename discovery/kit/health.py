"""Run one pass of a background task, and record its outcome."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)

PERSISTENT_FAILURE_COUNT = 3
TRANSIENT_ERROR_GRACE_S = 60.0
"""How long a retryable error, such as a store without a leader, must last before it is a problem of the task."""
LOG_INTERVAL_S = 300.0


@dataclass
class TaskFailure:
    """The consecutive failures of a task, or of one key of a work queue. Times are on the monotonic clock.

    `reason` is safe to publish. For an unexpected exception it is only the class name, since the text may hold secrets.
    """

    task: str
    key: str
    started_s: float
    logged_s: float = 0.0
    count: int = 0
    reason: str = ""
    is_problem: bool = False


class TaskHealth:
    """The outcomes of all background tasks of one daemon. The counters are by task name, since the daemon started."""

    def __init__(self) -> None:
        self.pass_counts: Counter[str] = Counter()
        self.failure_counts: Counter[str] = Counter()
        self._failures: dict[tuple[str, str], TaskFailure] = {}
        self._listeners: list[Callable[[], None]] = []

    def register(self, task: str) -> None:
        """Make a task known before its first pass."""
        self.pass_counts.setdefault(task, 0)

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever `problems` has changed. It must not raise."""
        self._listeners.append(listener)

    @property
    def has_failures(self) -> bool:
        """Whether the last pass of any task has failed, even if that is not a problem yet."""
        return bool(self._failures)

    def problems(self) -> list[TaskFailure]:
        """Return the failures that persist, sorted by task and key."""
        return [failure for _, failure in sorted(self._failures.items()) if failure.is_problem]

    async def attempt(self, task: str, key: str, action: Callable[[], Awaitable[object]]) -> int:
        """Run one pass. Return the number of consecutive failures, which is 0 after a success.

        Only the cancellation of the calling task propagates.
        """
        self.pass_counts[task] += 1
        # The pass has its own asyncio task. Otherwise, an exception in its cleanup would replace the caller's
        # cancellation, and in Python 3.11 a failed `TaskGroup` inside it would leave the caller marked as cancelled.
        async with asyncio.TaskGroup() as group:
            outcome = group.create_task(_error_of(action), name=f"{task} {key}".strip())
        error = asyncio.CancelledError() if outcome.cancelled() else outcome.result()
        if error is not None:
            return self.record_failure(task, key, error)
        self.clear(task, key)
        return 0

    def record_failure(self, task: str, key: str, error: BaseException) -> int:
        """Log and count a failure, and return the number of consecutive failures."""
        now_s, cause = clock.monotonic_s(), first_leaf(error)
        self.failure_counts[task] += 1
        failure = self._failures.setdefault((task, key), TaskFailure(task, key, now_s))
        failure.count += 1
        is_expected = isinstance(cause, ServiceError)
        reason = str(cause)[:300] if is_expected else f"unexpected {type(cause).__name__}"
        is_new_reason, was_problem = reason != failure.reason, failure.is_problem
        if is_new_reason or now_s - failure.logged_s >= LOG_INTERVAL_S:
            failure.logged_s = now_s
            level, traceback = (logging.WARNING, None) if is_expected else (logging.ERROR, error)
            log.log(level, "task %r failed%s: %s", task, f" for {key}" if key else "", reason, exc_info=traceback)
        failure.reason = reason
        failure.is_problem = _is_problem(failure, cause, now_s)
        if failure.is_problem != was_problem or (failure.is_problem and is_new_reason):
            self._notify()
        return failure.count

    def clear(self, task: str, key: str = "") -> None:
        """Forget the failures of a task that has recovered or ended."""
        failure = self._failures.pop((task, key), None)
        if failure is not None and failure.is_problem:
            log.info("task %r is no longer failing%s", task, f" for {key}" if key else "")
            self._notify()

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()


async def _error_of(action: Callable[[], Awaitable[object]]) -> Exception | None:
    try:
        await action()
    except Exception as error:  # noqa: BLE001 — this is the boundary that contains every bug
        return error
    return None


def _is_problem(failure: TaskFailure, cause: BaseException, now_s: float) -> bool:
    if isinstance(cause, RecordUnreadable):
        return False  # The record is reported once, and not by every task that waits for its repair.
    if isinstance(cause, ServiceError) and cause.retry and now_s - failure.started_s < TRANSIENT_ERROR_GRACE_S:
        return failure.is_problem
    return failure.count >= PERSISTENT_FAILURE_COUNT


def first_leaf(error: BaseException) -> BaseException:
    """Return the first exception in nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
