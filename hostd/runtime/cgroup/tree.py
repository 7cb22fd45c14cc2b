"""The launch step that limits a job's resources. This module has the code that cgroup v1 and v2 share.

Each job has the directory `<mount>/<parent>/<job>` in every hierarchy, or `<mount>/<parent>~<job>` in
`flat_hierarchy`. Names are validated, so they cannot refer to other cgroups.

`kill` also stops a fork bomb. On v1, it forbids new processes first. On v2, it uses `cgroup.kill`.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from errno import EBUSY, ETIMEDOUT
from pathlib import Path

import msgspec

from discovery.clock import monotonic_s
from hostd.runtime.cgroup.classes import IO_WEIGHT_MAX, SERVER_CPU_WEIGHT, JobPriority
from hostd.types.jobs import JobId, parse_job_id
from hostd.types.limits import Resources, memory_reserve_bytes
from hostd.types.stats import Pressure, Usage
from netns.errors import KernelError
from netns.syscalls import closing

CPU_PERIOD_US = 100_000
IO_WEIGHT_DEFAULT = 100
JOBS_CPU_WEIGHT = 10
"""The combined CPU weight of all jobs, in ordinary host processes. By default they would count as only one."""
_PARENT_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_READ_BYTES = 16 * 1024


class CgroupState(msgspec.Struct, frozen=True, kw_only=True):
    """The cgroups of one job.

    Attributes:
        procs: The `cgroup.procs` files to which the job's first process writes `0` before it does anything else.
        visible_dirs: The cgroup directories that are visible inside the job, by controller. On cgroup v2, the only
            key is "".
    """

    procs: tuple[str, ...]
    visible_dirs: dict[str, str] = {}


class LimitEvents(msgspec.Struct, frozen=True, kw_only=True):
    """A job's limit event counts. `is_host_oom` means that it was OOM-killed while below its own memory limit."""

    oom_kill_count: int = 0
    is_host_oom: bool = False
    refused_fork_count: int = 0


class MemoryCapacity(msgspec.Struct, frozen=True):
    """The memory of the host or of a cgroup. Page cache that can be reclaimed counts as available."""

    size_bytes: int
    available_bytes: int

    @property
    def reserve_bytes(self) -> int:
        return memory_reserve_bytes(self.size_bytes)

    @property
    def spare_bytes(self) -> int:
        """What is available beyond the reserve. It is negative while the reserve is in use."""
        return self.available_bytes - self.reserve_bytes


class JobMemory(msgspec.Struct, frozen=True, kw_only=True):
    """`charged_bytes` counts toward a job's limit. `anon_bytes` is the part that only swap could take from it."""

    charged_bytes: int = 0
    anon_bytes: int = 0


