"""Resource limits on cgroup v2, with one directory per job and the controllers enabled in its ancestors.

I/O limits also apply to buffered writes if the file system supports it (ext4, xfs, btrfs). The I/O weight needs the BFQ
scheduler, or io.cost enabled for the disk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hostd.runtime.cgroup.classes import JobPriority
from hostd.runtime.cgroup.tree import (
    CPU_PERIOD_US,
    IO_WEIGHT_DEFAULT,
    JOBS_CPU_WEIGHT,
    CgroupStep,
    JobMemory,
    LimitEvents,
    MemoryCapacity,
    io_limits,
    quota_us,
    read_file,
    read_int,
    stat_value,
    write_file,
)
from hostd.types.limits import Resources
from hostd.types.stats import Usage
from netns.errors import KernelError

_CONTROLLERS = ("memory", "cpu", "pids", "io")


class CgroupV2(CgroupStep):
    """Implements `CgroupStep` on v2. `root` is the mount point, and `device` is `MAJOR:MINOR` of the jobs' disk."""

    version = 2

    def __init__(self, root: Path, parent: str, device: str = "") -> None:
        super().__init__((root,), parent)
        self._root = root
        self._v2_prefix = f"{self._parents[0]}/"
        self._device = device
        available = available_controllers(root)
        self._enabled_controllers = tuple(name for name in _CONTROLLERS if name in available)
        missing = [name for name in _CONTROLLERS if name not in available]
        if "io" in available and not device:
            missing.append("io device (no disk found under the state directory)")
        self.missing_controllers = tuple(missing)

    def _ensure_parents(self) -> None:
        super()._ensure_parents()
        for directory in (self._root, self._parents[0]):
            delegated = (directory / "cgroup.subtree_control").read_text().split()
            for name in self._enabled_controllers:
                if name not in delegated:
                    write_file(directory / "cgroup.subtree_control", f"+{name}")
        if "cpu" in self._enabled_controllers:
            write_file(self._parents[0] / "cpu.weight", str(100 * JOBS_CPU_WEIGHT))

    def set_priority(self, job_id: str, priority: JobPriority) -> None:
        """Set the weights and memory.low. `limit_protection` bounds the sum of the latter."""
        super().set_priority(job_id, priority)
        if priority.protected_memory_bytes and "memory" in self._enabled_controllers:
            with suppress(KernelError):
                write_file(Path(self._path(job_id) + "memory.low"), str(priority.protected_memory_bytes))

    def limit_protection(self, cache_bytes: int, max_bytes: int, excluded_job_ids: Sequence[str]) -> None:
        """Set the parent's memory.low, which the kernel divides among the jobs. Anonymous memory counts toward it."""
        anon_bytes = _anon_bytes(self._v2_prefix) - sum(self.memory(id).anon_bytes for id in excluded_job_ids)
        with suppress(KernelError):
            write_file(self._parents[0] / "memory.low", str(min(max_bytes, max(0, anon_bytes) + cache_bytes)))

    def protect_daemon(self, name: str, pid: int) -> None:
        """Do nothing. The daemons compete with the jobs' parent, whose weight is fixed."""

    def _weight_file(self, job_id: str) -> Path:
        return Path(self._path(job_id) + "cpu.weight")

    def kernel_cpu_weight(self, cpu_weight: int) -> str:
        return str(min(10_000, max(1, cpu_weight // 10)))

    def _set_limits(self, job_id: str, resources: Resources) -> None:
        for file, value in self._limits(job_id, resources):
            write_file(file, value)
        if self._device:
            self.limit_disk(job_id, resources, self._device)

    def _limits(self, job_id: str, resources: Resources) -> Iterator[tuple[Path, str]]:
        directory = self._parents[0] / job_id
        if "memory" in self._enabled_controllers:
            yield directory / "memory.max", str(resources.memory_bytes)
            if (directory / "memory.swap.max").exists():
                yield directory / "memory.swap.max", str(resources.swap_bytes)
        if "cpu" in self._enabled_controllers:
            yield directory / "cpu.weight", self.kernel_cpu_weight(resources.cpu_weight)
            if resources.cpu_quota_millicores:
                yield directory / "cpu.max", f"{quota_us(resources)} {CPU_PERIOD_US}"
        if "pids" in self._enabled_controllers:
            yield directory / "pids.max", str(resources.pids_max)

    def _set_io_weight(self, job_id: str, io_weight: int) -> None:
        for name in ("io.weight", "io.bfq.weight"):
            file = Path(self._path(job_id) + name)
            if file.exists():
                write_file(file, str(io_weight))

    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        """Write io.max."""
        limits = io_limits(resources)
        if limits and "io" in self._enabled_controllers:
            settings = " ".join(f"{name}={value}" for name, value in limits.items())
            write_file(Path(self._path(job_id) + "io.max"), f"{device} {settings}")

    def _visible_dirs(self, job_id: str) -> dict[str, str]:
        return {"": str(self._parents[0] / job_id)}

    def unenforced_limits(self, resources: Resources) -> tuple[str, ...]:
        """Describe the limits in `resources` that this host cannot enforce."""
        descriptions = []
        if resources.io_weight != IO_WEIGHT_DEFAULT and not self._supports_io_weight():
            descriptions.append("io_weight (neither BFQ nor io.cost is enabled for the disk)")
        if io_limits(resources) and not ("io" in self._enabled_controllers and self._device):
            descriptions.append("io limits")
        return tuple(descriptions)

    def _supports_io_weight(self) -> bool:
        if "io" not in self._enabled_controllers:
            return False
        if "[bfq]" in read_file(f"/sys/dev/block/{self._device}/queue/scheduler"):
            return True
        lines = read_file(f"{self._root}/io.cost.qos").splitlines()
        return any(line.startswith(f"{self._device} enable=1") for line in lines)

    def _kill_once(self, job_id: str) -> None:
        with suppress(FileNotFoundError):  # the cgroup was already removed
            (self._parents[0] / job_id / "cgroup.kill").write_text("1")

    def _path(self, job_id: str) -> str:
        return f"{self._v2_prefix}{job_id}/"

    def limit_events(self, job_id: str) -> LimitEvents:
        """Read memory.events and pids.events."""
        memory = read_file(self._path(job_id) + "memory.events")
        oom_kill_count = stat_value(memory, "oom_kill")
        return LimitEvents(
            oom_kill_count=oom_kill_count,
            is_host_oom=oom_kill_count > 0 and stat_value(memory, "oom") == 0,
            refused_fork_count=stat_value(read_file(self._path(job_id) + "pids.events"), "max"),
        )

    def shared_memory_limits(self) -> Iterator[MemoryCapacity]:
        """Read memory.max of the jobs' parent and of the root, which has a limit inside a container."""
        for directory in (self._parents[0], self._root):
            limit = read_file(f"{directory}/memory.max").strip()
            if limit.isdecimal():
                stat = read_file(f"{directory}/memory.stat")
                used_bytes = (
                    read_int(f"{directory}/memory.current")
                    - stat_value(stat, "inactive_file")
                    - stat_value(stat, "active_file")
                )
                yield MemoryCapacity(int(limit), max(0, int(limit) - used_bytes))

    def memory(self, job_id: str) -> JobMemory:
        path = self._path(job_id)
        return JobMemory(charged_bytes=read_int(path + "memory.current"), anon_bytes=_anon_bytes(path))

    def cpu_s(self, job_id: str) -> float:
        return stat_value(read_file(self._path(job_id) + "cpu.stat"), "usage_usec") / 1e6

    def usage(self, job_id: str, *, has_quota: bool = True) -> Usage:
        """Read the job's current resource usage."""
        path = self._path(job_id)
        cpu = read_file(path + "cpu.stat")
        io = _io_totals(read_file(path + "io.stat"))
        return Usage(
            memory_bytes=max(
                0, read_int(path + "memory.current") - stat_value(read_file(path + "memory.stat"), "inactive_file")
            ),
            cpu_s=stat_value(cpu, "usage_usec") / 1e6,
            cpu_throttled_s=stat_value(cpu, "throttled_usec") / 1e6,
            pids=read_int(path + "pids.current"),
            io_read_bytes=io["rbytes"],
            io_write_bytes=io["wbytes"],
            io_read_ops=io["rios"],
            io_write_ops=io["wios"],
        )


def available_controllers(root: Path) -> frozenset[str]:
    """Return the controllers that are available in a v2 mount."""
    return frozenset(read_file(f"{root}/cgroup.controllers").split())


def _io_totals(text: str) -> dict[str, int]:
    """Sum the `name=number` fields of io.stat over all devices."""
    totals = {"rbytes": 0, "wbytes": 0, "rios": 0, "wios": 0}
    for entry in text.split():
        name, equals, value = entry.partition("=")
        if equals and name in totals:
            totals[name] += int(value)
    return totals


def _anon_bytes(directory: str) -> int:
    """Return what the kernel cannot take from a cgroup without swap. That includes its pipes and sockets."""
    stat = read_file(directory + "memory.stat")
    kernel_bytes = max(0, stat_value(stat, "kernel") - stat_value(stat, "slab_reclaimable"))
    return stat_value(stat, "anon") + stat_value(stat, "shmem") + stat_value(stat, "sock") + kernel_bytes
