"""What both cgroup versions share: one directory a job below `<mount>/<parent>` in each hierarchy, and its files.

In a hierarchy that is `flat` it is `<mount>/<parent>~<job>`. Touches nothing else. A job is killed by first forbidding
it new processes (v1) or by the kernel (v2, and v1 beside a mounted v2), so a fork bomb cannot outrun it. Refuses a
parent name that could lead elsewhere. Called by `hostd.runtime.cgroup.v1` and `hostd.runtime.cgroup.v2`, which know
the files.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import suppress
from errno import EBUSY, ETIMEDOUT
from pathlib import Path

import msgspec

from discovery.wire.clock import monotonic_s
from hostd.types import JobId, Pressure, Resources, Usage, parse_job_id
from netns.errors import KernelError
from netns.syscalls import closing

CPU_PERIOD_US = 100_000
IO_WEIGHT_DEFAULT = 100
JOBS_WEIGHT = 10
"""All jobs together weigh as much as so many ordinary processes of the host, among which they would else be one."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_READ_BYTES = 16 * 1024


class CgroupState(msgspec.Struct, frozen=True, kw_only=True):
    """`procs` are the cgroup.procs files into which the job's first process writes `0` before anything else.

    `view` is what the job may look at: its own directories by controller, on cgroup v2 the one, by "".
    """

    procs: tuple[str, ...]
    view: dict[str, str] = {}


class Incidents(msgspec.Struct, frozen=True, kw_only=True):
    """How often a job met its limits. `is_host_oom`: it lost processes although it never met its own memory limit."""

    oom_kills: int = 0
    is_host_oom: bool = False
    forks_refused: int = 0


class Memory(msgspec.Struct, frozen=True):
    """The memory of the machine or of a cgroup. Page cache that can be reclaimed counts as available."""

    size_bytes: int
    available_bytes: int