class CgroupStep(ABC):
    """Manages the cgroups of this node's jobs."""

    version: int
    missing_controllers: tuple[str, ...]
    """Controllers or controller features that the host lacks. Their limits are not enforced."""
    _v2_prefix: str
    """The prefix that, followed by a job ID, is the job's v2 directory. A nonexistent path if v2 is not mounted."""

    def __init__(self, hierarchies: Iterable[Path], parent: str, flat_hierarchy: Path | None = None) -> None:
        if not _PARENT_NAME_PATTERN.fullmatch(parent):
            raise ValueError(f"invalid cgroup parent {parent!r}")
        unique_hierarchies = tuple(dict.fromkeys(hierarchies))
        self._flat_hierarchy, self._flat_prefix = flat_hierarchy, f"{parent}~"
        self._parents = tuple(hierarchy / parent for hierarchy in unique_hierarchies if hierarchy != flat_hierarchy)
        self._job_prefixes = tuple(self._job_prefix(hierarchy, parent) for hierarchy in unique_hierarchies)
        self._has_parents = False

    async def apply(self, job_id: str, resources: Resources) -> CgroupState:
        """Create the job's cgroups and set its limits. On `KernelError`, the cgroups are removed again."""
        directories = self._directories(job_id)
        try:
            if not self._has_parents or not self._create(directories):
                self._ensure_parents()
                self._has_parents = True
                for directory in directories:
                    mkdir(Path(directory))
            for directory in directories:
                os.chmod(directory, 0o755)  # noqa: PTH101, S103 — readable by the job, whatever the umask
            self._set_limits(job_id, resources)
            if resources.io_weight != IO_WEIGHT_DEFAULT:
                self._set_io_weight(job_id, resources.io_weight)
        except BaseException:
            await self.undo(job_id)
            raise
        return CgroupState(procs=self.procs(job_id), visible_dirs=self._visible_dirs(job_id))

    def _job_prefix(self, hierarchy: Path, parent: str) -> str:
        """Return the prefix that, followed by a job ID, is the job's directory in a hierarchy."""
        return f"{hierarchy}/{self._flat_prefix}" if hierarchy == self._flat_hierarchy else f"{hierarchy}/{parent}/"

    @staticmethod
    def _create(directories: Iterable[str]) -> bool:
        """Create a job's cgroups. Returns False if a parent directory is missing."""
        try:
            for directory in directories:
                with suppress(FileExistsError):
                    os.mkdir(directory, 0o755)  # noqa: PTH102 — avoids Path objects on the job start path
        except FileNotFoundError:
            return False
        except OSError as error:
            raise KernelError(error.errno or 0, "mkdir", directory) from error
        return True

    def procs(self, job_id: str) -> tuple[str, ...]:
        """Return the files to which a process writes `0` to join the job's cgroups."""
        return tuple(f"{directory}/cgroup.procs" for directory in self._directories(job_id))

    async def undo(self, job_id: str) -> None:
        """Kill any remaining processes and remove the job's cgroups. Safe to call twice, or without `apply`.

        Removal is tried first, because the kernel only removes empty cgroups. That avoids listing the processes in each
        hierarchy in the common case that the job has already exited.
        """
        if remaining_dirs := [directory for directory in self._directories(job_id) if not _try_remove(directory)]:
            await self.kill(job_id)
            for directory in remaining_dirs:
                await remove_tree(Path(directory))

    async def kill(self, job_id: str, timeout_s: float = 5.0) -> None:
        """Kill all processes of the job and wait until they have exited. Raises `KernelError` on timeout."""
        # A process needs CPU time to exit, and first waits for its pending I/O.
        self.set_priority(job_id, JobPriority(cpu_weight=SERVER_CPU_WEIGHT, io_weight=IO_WEIGHT_MAX))
        deadline_s = monotonic_s() + timeout_s
        delay_s = 0.001
        while self.pids(job_id):
            self._kill_once(job_id)
            if monotonic_s() > deadline_s:
                raise KernelError(ETIMEDOUT, "kill", f"job {job_id}, processes {self.pids(job_id)[:10]}")
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, 0.1)

    async def freeze(self, job_id: str, timeout_s: float = 5.0) -> None:
        """Suspend all processes of the job until `thaw`. Raises `KernelError` on failure or timeout."""
        if not any(Path(directory).exists() for directory in self._directories(job_id)):  # the job just exited
            return
        self._set_frozen(job_id, True)
        deadline_s = monotonic_s() + timeout_s
        while not self._is_frozen(job_id):
            if monotonic_s() > deadline_s:
                self.thaw(job_id)
                raise KernelError(ETIMEDOUT, "freeze", f"job {job_id}")
            await asyncio.sleep(0.002)

    def thaw(self, job_id: str) -> None:
        """Resume a frozen job. Does nothing if the job is not frozen or has exited."""
        with suppress(KernelError):
            self._set_frozen(job_id, False)

    def thaw_setting(self, job_id: str) -> tuple[str, str]:
        """Return a file and the value to write to it, with which another process can thaw the job."""
        return f"{self._v2_prefix}{job_id}/cgroup.freeze", "0"

    def _set_frozen(self, job_id: str, is_frozen: bool) -> None:
        write_file(Path(f"{self._v2_prefix}{job_id}/cgroup.freeze"), str(int(is_frozen)))

    def _is_frozen(self, job_id: str) -> bool:
        return stat_value(read_file(f"{self._v2_prefix}{job_id}/cgroup.events"), "frozen") == 1

    def pids(self, job_id: str) -> tuple[int, ...]:
        """Return the job's process IDs in the host's PID namespace."""
        pids = {pid for directory in self._directories(job_id) for pid in _pids_below(Path(directory))}
        return tuple(sorted(pids))

    def raise_oom_score(self, job_id: str, oom_score_adj: int) -> None:
        """Raise the score of the processes of a job that an older version has started. Their children inherit it."""
        for pid in self.pids(job_id):
            file = f"/proc/{pid}/oom_score_adj"
            if read_int(file) < oom_score_adj:
                with suppress(KernelError):  # the process has exited
                    write_file(Path(file), str(oom_score_adj))

    def list_job_ids(self) -> tuple[str, ...]:
        """Return the IDs of all jobs that have a cgroup."""
        job_ids = {name for parent in self._parents for name in _child_names(parent)}
        if self._flat_hierarchy is not None:
            prefix = self._flat_prefix
            job_ids |= {name[len(prefix) :] for name in _child_names(self._flat_hierarchy) if name.startswith(prefix)}
        return tuple(sorted(job_ids))

    async def teardown(self) -> None:
        """Kill all remaining jobs and remove the parent cgroup."""
        for job_id in self.list_job_ids():
            await self.undo(job_id)
        for parent in self._parents:
            await remove_tree(parent)

    def _directories(self, job_id: str) -> tuple[str, ...]:
        name: JobId = parse_job_id(job_id)
        return tuple(prefix + name for prefix in self._job_prefixes)

    def _ensure_parents(self) -> None:
        for parent in self._parents:
            mkdir(parent)

    def _kill_processes(self, job_id: str) -> None:
        for pid in self.pids(job_id):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    @abstractmethod
    def _visible_dirs(self, job_id: str) -> dict[str, str]:
        """Return the directories in which the job can read its limits, by controller."""

    @abstractmethod
    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        """Set the job's I/O limits for the disk `MAJOR:MINOR`. Raises `KernelError` if the kernel rejects them."""

    def set_priority(self, job_id: str, priority: JobPriority) -> None:
        """Set a job's CPU and I/O weights, and protect its memory. Does nothing if the job has exited."""
        with suppress(KernelError):
            write_file(self._weight_file(job_id), self.kernel_cpu_weight(priority.cpu_weight))
        with suppress(KernelError):
            self._set_io_weight(job_id, priority.io_weight)

    @abstractmethod
    def limit_protection(self, cache_bytes: int, max_bytes: int, excluded_job_ids: Sequence[str]) -> None:
        """Protect about `cache_bytes` of the servers' page cache from reclaim, and at most `max_bytes` in all."""

    @abstractmethod
    def _set_io_weight(self, job_id: str, io_weight: int) -> None:
        """Write the I/O weight files that the kernel has. BFQ's file exists only once its module is loaded."""

    @abstractmethod
    def protect_daemon(self, name: str, pid: int) -> None:
        """Keep busy servers from starving one of the node's daemons. Does nothing if the process has exited."""

    @abstractmethod
    def _weight_file(self, job_id: str) -> Path:
        """Return the file that holds the job's CPU weight."""

    @abstractmethod
    def kernel_cpu_weight(self, cpu_weight: int) -> str:
        """Convert thousandths of a CPU to the value for the weight file."""

    @abstractmethod
    def limit_events(self, job_id: str) -> LimitEvents:
        """Return the job's limit event counts."""

    @abstractmethod
    def cpu_s(self, job_id: str) -> float:
        """Return the job's CPU time, which costs a fraction of `usage`."""

    @abstractmethod
    def usage(self, job_id: str, *, has_quota: bool = True) -> Usage:
        """Return the job's current resource usage, without the counters of `limit_events`.

        Memory excludes inactive page cache. With `has_quota=False`, reading the throttled time may be skipped.
        """

    @abstractmethod
    def shared_memory_limits(self) -> Iterator[MemoryCapacity]:
        """Yield the memory of each cgroup that contains all jobs and has a limit."""

    @abstractmethod
    def memory(self, job_id: str) -> JobMemory:
        """Return the job's current memory, which is 0 if it has exited."""

    def memory_pressure(self, job_id: str) -> Pressure:
        """Return the job's stall times for memory, which are 0 without cgroup v2 or PSI."""
        return _parse_pressure(read_file(f"{self._v2_prefix}{job_id}/memory.pressure"))

    def pressure(self, job_id: str) -> dict[str, Pressure]:
        """Return the job's pressure stall times for `cpu`, `memory` and `io`. Empty if cgroup v2 is not mounted."""
        return read_pressure(f"{self._v2_prefix}{job_id}", ".pressure")

    @abstractmethod
    def unenforced_limits(self, resources: Resources) -> tuple[str, ...]:
        """Describe the limits in `resources` that this host cannot enforce."""

    @abstractmethod
    def _set_limits(self, job_id: str, resources: Resources) -> None:
        """Set all limits, including the I/O limits for the disk of the state directory."""

    @abstractmethod
    def _kill_once(self, job_id: str) -> None:
        """Send SIGKILL to all current processes of the job."""


