"""Stop web jobs that stay unhealthy, so that the scheduler replaces them.

A restart does not help while the cause lies elsewhere, as in a database that is down. One job of a process type is
therefore replaced first, and the others follow only once its replacement serves. Each attempt doubles the delay.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from controller.model.releases import ProcessType
from controller.state.desired import DesiredState
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.kept_paths import is_copying
from controller.state.fleet.translate import is_healed
from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import NotFound

log = logging.getLogger(__name__)
DEFAULT_DOWN_TIMEOUT_S = 120.0
DELAY_MAX_S = 3600.0
RESET_AFTER_S = 600.0
"""How long all jobs must have been healthy for the delay to be reset."""
CHECK_INTERVAL_S = 2.0


@dataclass
class HealingHistory:
    """The recent failures of one group, on the monotonic clock. `failing_since_s` is by job ID."""

    last_failure_s: float
    failing_since_s: dict[str, float] = field(default_factory=dict)
    replaced_s: list[float] = field(default_factory=list)


def next_to_replace(history: HealingHistory, jobs: Sequence[ObservedJob], timeout_s: float, now_s: float) -> str:
    """Return the ID of the job to replace now, or an empty string."""
    if not history.failing_since_s:
        return ""
    job_id, since_s = min(history.failing_since_s.items(), key=lambda item: item[1])
    if history.replaced_s and not any(job.is_serving and job.created_at >= history.replaced_s[-1] for job in jobs):
        since_s = max(since_s, history.replaced_s[-1])
    attempt_count = min(sum(time_s <= since_s for time_s in history.replaced_s), 16)
    delay_s = max(timeout_s, min(timeout_s * 2**attempt_count, DELAY_MAX_S))
    return job_id if now_s >= since_s + delay_s else ""


class Healer:
    """`process_of` returns the process type of a desired group, if it is known."""

    def __init__(
        self, desired: DesiredState, hosts: HostTracker, process_of: Callable[[JobGroup], ProcessType | None]
    ) -> None:
        self._desired = desired
        self._hosts = hosts
        self._process_of = process_of
        self._histories: dict[str, dict[JobGroup, HealingHistory]] = {}

    def start(self, supervisor: Supervisor) -> None:
        queue = supervisor.queue("healing", self._reconcile)
        self._hosts.subscribe_apps(supervisor, queue.add)
        self._desired.subscribe(queue.add)

    async def _reconcile(self, app_id: str) -> float | None:
        await self._desired.wait_synced()
        app, earlier = self._desired.apps.get(app_id), self._histories.pop(app_id, {})
        if app is None or self._desired.is_held(app_id) or self._desired.active_deployment(app_id):
            return None
        if is_copying(self._hosts.jobs_of(app_id)):
            return None
        now_s, histories = clock.monotonic_s(), {}
        for group in self._desired.counts(app_id):
            jobs = self._jobs(group)
            if is_healed(app, group.type) and (group in earlier or any(job.is_unhealthy for job in jobs)):
                history = earlier.get(group) or HealingHistory(now_s)
                self._observe(group, history, jobs, now_s)
                if now_s - history.last_failure_s < RESET_AFTER_S:
                    histories[group] = history
        if not histories:
            return None
        self._histories[app_id] = histories
        for group, history in histories.items():
            await self._heal(group, history, now_s)
        return CHECK_INTERVAL_S

    def _jobs(self, group: JobGroup) -> list[ObservedJob]:
        return [job for job in self._hosts.fleet.jobs_of(group.app_id) if job.group == group]

    def _observe(self, group: JobGroup, history: HealingHistory, jobs: list[ObservedJob], now_s: float) -> None:
        """Record the failing jobs. A replacement also fails once it has exceeded its start timeout."""
        process = self._process_of(group)
        start_timeout_s = (
            max((port.check.effective_start_timeout_s for port in process.ports), default=0) if process else 0
        )
        history.failing_since_s = {
            job.id: history.failing_since_s.get(job.id, now_s)
            for job in jobs
            if job.is_unhealthy
            # It has traffic again, because the others fail too.
            or (job.health_problem and job.id in history.failing_since_s)
            or (history.replaced_s and job.state == "starting" and now_s - job.created_at > start_timeout_s)
        }
        if history.failing_since_s:
            history.last_failure_s = now_s

    async def _heal(self, group: JobGroup, history: HealingHistory, now_s: float) -> None:
        if (process := self._process_of(group)) is None:
            return
        timeout_s = max((port.check.down_timeout_s for port in process.ports), default=0) or DEFAULT_DOWN_TIMEOUT_S
        if job_id := next_to_replace(history, self._jobs(group), timeout_s, now_s):
            log.warning("replacing %s, which has stayed unhealthy", job_id)
            history.replaced_s.append(now_s)  # The stop may take effect even if its request fails.
            with suppress(NotFound):
                await self._hosts.stop(job_id)