class CgroupStep(ABC):
    """The limits of this node's jobs."""

    version: int
    missing: tuple[str, ...]
    """Controllers, or parts of them, that the machine lacks: these limits are not enforced."""
    _v2: str
    """What, with a job's id behind it, is its directory in v2's hierarchy; one that does not exist without v2."""

    def __init__(self, hierarchies: Iterable[Path], parent: str, flat: Path | None = None) -> None:
        if not _NAME.fullmatch(parent):
            raise ValueError(f"cgroup parent {parent!r}")
        every = tuple(dict.fromkeys(hierarchies))
        self._flat, self._flat_begin = flat, f"{parent}~"
        self._tops = tuple(hierarchy / parent for hierarchy in every if hierarchy != flat)
        self._begins = tuple(self._begin(hierarchy, parent) for hierarchy in every)
        self._older = f"{flat}/{parent}"
        self._has_tops = False

    async def apply(self, job_id: str, resources: Resources) -> CgroupState:
        """Make the job's cgroups with their limits set. Raises `KernelError`: a limit was refused; nothing is left."""
        made = self._names_of(job_id)
        try:
            if not self._has_tops or not self._make(made):
                self._ensure_tops()
                self._has_tops = True
                for directory in made:
                    mkdir(Path(directory))
            for directory in made:
                os.chmod(directory, 0o755)  # noqa: PTH101, S103 — whatever the daemon's umask: the job may look at it
            self._limit(job_id, resources)
        except BaseException:
            await self.undo(job_id)
            raise
        return CgroupState(procs=self.procs(job_id), view=self._view(job_id))

    def _begin(self, hierarchy: Path, parent: str) -> str:
        """Return what, with a job's id behind it, is the job's directory."""
        return f"{hierarchy}/{self._flat_begin}" if hierarchy == self._flat else f"{hierarchy}/{parent}/"

    @staticmethod
    def _make(directories: Iterable[str]) -> bool:
        """Make a job's cgroups; return whether what they are in is there."""
        try:
            for directory in directories:
                with suppress(FileExistsError):
                    os.mkdir(directory, 0o755)  # noqa: PTH102 — each start makes five
        except FileNotFoundError:
            return False
        except OSError as error:
            raise KernelError(error.errno or 0, "mkdir", directory) from error
        return True

    def procs(self, job_id: str) -> tuple[str, ...]:
        """Return the files into which a process writes `0` to be one of the job's."""
        return tuple(f"{directory}/cgroup.procs" for directory in self._names_of(job_id))

    async def undo(self, job_id: str) -> None:
        """Kill what is left inside and remove the job's cgroups; may be called twice, or without apply.

        The kernel removes no cgroup that has a process or a cgroup inside, so trying is how to find out: there is
        nothing to kill in one that goes, and a job that ended by itself costs no look into each hierarchy.
        """
        if left := [directory for directory in self._names_of(job_id) if not _is_removed(directory)]:
            await self.kill(job_id)
            for directory in left:
                await remove_tree(Path(directory))
        if self._flat is not None:
            _is_removed(f"{self._older}/{job_id}")  # where an older hostd had it

    async def kill(self, job_id: str, timeout_s: float = 5.0) -> None:
        """Kill every process of the job and return when none is left. Raises `KernelError`."""
        self.set_priority(job_id, Resources())  # it needs the CPU to die, and idle it may wait for long
        deadline = monotonic_s() + timeout_s
        pause_s = 0.001
        while self.pids(job_id):
            self._kill_once(job_id)
            if monotonic_s() > deadline:
                raise KernelError(ETIMEDOUT, "kill", f"job {job_id}, processes {self.pids(job_id)[:10]}")
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, 0.1)

    async def freeze(self, job_id: str, timeout_s: float = 5.0) -> None:
        """Hold all processes of the job still until `thaw`. Raises `KernelError`."""
        if not any(Path(directory).exists() for directory in self._names_of(job_id)):  # it has just ended
            return
        self._set_frozen(job_id, True)
        deadline = monotonic_s() + timeout_s
        while not self._is_frozen(job_id):
            if monotonic_s() > deadline:
                self.thaw(job_id)
                raise KernelError(ETIMEDOUT, "freeze", f"job {job_id}")
            await asyncio.sleep(0.002)

    def thaw(self, job_id: str) -> None:
        """Let a frozen job go on; one that is not frozen, or gone, is fine."""
        with suppress(KernelError):
            self._set_frozen(job_id, False)

    def _set_frozen(self, job_id: str, is_frozen: bool) -> None:
        write(Path(f"{self._v2}{job_id}/cgroup.freeze"), str(int(is_frozen)))

    def _is_frozen(self, job_id: str) -> bool:
        return field(read(f"{self._v2}{job_id}/cgroup.events"), "frozen") == 1

    def pids(self, job_id: str) -> tuple[int, ...]:
        """Return the job's processes, as the host numbers them."""
        found = {pid for directory in self._names_of(job_id) for pid in _pids_below(Path(directory))}
        return tuple(sorted(found))

    def list(self) -> tuple[str, ...]:
        """Return the ids of all jobs that have a cgroup."""
        found = {name for top in self._tops for name in _names(top)}
        if self._flat is not None:
            begin = self._flat_begin
            found |= {name[len(begin) :] for name in _names(self._flat) if name.startswith(begin)}
        return tuple(sorted(found))

    async def teardown(self) -> None:
        """Kill all jobs that are left and remove `<parent>` itself."""
        for job_id in self.list():
            await self.undo(job_id)
        for top in self._tops:
            await remove_tree(top)
        if self._flat is not None:
            _is_removed(self._older)

    def _names_of(self, job_id: str) -> tuple[str, ...]:
        name: JobId = parse_job_id(job_id)
        return tuple(begin + name for begin in self._begins)

    def _ensure_tops(self) -> None:
        for top in self._tops:
            mkdir(top)

    def _kill_each(self, job_id: str) -> None:
        for pid in self.pids(job_id):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    @abstractmethod
    def _view(self, job_id: str) -> dict[str, str]:
        """Return the directories in which programs look for their limits, by controller."""

    @abstractmethod
    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        """Set the job's io limits for a disk. Raises `KernelError`: they were refused."""

    def set_priority(self, job_id: str, resources: Resources) -> None:
        """Give a running job its CPU weight; batch work is idle.

        Not part of `apply`: on a busy machine an idle launch would take longer than it may. A job that is gone is fine.
        """
        weight = self._weight_file(job_id)
        with suppress(KernelError):
            write(weight.with_name("cpu.idle"), str(int(resources.is_batch)))
            if not resources.is_batch:  # an idle cgroup takes no weight
                write(weight, self.weight(resources.cpu_millis))

    @abstractmethod
    def _weight_file(self, job_id: str) -> Path:
        """Return the file that holds the job's CPU weight."""

    @abstractmethod
    def weight(self, cpu_millis: int) -> str:
        """Return what belongs into that file."""

    @abstractmethod
    def incidents(self, job_id: str) -> Incidents:
        """Return how often the job met its limits."""

    @abstractmethod
    def usage(self, job_id: str, *, has_quota: bool = True) -> Usage:
        """Return what the job uses now, without what `incidents` says.

        Memory is without the page cache that can be dropped at once. Without `has_quota` nothing can be throttled.
        """

    @abstractmethod
    def shared_memory_limits(self) -> Iterator[Memory]:
        """Yield the memory of each cgroup that contains all jobs and has a limit."""

    def pressure(self, job_id: str) -> dict[str, Pressure]:
        """Return how long the job's tasks waited for `cpu`, `memory` and `io`; without a v2 mount nothing."""
        return pressure_in(f"{self._v2}{job_id}", ".pressure")

    @abstractmethod
    def unenforced(self, resources: Resources) -> tuple[str, ...]:
        """Return the fields that this job asks for and that this machine cannot enforce."""

    @abstractmethod
    def _limit(self, job_id: str, resources: Resources) -> None:
        """Set all limits, those for the disk under the jobs' files included."""

    @abstractmethod
    def _kill_once(self, job_id: str) -> None:
        """Send SIGKILL to all processes there are now."""


