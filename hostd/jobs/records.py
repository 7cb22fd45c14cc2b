"""The job records of this host, cached in memory and published as events.

A change is saved before its event is published. The exception is a full disk, where the write is deferred. Event
sequence numbers increase by one, even across restarts.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from discovery import clock
from discovery.wire.errors import ErrorBody, Unavailable
from hostd.errors import JobNotFound
from hostd.jobs.store import JobRecord, JobStore
from hostd.types.jobs import TERMINAL_JOB_STATUSES, EventKind, Job, JobEvent, redact_secrets

_SUBSCRIBER_EVENTS_MAX = 10_000
_SEQUENCE_KEY = "event_sequence"


def has_labels(job: Job, labels: Mapping[str, str]) -> bool:
    """Return whether the job has all of `labels`."""
    return labels.items() <= job.spec.labels.items()


class JobRecords:
    """The current record of each job."""

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._records: dict[str, JobRecord] = {}
        self._sequence = 0
        self._last_creation_index = 0
        self._subscribers: set[asyncio.Queue[JobEvent | None]] = set()

    async def load(self) -> None:
        """Load all records from the store."""
        self._records = {record.job.spec.id: record for record in await self._store.records()}
        self._last_creation_index = max((record.creation_index for record in self._records.values()), default=0)
        self._sequence = int(await self._store.get_metadata(_SEQUENCE_KEY, "0"))

    def __contains__(self, job_id: str) -> bool:
        return job_id in self._records

    def __iter__(self) -> Iterator[JobRecord]:
        return iter(list(self._records.values()))

    def get(self, job_id: str) -> JobRecord:
        """Return a job's record. Raises `JobNotFound`."""
        try:
            return self._records[job_id]
        except KeyError:
            raise JobNotFound(f"no job {job_id!r} on this host", hint="list jobs with `hostd ps --all`") from None

    def active(self) -> list[JobRecord]:
        """Return the records of jobs that have not ended."""
        return [record for record in self._records.values() if record.job.status not in TERMINAL_JOB_STATUSES]

    async def add(self, job: Job, *, predecessor: JobRecord | None = None, restart_count: int = 0) -> JobRecord:
        """Record a new job, optionally as the successor of `predecessor`. Secret contents are stored separately.

        Raises `HostFull` or `Unavailable` if the record cannot be saved. A successor's write is deferred instead, so
        that a full disk does not prevent restarts.
        """
        self._last_creation_index += 1
        first_job_id, first_creation_index = job.spec.id, self._last_creation_index
        if predecessor is not None:
            first_job_id = predecessor.first_job_id or predecessor.job.spec.id
            first_creation_index = predecessor.first_creation_index or predecessor.creation_index
        secrets = job.spec.secrets
        if secrets:
            redacted_spec = msgspec.structs.replace(job.spec, secrets=redact_secrets(secrets))
            job = msgspec.structs.replace(job, spec=redacted_spec)
        record = JobRecord(
            job=job,
            creation_index=self._last_creation_index,
            restart_count=restart_count,
            first_job_id=first_job_id,
            first_creation_index=first_creation_index,
            secrets=secrets,
        )
        changed_records = [record]
        self._records[job.spec.id] = record
        if predecessor is not None:
            updated_predecessor = msgspec.structs.replace(self.get(predecessor.job.spec.id), successor_id=job.spec.id)
            self._records[updated_predecessor.job.spec.id] = updated_predecessor
            changed_records.append(updated_predecessor)
        try:
            await asyncio.shield(self._save(changed_records, "created", job, may_defer=predecessor is not None))
        except Exception:
            del self._records[job.spec.id]  # No event was published.
            if predecessor is not None and predecessor.job.spec.id in self:  # It still needs a successor.
                self._records[predecessor.job.spec.id] = predecessor
            raise
        return record

    async def change(
        self, job_id: str, kind: EventKind | None, *, record: Mapping[str, Any] | None = None, **job: Any
    ) -> None:
        """Update fields of a job and its record, save them, and publish an event unless `kind` is `None`.

        On a full disk the write is deferred, because the change has already happened.
        """
        await asyncio.shield(self.change_nowait(job_id, kind, record=record, **job))

    def change_nowait(
        self, job_id: str, kind: EventKind | None, *, record: Mapping[str, Any] | None = None, **job: Any
    ) -> asyncio.Future[None]:
        """Like `change`, but do not wait for the write.

        The returned future completes when the change is saved and published. The caller must check its result and must
        not cancel it.
        """
        old_record = self.get(job_id)
        new_record = msgspec.structs.replace(
            old_record, job=msgspec.structs.replace(old_record.job, **job), **(record or {})
        )
        self._records[job_id] = new_record
        return self._save([new_record], kind, new_record.job, may_defer=True)

    def change_in_memory(self, job_id: str, **job: Any) -> None:
        """Update a job in memory only. The change does not survive a restart."""
        old_record = self.get(job_id)
        self._records[job_id] = msgspec.structs.replace(old_record, job=msgspec.structs.replace(old_record.job, **job))

    async def remove(self, job_ids: Iterable[str]) -> None:
        """Remove the records of jobs. Unknown IDs are ignored."""
        records = [self._records.pop(job_id) for job_id in job_ids if job_id in self._records]
        if not records:
            return
        events = [self._event("removed", record.job) for record in records]
        removed_ids = [record.job.spec.id for record in records]
        pending_save = self._store.save(metadata=self._metadata(), removed_ids=removed_ids, may_defer=True)
        await asyncio.shield(self._publish_when_saved(pending_save, events))

    def _save(
        self, records: list[JobRecord], kind: EventKind | None, job: Job, *, may_defer: bool
    ) -> asyncio.Future[None]:
        events = [] if kind is None else [self._event(kind, job)]
        return self._publish_when_saved(
            self._store.save(records, metadata=self._metadata(), may_defer=may_defer), events
        )

    def _publish_when_saved(self, pending_save: asyncio.Future[None], events: list[JobEvent]) -> asyncio.Future[None]:
        """Publish `events` once the write succeeds, even if the shielded caller has been cancelled."""

        def publish(done: asyncio.Future[None]) -> None:
            if not done.cancelled() and done.exception() is None:
                for event in events:
                    self._publish(event)

        pending_save.add_done_callback(publish)
        return pending_save

    def _metadata(self) -> dict[str, str]:
        return {_SEQUENCE_KEY: str(self._sequence)}

    def _event(self, kind: EventKind, job: Job) -> JobEvent:
        self._sequence += 1
        return JobEvent(sequence=self._sequence, kind=kind, timestamp=clock.now_s(), job=job)

    def _publish(self, event: JobEvent) -> None:
        for queue in list(self._subscribers):
            if queue.qsize() >= _SUBSCRIBER_EVENTS_MAX:
                self._subscribers.discard(queue)
                queue.put_nowait(None)
            else:
                queue.put_nowait(event)

    async def watch(self, labels: Mapping[str, str]) -> AsyncIterator[JobEvent]:
        """Yield a `snapshot` event per job that has `labels`, then `current`, then every change until cancelled.

        Raises `Unavailable` if the watcher falls too far behind. It must then start a new watch.
        """
        queue: asyncio.Queue[JobEvent | None] = asyncio.Queue()
        self._subscribers.add(queue)
        try:
            sequence, now_s = self._sequence, clock.now_s()
            jobs = [record.job for record in self._records.values() if has_labels(record.job, labels)]
            for job in jobs:
                yield JobEvent(sequence=sequence, kind="snapshot", timestamp=now_s, job=job)
            yield JobEvent(sequence=sequence, kind="current", timestamp=now_s)
            while True:
                event = await queue.get()
                if event is None:
                    raise Unavailable("this watch is too far behind", hint="start a new watch")
                if event.job is not None and has_labels(event.job, labels):
                    yield event
        finally:
            self._subscribers.discard(queue)


def job_lost_error(message: str) -> ErrorBody:
    """Return the error for a job that ended without an exit status."""
    return ErrorBody(code="job_lost", family="unavailable", message=message, retry=True)
