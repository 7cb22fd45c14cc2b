"""Record the state changes of jobs as events. Events are informational, so those that cannot be written are dropped."""

from __future__ import annotations

from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore, event_put, outcome_put
from discovery.kit.supervisor import Supervisor
from discovery.types import Put
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

BATCH_MAX = 50
UNWRITTEN_PER_APP_MAX = 500


class JobEventWriter:
    """Write the events in batches per app, so that an app with many or oversized events loses only its own."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._unwritten: dict[str, list[Put]] = {}

    def start(self, supervisor: Supervisor) -> None:
        self._queue = supervisor.queue("job events", self._write_batch, concurrency=2)
        self._hosts.subscribe_jobs(supervisor, self._job_changed)

    def _job_changed(self, before: Job | None, job: Job) -> None:
        is_unchanged = before is not None and translate.state_of(before) == translate.state_of(job)
        if is_unchanged or not job.spec.labels.get("app") or not self._hosts.times(job).is_change_observed:
            return
        app_job = translate.app_job_of(job)
        events = self._unwritten.setdefault(app_job.app_id, [])
        if len(events) >= UNWRITTEN_PER_APP_MAX:
            return
        events.append(event_put("job", app_job.app_id, app_job.id, app_job))
        has_failed = job.status in TERMINAL_JOB_STATUSES and job.exit_status != 0
        if has_failed and job.spec.labels.get("purpose") == "release":
            events.append(outcome_put(app_job.app_id, app_job.release_id, "the release command failed"))
        self._queue.add(app_job.app_id)

    async def _write_batch(self, app_id: str) -> None:
        events = self._unwritten.pop(app_id, [])
        if len(events) > BATCH_MAX:
            self._unwritten[app_id] = events[BATCH_MAX:]
            self._queue.add(app_id)
        if events:
            await self._store.add_events(events[:BATCH_MAX])
