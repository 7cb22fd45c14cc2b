"""Count job launches, ends and restarts for the host's metrics."""

from __future__ import annotations

from collections import Counter

from discovery.wire.metrics import DurationHistogram, MetricReading
from hostd.jobs.records import JobRecords
from hostd.types.jobs import Job, JobEvent

_LAUNCH_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)


class JobCounters:
    """The counts since hostd started."""

    def __init__(self) -> None:
        self.launch_duration_s = DurationHistogram(_LAUNCH_BUCKETS_S)
        self.ended_counts = Counter[str]()
        self.restart_count = 0

    def readings(self) -> list[MetricReading]:
        """Return the counts as metrics."""
        return [
            MetricReading(
                "hostd_launch_seconds", "Time from the start request until the job is running.", self.launch_duration_s
            ),
            MetricReading("hostd_jobs_ended_total", "Ended jobs, by reason.", dict(self.ended_counts), "reason"),
            MetricReading("hostd_restarts_total", "Jobs started by a restart policy.", self.restart_count),
        ]

    async def follow(self, records: JobRecords) -> None:
        """Count job events until cancelled. Raises `Unavailable` after falling behind."""
        async for event in records.watch({}):
            if event.job is not None:
                self._count_event(event, event.job, records)

    def _count_event(self, event: JobEvent, job: Job, records: JobRecords) -> None:
        if event.kind == "created":
            if job.spec.id in records and records.get(job.spec.id).first_job_id != job.spec.id:
                self.restart_count += 1
        elif event.kind == "started":
            self.launch_duration_s.observe(max(0.0, event.timestamp - job.created_at))
        elif event.kind == "ended":
            self.ended_counts[job.end_reason or "unknown"] += 1
