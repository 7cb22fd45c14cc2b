"""Resource limits on cgroup v1, with one directory per job in the memory, cpu, cpuacct, pids and blkio hierarchies.

On a hybrid host, the job also gets a v2 cgroup. It has no limits, but provides CPU time, pressure and `cgroup.kill`.

In the cpu hierarchy, jobs are siblings of the host's processes and have no common parent. A low-priority job therefore
yields to both, and its usage does not count against other jobs. The node's daemons compete with every server there, so
each has a cgroup `<parent>+<name>`. v1 has no equivalent of memory.low.

All jobs share one cpuset with all CPUs, because the JVM ignores every limit unless it also finds a cpuset.

cgroup v1 does not throttle buffered writes, only reads and O_DIRECT or O_SYNC writes. The I/O weight needs the BFQ
scheduler.

Limits are set through cgroupspy. Statistics are read directly, because cgroupspy needs three times the CPU time and
`hostd stats` reads seven files per job.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from errno import ESRCH
from pathlib import Path

from cgroupspy.controllers import BlkIOController, Controller, CpuController, MemoryController
from cgroupspy.interfaces import BaseFileInterface, IntegerFile
from cgroupspy.nodes import Node

from hostd.runtime.cgroup.classes import SERVER_CPU_WEIGHT
from hostd.runtime.cgroup.tree import (
    IO_WEIGHT_DEFAULT,
    CgroupStep,
    JobMemory,
    LimitEvents,
    MemoryCapacity,
    io_limits,
    mkdir,
    quota_us,
    read_file,
    read_int,
    remove_tree,
    stat_value,
    write_file,
)
from hostd.types.limits import Resources
from hostd.types.stats import Usage
from netns.errors import KernelError

log = logging.getLogger(__name__)


class _PidsController(Controller):  # type: ignore[misc]
    max = IntegerFile("pids.max")


class _FreezerController(Controller):  # type: ignore[misc]
    state = BaseFileInterface("freezer.state")


class _BlkIOLimitsController(BlkIOController):  # type: ignore[misc]
    """Adds the limits under their v2 names. Two of cgroupspy's own file names have a trailing space."""

    rbps = BaseFileInterface("blkio.throttle.read_bps_device")
    wbps = BaseFileInterface("blkio.throttle.write_bps_device")
    riops = BaseFileInterface("blkio.throttle.read_iops_device")
    wiops = BaseFileInterface("blkio.throttle.write_iops_device")
    bfq_weight = IntegerFile("blkio.bfq.weight")


_CONTROLLERS = {
    "memory": MemoryController,
    "cpu": CpuController,
    "pids": _PidsController,
    "blkio": _BlkIOLimitsController,
    "freezer": _FreezerController,
}
_MISSING_PATH = "/nonexistent/"
_VISIBLE_CONTROLLERS = ("memory", "cpu", "pids", "cpuacct")
_LIMIT_CONTROLLERS = ("memory", "cpu", "pids", "blkio")
_UNLIMITED_BYTES = 2**62
"""Without a limit, memory.limit_in_bytes reads just below 2**63."""
_DAEMON_CPU_WEIGHT = SERVER_CPU_WEIGHT
"""More would amplify a job that floods its log, because hostd writes the log with this weight."""
_CPUSET_FILES = ("cpuset.cpus", "cpuset.mems")