def quota_us(resources: Resources) -> int:
    """Return the CPU time that the job may use in each `CPU_PERIOD_US`."""
    return max(1000, resources.cpu_quota_millicores * CPU_PERIOD_US // 1000)


def io_limits(resources: Resources) -> dict[str, int]:
    """Return the I/O limits that are set, keyed by their names in `io.max`."""
    limits = {
        "rbps": resources.io_read_bytes_per_s,
        "wbps": resources.io_write_bytes_per_s,
        "riops": resources.io_read_ops_per_s,
        "wiops": resources.io_write_ops_per_s,
    }
    return {name: value for name, value in limits.items() if value}


def read_file(file: str) -> str:
    """Return the first 16 KiB of a file, or "" if it cannot be read. Much faster than `Path.read_text`."""
    try:
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        return os.read(fd, _READ_BYTES).decode()
    except OSError:  # ENODEV: the cgroup was removed after the open
        return ""
    finally:
        os.close(fd)


def read_int(file: str) -> int:
    """Return the integer in a file, or 0 if the file is missing."""
    text = read_file(file)
    return int(text) if text else 0


def stat_value(text: str, name: str) -> int:
    """Return the value for `name` from lines of the form `name value`, or 0 if there is no such line."""
    return int(f"\n{text}".partition(f"\n{name} ")[2].partition("\n")[0] or 0)


def read_meminfo_bytes(*names: str) -> list[int]:
    """Return fields of /proc/meminfo, as described in proc_meminfo(5)."""
    text = read_file("/proc/meminfo").replace(":", " ").replace("kB", "")
    return [stat_value(text, name) * 1024 for name in names]


def read_pressure(directory: str, suffix: str = "") -> dict[str, Pressure]:
    """Read pressure stall information from `/proc/pressure`, or from a v2 cgroup with `suffix=".pressure"`."""
    texts = {name: read_file(f"{directory}/{name}{suffix}") for name in ("cpu", "memory", "io")}
    return {name: _parse_pressure(text) for name, text in texts.items() if text}


def _parse_pressure(text: str) -> Pressure:
    some, _, full = text.partition("\n")
    return Pressure(some_s=_total_s(some), full_s=_total_s(full))


def _total_s(line: str) -> float:
    total = line.rpartition("total=")[2].strip()
    return int(total) / 1e6 if total else 0.0


def mkdir(directory: Path) -> None:
    """Create a cgroup unless it exists. Raises `KernelError` on failure."""
    try:
        directory.mkdir(mode=0o755, exist_ok=True)
    except OSError as error:
        raise KernelError(error.errno or 0, "mkdir", str(directory)) from error


def write_file(file: Path, value: str) -> None:
    """Write a value to a cgroup file. Raises a `KernelError` that names the file and the value."""
    try:
        with closing(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)) as fd:
            os.write(fd, value.encode())
    except OSError as error:
        raise KernelError(error.errno or 0, "write", f"{file} = {value}") from error


