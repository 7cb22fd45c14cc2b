"""Answer requests for the files that jobs have written, and pause a job while its files are copied.

A tenant decides how many files there are, and any viewer of an app can cause a scan. The work is therefore limited.
Each team runs one scan at a time, equal requests get one result, and advice is repeated instead of computed again.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

from msgspec.structs import replace
from starlette.responses import Response

from discovery import clock
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.server import RequestContext, send_stream
from hostd.errors import FilesNotFound, JobNotRunning
from hostd.files.processes import open_reader, reader_failure, run_scan
from hostd.files.reader import EXIT_NOTHING_FOUND
from hostd.host.runtime_use import find_runtime_use
from hostd.jobs.context import HostContext
from hostd.runtime.storage.manager import UpperHandle, run_to_completion
from hostd.types.files import FileScan, FileSelection, FileSummary
from hostd.types.images import RuntimeLocation, RuntimeUse
from hostd.types.jobs import TEAM_LABEL, JobSpec
from rootfs.errors import NameInvalid
from rootfs.layers import lookup

SCAN_TIMEOUT_S = 10.0
_PACK_TIMEOUT_S = 3600.0
_CONCURRENT_SCANS_MAX = 2
_SHARED_SCAN_MIN_FILES = 20_000
"""With this many files on its disk, a job's deploy would notice the scan, so two processes share that."""
_ADVICE_AGE_FACTOR = 20
"""Advice is repeated for this many times the duration of its scan, so that it takes at most 5% of a core for a job."""
_CHUNK_BYTES = 256 * 1024
_STOP_ROUNDS_MAX = 20


@dataclass
class _LatestScan:
    """The latest result for one job and request. Its times are on the monotonic clock."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    summary: FileSummary = field(default_factory=FileSummary)
    started_s: float = -1.0
    advice_until_s: float = -1.0


class JobFileService:
    """The files of this node's jobs. Methods raise `JobNotFound` for an unknown job."""

    def __init__(self, context: HostContext) -> None:
        self.retained = context.retained_files
        self._context = context
        self._scan_slots = asyncio.Semaphore(_CONCURRENT_SCANS_MAX)
        self._team_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._download_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._scans: dict[tuple[str, FileScan], _LatestScan] = {}

    def _open_upper(self, spec: JobSpec) -> UpperHandle:
        upper = self._context.storage.open_upper(spec)
        if upper is None:
            raise JobNotRunning(f"the files of job {spec.id} are not available, because it is not running")
        return upper

    async def scan(self, job_id: str, request: FileScan) -> FileSummary:
        """Summarize what a running job has written. Raises `JobNotRunning`, or `Internal` if the reader fails."""
        spec = self._context.records.get(job_id).job.spec
        requested_s = clock.monotonic_s()
        self._scans = {
            key: scan for key, scan in self._scans.items() if scan.lock.locked() or scan.advice_until_s > requested_s
        }
        latest = self._scans.setdefault((job_id, request), _LatestScan())
        async with latest.lock:
            # A scan that began after this request has seen everything that the job wrote before it.
            if latest.started_s > requested_s or (request.is_advice and latest.advice_until_s > requested_s):
                return latest.summary
            team_lock = self._team_locks.setdefault(spec.labels.get(TEAM_LABEL, ""), asyncio.Lock())
            async with team_lock, self._scan_slots:
                started_s = clock.monotonic_s()
                summary = await run_to_completion(_scan_and_close, self._open_upper(spec), request)
            latest.summary = replace(summary, can_retain=self.retained.spare_bytes() > 0)
            latest.started_s = started_s
            latest.advice_until_s = started_s + _ADVICE_AGE_FACTOR * (clock.monotonic_s() - started_s)
            return latest.summary

    async def send_written(self, request: RequestContext, job_id: str, selection: FileSelection) -> Response:
        """Respond with an archive of files that a running job has written. Raises `JobNotRunning`."""
        if selection.is_relative:
            raise Invalid("is_relative applies only to retained files")
        upper = self._open_upper(self._context.records.get(job_id).job.spec)
        task = {
            "action": "pack",
            "upper_fd": upper.fd,
            "layer_paths": upper.layer_paths,
            "paths": selection.paths,
            "timeout_s": _PACK_TIMEOUT_S,
        }
        try:
            return await _send_archive(request, task, upper.fd)
        finally:
            await run_to_completion(upper.close)

    async def send_retained(self, request: RequestContext, job_id: str, selection: FileSelection) -> Response:
        """Respond with an archive of some of an ended job's retained files. Raises `FilesNotFound`."""
        if selection.is_relative and len(selection.paths) != 1:
            raise Invalid("is_relative needs exactly one path")
        record = next((item for item in self.retained.records() if item.job_id == job_id), None)
        if record is None:
            raise FilesNotFound(f"this node has retained no files of job {job_id[:80]!r}")
        task = {
            "action": "select",
            "archive_path": str(self.retained.archive_path(job_id)),
            "paths": selection.paths,
            "is_relative": selection.is_relative,
        }
        # The reader holds the archive's index in memory for as long as a slow client takes, so a team gets only one.
        async with self._download_locks.setdefault(record.team_id, asyncio.Lock()):
            return await _send_archive(request, task)

    async def runtime_use(self, job_id: str, location: RuntimeLocation) -> RuntimeUse:
        """Return which copies of a runtime a job's processes run. Raises `JobNotRunning` or `Unavailable`."""
        if (status := self._context.records.get(job_id).job.status) != "running":
            raise JobNotRunning(f"job {job_id} is {status}")
        try:
            async with self._scan_slots:
                return await run_to_completion(find_runtime_use, self._context.cgroups.pids(job_id), location)
        except OSError as error:
            raise Unavailable(f"failed to read a process of job {job_id}: {error.strerror}") from error

    async def pause(self, job_id: str) -> None:
        """Stop all of a job's processes until `resume`. Their files are then as a crash would leave them.

        This uses SIGSTOP instead of the cgroup's freezer, because a restart of hostd and a snapshot thaw every job.
        Raises `JobNotRunning`, or `Unavailable` if new processes keep appearing.
        """
        if (status := self._context.records.get(job_id).job.status) != "running":
            raise JobNotRunning(f"job {job_id} is {status}")
        stopped_pids: set[int] = set()
        for _ in range(_STOP_ROUNDS_MAX):  # A process may fork just before its signal arrives.
            pids = self._signal_all(job_id, signal.SIGSTOP)
            if pids <= stopped_pids:
                return
            stopped_pids |= pids
            await asyncio.sleep(0)
        raise Unavailable(f"job {job_id} could not be paused, because it keeps starting processes")

    async def resume(self, job_id: str) -> None:
        """Continue all of a job's processes. This does nothing to a job that is not paused or has ended."""
        self._context.records.get(job_id)
        self._signal_all(job_id, signal.SIGCONT)

    def _signal_all(self, job_id: str, number: int) -> set[int]:
        """Signal a job's processes, and return their IDs.

        A process may exit after it was listed, and one outside the job may get its ID. Each process is therefore
        opened first, and is signalled through that descriptor only if its ID is still in the job.
        """
        with ExitStack() as stack:
            pidfds = {}
            for pid in self._context.cgroups.pids(job_id):
                with suppress(ProcessLookupError):
                    pidfds[pid] = os.pidfd_open(pid)
                    stack.callback(os.close, pidfds[pid])
            pids = set(self._context.cgroups.pids(job_id))
            for pid in pids & pidfds.keys():
                with suppress(ProcessLookupError):
                    signal.pidfd_send_signal(pidfds[pid], number)
        return pids