def quota_us(resources: Resources) -> int:
    """Return how long the job may run in a period."""
    return max(1000, resources.cpu_quota_millis * CPU_PERIOD_US // 1000)


def io_limits(resources: Resources) -> dict[str, int]:
    """Return the limits that are set, by v2's names."""
    found = {
        "rbps": resources.io_read_bytes_per_s,
        "wbps": resources.io_write_bytes_per_s,
        "riops": resources.io_read_ops_per_s,
        "wiops": resources.io_write_ops_per_s,
    }
    return {name: value for name, value in found.items() if value}


# files


def read(file: str) -> str:
    """Return the beginning of a file that may be gone: then it is empty. Much cheaper than `Path.read_text`."""
    try:
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        return os.read(fd, _READ_BYTES).decode()
    except OSError:  # ENODEV: it went between open and read
        return ""
    finally:
        os.close(fd)


def number(file: str) -> int:
    """Return the number in a file, 0 without."""
    text = read(file)
    return int(text) if text else 0


def field(text: str, name: str) -> int:
    """Return the number beside a name in lines of `name number`, 0 without."""
    return int(f"\n{text}".partition(f"\n{name} ")[2].partition("\n")[0] or 0)


def pressure_in(directory: str, suffix: str = "") -> dict[str, Pressure]:
    """Read PSI of the host from `/proc/pressure`, or of a v2 cgroup, whose files have the `suffix` `.pressure`."""
    found = {}
    for name in ("cpu", "memory", "io"):
        some, _, full = read(f"{directory}/{name}{suffix}").partition("\n")
        if some:
            found[name] = Pressure(some_s=_total_s(some), full_s=_total_s(full))
    return found


def _total_s(line: str) -> float:
    total = line.rpartition("total=")[2].strip()
    return int(total) / 1e6 if total else 0.0


def mkdir(directory: Path) -> None:
    """Make a cgroup; one that is there is fine.

    Raises:
        KernelError
    """
    try:
        directory.mkdir(mode=0o755, exist_ok=True)
    except OSError as error:
        raise KernelError(error.errno or 0, "mkdir", str(directory)) from error


def write(file: Path, value: str) -> None:
    """Write one value. Raises `KernelError`: it is refused; `target` names file and value."""
    try:
        with closing(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)) as fd:
            os.write(fd, value.encode())
    except OSError as error:
        raise KernelError(error.errno or 0, "write", f"{file} = {value}") from error


def _names(directory: Path) -> tuple[str, ...]:
    """Return the names of the cgroups in one; asked for all jobs once a minute, hence not as paths."""
    try:
        return tuple(entry.name for entry in os.scandir(directory) if entry.is_dir(follow_symlinks=False))
    except FileNotFoundError:
        return ()


def _pids_below(directory: Path) -> Iterator[int]:
    """Yield the processes of a cgroup and of those below it; none when it is gone."""
    with suppress(FileNotFoundError, OSError):
        yield from (int(pid) for pid in (directory / "cgroup.procs").read_text().split())
    for name in _names(directory):
        yield from _pids_below(directory / name)


def _is_removed(directory: str) -> bool:
    """Remove a cgroup that nothing is in; tell whether it is gone."""
    try:
        os.rmdir(directory)  # noqa: PTH106 — each end removes five
    except FileNotFoundError:
        return True
    except OSError:  # busy, or something that `_remove_tree` will name
        return False
    return True


async def remove_tree(directory: Path, timeout_s: float = 2.0) -> None:
    """Remove a cgroup and those below it; one that is not there is fine.

    The kernel may need a moment after the last process was killed, until it has let go of it.
    """
    for name in _names(directory):
        await remove_tree(directory / name, timeout_s)
    deadline = monotonic_s() + timeout_s
    while True:
        try:
            directory.rmdir()
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno != EBUSY or monotonic_s() > deadline:
                raise KernelError(error.errno or 0, "rmdir", str(directory)) from error
            await asyncio.sleep(0.002)
        else:
            return