class CgroupV1(CgroupStep):
    """Implements `CgroupStep` on v1. `roots` maps controllers to mount points, and `device` is the jobs' disk."""

    version = 1

    def __init__(self, roots: dict[str, Path], v2_root: Path | None, parent: str, device: str = "") -> None:
        self._roots = {name: roots[name] for name in (*_LIMIT_CONTROLLERS, "cpuacct") if name in roots}
        self._device = device
        self._daemon_prefix = f"{parent}+"
        v2_roots = [v2_root] if v2_root is not None else []
        self._v2_prefix = f"{v2_roots[0]}/{parent}/" if v2_roots else _MISSING_PATH
        if not v2_roots:
            self._roots |= {name: roots[name] for name in ("freezer",) if name in roots}
        super().__init__([*self._roots.values(), *v2_roots], parent, flat_hierarchy=self._roots.get("cpu"))
        self._prefixes = {name: self._job_prefix(root, parent) for name, root in self._roots.items()}
        self.missing_controllers = self._find_missing_controllers(roots)
        # No process can join a cpuset without CPUs, and inside a container the root cpuset may be empty.
        has_cpuset = "cpuset" in roots and all(read_file(f"{roots['cpuset']}/{name}").strip() for name in _CPUSET_FILES)
        self._cpuset = roots["cpuset"] / parent if has_cpuset else None

    def _ensure_parents(self) -> None:
        super()._ensure_parents()
        if self._cpuset is not None:
            mkdir(self._cpuset)
            self._cpuset.chmod(0o755)  # jobs must be able to read it, whatever the umask
            for name in _CPUSET_FILES:
                write_file(self._cpuset / name, read_file(str(self._cpuset.parent / name)))

    async def teardown(self) -> None:
        """Kill all remaining jobs, and remove the parent cgroups, the shared cpuset and the daemons' cgroups."""
        await super().teardown()
        if self._cpuset is not None:
            await remove_tree(self._cpuset)
        if "cpu" in self._roots:
            for directory in self._roots["cpu"].glob(f"{self._daemon_prefix}*"):
                for pid in read_file(f"{directory}/cgroup.procs").split():
                    with suppress(KernelError):  # the process has exited
                        write_file(directory.with_name("cgroup.procs"), pid)
                await remove_tree(directory)

    def limit_protection(self, cache_bytes: int, max_bytes: int, excluded_job_ids: Sequence[str]) -> None:
        """Do nothing. v1 has no such protection."""

    def protect_daemon(self, name: str, pid: int) -> None:
        """Move a process into its own cpu cgroup. A failure is only logged, because the node works without it."""
        if "cpu" not in self._roots:
            return
        directory = self._roots["cpu"] / f"{self._daemon_prefix}{name}"
        try:
            mkdir(directory)
            write_file(directory / "cpu.shares", self.kernel_cpu_weight(_DAEMON_CPU_WEIGHT))
            write_file(directory / "cgroup.procs", str(pid))
        except KernelError as error:
            if error.errno != ESRCH:
                log.warning("cannot raise the CPU weight of %s, so busy jobs may delay it: %s", name, error)

    def procs(self, job_id: str) -> tuple[str, ...]:
        """Return the files to which a process writes `0` to join the job's cgroups and the shared cpuset."""
        cpuset_procs = () if self._cpuset is None else (f"{self._cpuset}/cgroup.procs",)
        return (*super().procs(job_id), *cpuset_procs)

    def _find_missing_controllers(self, roots: dict[str, Path]) -> tuple[str, ...]:
        missing = [name for name in _LIMIT_CONTROLLERS if name not in roots]
        if "memory" in roots and not (roots["memory"] / "memory.memsw.limit_in_bytes").exists():
            missing.append("memory.memsw (swap is discouraged but not limited)")
        if "blkio" in roots:
            if not self._device:
                missing.append("blkio device (no disk found under the state directory)")
            if not (roots["blkio"] / "blkio.throttle.read_bps_device").exists():
                missing.append("blkio.throttle")
        if self._v2_prefix == _MISSING_PATH and "cpuacct" not in roots:
            missing.append("cpuacct")
        return tuple(missing)

    def _weight_file(self, job_id: str) -> Path:
        return Path(self._path("cpu", job_id) + "cpu.shares")

    def kernel_cpu_weight(self, cpu_weight: int) -> str:
        """Convert thousandths of a CPU to `cpu.shares`.

        A host process has 1024. The scale keeps it close to a build (1600) and a server (4000), so that none starves.
        """
        return str(max(2, cpu_weight // 5))

    def _path(self, controller: str, job_id: str) -> str:
        """Return the job's directory with a trailing slash, or a nonexistent path if the controller is missing."""
        return f"{self._prefixes.get(controller, _MISSING_PATH)}{job_id}/"

    def _has_file(self, controller: str, job_id: str, name: str) -> bool:
        return controller in self._roots and Path(self._path(controller, job_id) + name).exists()

    def _set(self, controller: str, job_id: str, name: str, value: object) -> None:
        """Set a property of a controller. Does nothing if the host lacks the controller."""
        if controller in self._roots:
            group = _CONTROLLERS[controller](Node(self._path(controller, job_id)))
            try:
                setattr(group, name, value)
            except OSError as error:
                file = group.filepath(group.get_interface(name).filename).decode()
                raise KernelError(error.errno or 0, "write", f"{file} = {value}") from error

    def _set_limits(self, job_id: str, resources: Resources) -> None:
        self._set("memory", job_id, "limit_in_bytes", resources.memory_bytes)
        if self._has_file("memory", job_id, "memory.memsw.limit_in_bytes"):
            self._set("memory", job_id, "memsw_limit_in_bytes", resources.memory_bytes + resources.swap_bytes)
        if not resources.swap_bytes:  # The combined limit alone would let the node's own pressure swap the job out.
            self._set("memory", job_id, "swappiness", 0)
        self._set("cpu", job_id, "shares", self.kernel_cpu_weight(resources.cpu_weight))
        if resources.cpu_quota_millicores:
            self._set("cpu", job_id, "cfs_quota_us", quota_us(resources))
        self._set("pids", job_id, "max", resources.pids_max)
        if self._device:
            self.limit_disk(job_id, resources, self._device)

    def _set_io_weight(self, job_id: str, io_weight: int) -> None:
        if self._has_file("blkio", job_id, "blkio.bfq.weight"):
            self._set("blkio", job_id, "bfq_weight", io_weight)

    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        """Set blkio.throttle."""
        for name, value in io_limits(resources).items():
            self._set("blkio", job_id, name, f"{device} {value}")

    def thaw_setting(self, job_id: str) -> tuple[str, str]:
        if "freezer" in self._roots:
            return self._path("freezer", job_id) + "freezer.state", "THAWED"
        return super().thaw_setting(job_id)

    def _set_frozen(self, job_id: str, is_frozen: bool) -> None:
        if "freezer" in self._roots:
            self._set("freezer", job_id, "state", "FROZEN" if is_frozen else "THAWED")
        else:
            super()._set_frozen(job_id, is_frozen)

    def _is_frozen(self, job_id: str) -> bool:
        return read_file(self._path("freezer", job_id) + "freezer.state") == "FROZEN\n" or super()._is_frozen(job_id)

    def _visible_dirs(self, job_id: str) -> dict[str, str]:
        controller_by_dir = {
            self._path(name, job_id).rstrip("/"): name for name in _VISIBLE_CONTROLLERS if name in self._roots
        }
        if self._cpuset is not None:
            controller_by_dir[str(self._cpuset)] = "cpuset"
        return {name: directory for directory, name in controller_by_dir.items()}

    def unenforced_limits(self, resources: Resources) -> tuple[str, ...]:
        """Describe the limits in `resources` that this host cannot enforce."""
        descriptions = []
        if resources.io_weight != IO_WEIGHT_DEFAULT and not self._has_bfq_scheduler():
            descriptions.append("io_weight (the disk's scheduler is not BFQ)")
        if io_limits(resources):
            if "blkio" not in self._roots or not self._device:
                descriptions.append("io limits")
            elif resources.io_write_bytes_per_s or resources.io_write_ops_per_s:
                descriptions.append(
                    "io write limits for buffered writes (cgroup v1 throttles only direct and synchronous writes)"
                )
        if resources.swap_bytes and any(name.startswith("memory.memsw") for name in self.missing_controllers):
            descriptions.append("swap_bytes")
        return tuple(descriptions)

    def _has_bfq_scheduler(self) -> bool:
        return "blkio" in self._roots and "[bfq]" in read_file(f"/sys/dev/block/{self._device}/queue/scheduler")

    def _kill_once(self, job_id: str) -> None:
        with suppress(KernelError):
            self._set("pids", job_id, "max", 0)
        with suppress(FileNotFoundError):
            Path(f"{self._v2_prefix}{job_id}/cgroup.kill").write_text("1")
        self._kill_processes(job_id)
        if "freezer" in self._roots:
            self.thaw(job_id)  # on v1, frozen processes do not receive SIGKILL

    def limit_events(self, job_id: str) -> LimitEvents:
        """Read memory.oom_control, the peak memory usage and pids.events."""
        memory = self._path("memory", job_id)
        oom_kill_count = stat_value(read_file(memory + "memory.oom_control"), "oom_kill")
        return LimitEvents(
            oom_kill_count=oom_kill_count,
            is_host_oom=oom_kill_count > 0 and not _has_reached_memory_limit(memory),
            refused_fork_count=stat_value(read_file(self._path("pids", job_id) + "pids.events"), "max"),
        )

    def shared_memory_limits(self) -> Iterator[MemoryCapacity]:
        """Read memory.limit_in_bytes of the jobs' parent and of the root, which has a limit inside a container."""
        if "memory" not in self._roots:
            return
        for directory in (self._prefixes["memory"], f"{self._roots['memory']}/"):
            limit_bytes = read_int(directory + "memory.limit_in_bytes")
            if 0 < limit_bytes < _UNLIMITED_BYTES:
                stat = read_file(directory + "memory.stat")
                cache_bytes = stat_value(stat, "total_inactive_file") + stat_value(stat, "total_active_file")
                yield MemoryCapacity(
                    limit_bytes, max(0, limit_bytes - read_int(directory + "memory.usage_in_bytes") + cache_bytes)
                )

    def memory(self, job_id: str) -> JobMemory:
        directory = self._path("memory", job_id)
        stat = read_file(directory + "memory.stat")
        anon_bytes = stat_value(stat, "total_rss") + stat_value(stat, "total_shmem")
        return JobMemory(charged_bytes=read_int(directory + "memory.usage_in_bytes"), anon_bytes=anon_bytes)

    def usage(self, job_id: str, *, has_quota: bool = True) -> Usage:
        """Read the job's current resource usage. Each file takes about 10 µs."""
        memory, cpu, pids = (self._path(name, job_id) for name in ("memory", "cpu", "pids"))
        blkio = self._path("blkio", job_id)
        used_bytes = read_int(memory + "memory.usage_in_bytes")
        read_bytes, written_bytes = _io_totals(read_file(blkio + "blkio.throttle.io_service_bytes"))
        read_count, write_count = _io_totals(read_file(blkio + "blkio.throttle.io_serviced"))
        return Usage(
            memory_bytes=max(0, used_bytes - stat_value(read_file(memory + "memory.stat"), "total_inactive_file")),
            cpu_s=self.cpu_s(job_id),
            cpu_throttled_s=stat_value(read_file(cpu + "cpu.stat"), "throttled_time") / 1e9 if has_quota else 0.0,
            pids=read_int(pids + "pids.current"),
            io_read_bytes=read_bytes,
            io_write_bytes=written_bytes,
            io_read_ops=read_count,
            io_write_ops=write_count,
        )

    def cpu_s(self, job_id: str) -> float:
        if self._v2_prefix != _MISSING_PATH:
            return stat_value(read_file(f"{self._v2_prefix}{job_id}/cpu.stat"), "usage_usec") / 1e6
        return read_int(self._path("cpuacct", job_id) + "cpuacct.usage") / 1e9


def _has_reached_memory_limit(memory_dir: str) -> bool:
    """Return whether peak usage came within 1/32 of the limit. memory.failcnt is always 0 on Linux 6.18."""
    limit_bytes = read_int(memory_dir + "memory.limit_in_bytes")
    return read_int(memory_dir + "memory.max_usage_in_bytes") >= limit_bytes - limit_bytes // 32


def _io_totals(text: str) -> tuple[int, int]:
    """Return the read and write totals of lines of the form `MAJOR:MINOR Read|Write NUMBER`."""
    read_total = written_total = 0
    for line in text.splitlines():
        if " Read " in line:
            read_total += int(line.rpartition(" ")[2])
        elif " Write " in line:
            written_total += int(line.rpartition(" ")[2])
    return read_total, written_total
