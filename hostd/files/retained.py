"""Keep the data files of an app's ended jobs for a limited time.

A job's temp disk disappears with its last descriptor. When a job ends, hostd holds on to the disk until a background
process has copied the data files into one archive, so the job's end does not wait for that. The archive is `JOB.tar`.
Its record, `JOB.json`, is written last, so an archive without a record is incomplete.

This is a safety net and not a backup. It does not cover a power cut, or a job that ends while hostd is not running.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import msgspec
from msgspec.structs import replace

from discovery import clock
from discovery.fsync import sync_path
from discovery.wire.errors import Internal, Unavailable
from hostd.config import HostdConfig
from hostd.files.processes import run_reader
from hostd.runtime.cgroup.classes import JobClass, class_of
from hostd.runtime.storage.manager import StorageStep, UpperHandle
from hostd.types.files import RetainedFiles
from hostd.types.jobs import TEAM_LABEL, Job, JobSpec

log = logging.getLogger(__name__)

JOBS_PER_APP_MAX = 32
SHORT_LIFE_S = 60.0
"""An app that crashes at each start leaves many empty databases. They must not displace the one with its data."""
_PENDING_PER_TEAM_MAX = 64
_CONCURRENT_COPIES_MAX = 2
_COPY_TIMEOUT_S = 120.0
_PENDING_WAIT_S = 20.0


def has_retained_files(spec: JobSpec) -> bool:
    """Return whether a job is one of an app's processes.

    The files of other jobs are not kept. A build or a backup holds credentials that the app must not get, the data of a
    fork is a copy, and the platform's own jobs have a read-only root.
    """
    is_process = bool(spec.labels.get("app") and spec.labels.get("type"))
    return is_process and class_of(spec) is JobClass.APP and "/" not in spec.read_only_paths


def by_value(records: Iterable[RetainedFiles]) -> list[RetainedFiles]:
    """Sort records so that the first to be removed comes last."""

    def rank(record: RetainedFiles) -> tuple[bool, bool, float]:
        lacks_data = not record.summary.data.count  # It has neither a database nor uploads.
        is_short_lived = record.ended_at - record.started_at < SHORT_LIFE_S
        return lacks_data, is_short_lived, -record.ended_at

    return sorted(records, key=rank)


def surplus(records: Iterable[RetainedFiles], team_max_bytes: int) -> list[RetainedFiles]:
    """Return the records that exceed the budget of their team, or the number for their app."""
    bytes_by_team = Counter[str]()
    counts_by_app = Counter[str]()
    rejected = []
    for record in by_value(records):
        fits = bytes_by_team[record.team_id] + record.size_bytes <= team_max_bytes
        if fits and counts_by_app[record.app_id] < JOBS_PER_APP_MAX:
            bytes_by_team[record.team_id] += record.size_bytes
            counts_by_app[record.app_id] += 1
        else:
            rejected.append(record)
    return rejected


class RetainedFileStore:
    """The retained files of one node."""

    def __init__(self, config: HostdConfig, storage: StorageStep) -> None:
        self.path = config.state_dir / "retained"
        self._config = config
        self._storage = storage
        self._records: dict[str, RetainedFiles] = {}
        self._pending: dict[Future[None], RetainedFiles] = {}
        # Each team has a queue of its own, so that its many or large files delay another team by one copy at most.
        self._copiers: dict[str, ThreadPoolExecutor] = {}
        self._copy_slots = threading.Semaphore(_CONCURRENT_COPIES_MAX)
        self._last_start_s = math.inf

    def open(self) -> None:
        """Load the records, and remove what an interrupted copy or removal has left. Blocks."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in self.path.glob("*.json"):
            try:
                self._records[path.stem] = msgspec.json.decode(path.read_bytes(), type=RetainedFiles)
            except (OSError, msgspec.DecodeError) as error:
                log.warning("removing the retained files of job %s, whose record is unreadable: %s", path.stem, error)
        for path in self.path.iterdir():
            if path.stem not in self._records:
                path.unlink()

    async def close(self) -> None:
        """Finish the pending copies. Those that cannot start soon are given up, so that hostd can exit."""
        self._last_start_s = clock.monotonic_s() + _PENDING_WAIT_S
        for copier in list(self._copiers.values()):
            await asyncio.to_thread(copier.shutdown)

    def retain(self, job: Job) -> None:
        """Start copying the data files of a job whose processes have ended. Call this before its launch is undone."""
        labels = job.spec.labels
        if not (job.started_at and has_retained_files(job.spec)):
            return
        record = RetainedFiles(
            job_id=job.spec.id,
            host_id=job.host_id,
            app_id=labels["app"],
            team_id=labels.get(TEAM_LABEL, ""),
            process_type=labels["type"],
            user=job.spec.user,
            started_at=job.started_at,
            ended_at=clock.now_s(),
        )
        self._pending = {future: item for future, item in self._pending.items() if not future.done()}
        if sum(item.team_id == record.team_id for item in self._pending.values()) >= _PENDING_PER_TEAM_MAX:
            log.warning("not retaining the files of job %s, because too many of its team's are waiting", record.job_id)
            return
        try:
            upper = self._storage.take_upper(job.spec)
        except OSError as error:
            log.warning("failed to retain the files of job %s: %s", record.job_id, error)
            return
        if upper is None:
            return
        if record.team_id not in self._copiers:
            self._copiers[record.team_id] = ThreadPoolExecutor(1, thread_name_prefix="hostd-retention")
        future = self._copiers[record.team_id].submit(self._copy_and_release, record, upper)
        self._pending[future] = record

    def _copy_and_release(self, record: RetainedFiles, upper: UpperHandle) -> None:
        try:
            with self._copy_slots:
                self._copy(record, upper)
        except (OSError, Internal) as error:
            log.warning("failed to retain the files of job %s: %s", record.job_id, error)
            self.remove([record])
        finally:
            upper.close()

    def _copy(self, record: RetainedFiles, upper: UpperHandle) -> None:
        if clock.monotonic_s() > self._last_start_s:
            raise Internal("hostd is stopping")
        self.remove([record])  # Root can reuse the ID of a job.
        archive_path = self.archive_path(record.job_id)
        task = {
            "action": "retain",
            "layer_paths": upper.layer_paths,
            "archive_path": str(archive_path),
            "max_bytes": min(self._config.retained_files_bytes, self.spare_bytes()),
        }
        summary = run_reader(task, upper.fd, _COPY_TIMEOUT_S)
        if summary is None:
            archive_path.unlink(missing_ok=True)
            return
        sync_path(archive_path)
        record = replace(record, summary=summary, size_bytes=archive_path.stat().st_size)
        archive_path.with_suffix(".json").write_bytes(msgspec.json.encode(record))
        self._records[record.job_id] = record
        self.remove(surplus(self.records(), self._config.retained_files_bytes))

    def spare_bytes(self) -> int:
        """Return how much can be written before the garbage collector would have to free the disk again."""
        stats = os.statvfs(self.path)
        used_blocks = stats.f_blocks - stats.f_bfree
        allowed_blocks = (used_blocks + stats.f_bavail) * self._config.gc_disk_high_percent // 100
        return max(0, allowed_blocks - used_blocks) * stats.f_frsize

    def archive_path(self, job_id: str) -> Path:
        return self.path / f"{job_id}.tar"

    def records(self) -> list[RetainedFiles]:
        """Return all complete records."""
        return list(self._records.values())

    async def records_of(self, app_id: str) -> list[RetainedFiles]:
        """Return an app's records, newest first. Wait for some time for those of jobs that have just ended."""
        if futures := self._pending_of(app_id):
            await asyncio.wait(map(asyncio.wrap_future, futures), timeout=_PENDING_WAIT_S)
        return sorted((item for item in self.records() if item.app_id == app_id), key=lambda item: -item.ended_at)

    def remove(self, records: Iterable[RetainedFiles]) -> None:
        """Remove records and their archives, if they exist. Blocks."""
        for record in records:
            self._records.pop(record.job_id, None)
            self.archive_path(record.job_id).with_suffix(".json").unlink(missing_ok=True)
            self.archive_path(record.job_id).unlink(missing_ok=True)

    async def remove_app(self, app_id: str) -> None:
        """Remove all of an app's files. Raises `Unavailable` if some are still being copied."""
        await self.records_of(app_id)
        if self._pending_of(app_id):
            raise Unavailable(f"files of app {app_id[:80]!r} are still being copied", hint="try again in a moment")
        await asyncio.to_thread(self.remove, [record for record in self.records() if record.app_id == app_id])

    def _pending_of(self, app_id: str) -> list[Future[None]]:
        return [future for future, record in self._pending.items() if record.app_id == app_id and not future.done()]