def _child_names(directory: Path) -> tuple[str, ...]:
    """Return the names of a cgroup's children. Avoids Path objects, because there may be hundreds of children."""
    try:
        return tuple(entry.name for entry in os.scandir(directory) if entry.is_dir(follow_symlinks=False))
    except FileNotFoundError:
        return ()


def _pids_below(directory: Path) -> Iterator[int]:
    """Yield the process IDs in a cgroup and its descendants, if it exists."""
    with suppress(FileNotFoundError, OSError):
        yield from (int(pid) for pid in (directory / "cgroup.procs").read_text().split())
    for name in _child_names(directory):
        yield from _pids_below(directory / name)


def _try_remove(directory: str) -> bool:
    """Remove a cgroup if it is empty, and return whether it no longer exists."""
    try:
        os.rmdir(directory)  # noqa: PTH106 — avoids Path objects on the job exit path
    except FileNotFoundError:
        return True
    except OSError:  # busy, or an error that `remove_tree` will report
        return False
    return True


async def remove_tree(directory: Path, timeout_s: float = 2.0) -> None:
    """Remove a cgroup and its descendants, if it exists.

    Retries on EBUSY, because the kernel releases a cgroup shortly after its last process has been killed.
    """
    for name in _child_names(directory):
        await remove_tree(directory / name, timeout_s)
    deadline_s = monotonic_s() + timeout_s
    while True:
        try:
            directory.rmdir()
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno != EBUSY or monotonic_s() > deadline_s:
                raise KernelError(error.errno or 0, "rmdir", str(directory)) from error
            await asyncio.sleep(0.002)
        else:
            return
