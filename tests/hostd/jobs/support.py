"""Shared helpers for the tests in tests/hostd/jobs."""

from __future__ import annotations

import msgspec

from hostd.jobs.store import JobRecord, JobStore
from hostd.types.images import LayerRef
from hostd.types.jobs import Job, JobSpec
from hostd.types.network import Port


def make_record(job_id: str, creation_index: int = 1) -> JobRecord:
    spec = JobSpec(
        id=job_id, layers=(LayerRef(digest="sha256:" + "0" * 64, size_bytes=1),), args=("true",), ports=(Port(),)
    )
    return JobRecord(job=Job(spec=spec, host_id="h", status="pending"), creation_index=creation_index)


async def reopen(store: JobStore) -> JobStore:
    await store.close()
    new_store = JobStore(store.path)
    await new_store.open()
    return new_store


def ended_record(
    job_id: str, ended_at: float, *, uptime_s: float = 1.0, restart: str = "never", **record: object
) -> JobRecord:
    base_record = make_record(job_id)
    spec = msgspec.structs.replace(base_record.job.spec, restart=restart)
    job = msgspec.structs.replace(
        base_record.job, spec=spec, status="crashed", started_at=ended_at - uptime_s, ended_at=ended_at
    )
    return msgspec.structs.replace(base_record, job=job, **record)