def _scan_and_close(upper: UpperHandle, request: FileScan) -> FileSummary:
    task = {
        "layer_paths": upper.layer_paths,
        "ignored_paths": request.ignored_paths,
        "watched_paths": request.watched_paths,
    }
    with closing(upper):
        disk = os.fstatvfs(upper.fd)
        is_large = disk.f_files - disk.f_ffree > _SHARED_SCAN_MIN_FILES
        is_shared = is_large and not (request.is_advice or request.watched_paths)
        summary = run_scan(task, upper.fd, SCAN_TIMEOUT_S, min(2, os.cpu_count() or 1) if is_shared else 1)
    return replace(summary, has_shell=_has_shell(upper.layer_paths)) if summary.data.count else summary


def _has_shell(layer_paths: Sequence[str]) -> bool:
    try:
        return bool(lookup.find([Path(path) for path in layer_paths], "/bin/sh").kind)
    except NameInvalid:  # The lookup also reads the file, and refuses one as large as bash.
        return True


async def _send_archive(request: RequestContext, task: Mapping[str, object], *fds: int) -> Response:
    """A failure before the first byte is an error response. After it, the response is aborted."""
    async with open_reader(task, *fds) as reader:
        assert reader.stdout is not None
        assert reader.stderr is not None
        output = reader.stdout
        first_chunk = await output.read(_CHUNK_BYTES)
        if not first_chunk:
            error_output = await reader.stderr.read()
            if (status := await reader.wait()) == EXIT_NOTHING_FOUND:
                raise FilesNotFound("a path is not among the retained files")
            raise reader_failure(status, error_output)

        async def chunks() -> AsyncIterator[bytes]:
            yield first_chunk
            while chunk := await output.read(_CHUNK_BYTES):
                yield chunk
            if status := await reader.wait():
                raise ConnectionAbortedError(f"the reader exited with status {status}")

        return await send_stream(request, chunks(), "application/x-tar", b"")
