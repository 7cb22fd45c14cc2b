"""Resource limits on cgroup v2, with one directory per job and the controllers enabled in its ancestors.

I/O limits also apply to buffered writes if the file system supports it (ext4, xfs, btrfs). The I/O weight needs the BFQ
scheduler, or io.cost enabled for the disk.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hostd.runtime.cgroup.tree import (
    CPU_PERIOD_US,
    IO_WEIGHT_DEFAULT,
    JOBS_WEIGHT,
    CgroupStep,
    Incidents,
    Memory,
    field,
    io_limits,
    number,
    quota_us,
    read,
    write,
)
from hostd.types import Resources, Usage

_WANTED = ("memory", "cpu", "pids", "io")


class CgroupV2(CgroupStep):
    """Implements `CgroupStep` on v2. `root` is the mount point, and `device` is `MAJOR:MINOR` of the jobs' disk."""

    version = 2

    def __init__(self, root: Path, parent: str, device: str = "") -> None:
        super().__init__((root,), parent)
        self._root = root
        self._v2 = f"{self._tops[0]}/"
        self._device = device
        has = controllers(root)
        self._enabled = tuple(name for name in _WANTED if name in has)
        missing = [name for name in _WANTED if name not in has]
        if "io" in has and not device:
            missing.append("io device (no disk found under the state directory)")
        self.missing = tuple(missing)

    def _ensure_tops(self) -> None:
        super()._ensure_tops()
        for directory in (self._root, self._tops[0]):
            delegated = (directory / "cgroup.subtree_control").read_text().split()
            for name in self._enabled:
                if name not in delegated:
                    write(directory / "cgroup.subtree_control", f"+{name}")
        if "cpu" in self._enabled:
            write(self._tops[0] / "cpu.weight", str(100 * JOBS_WEIGHT))

    def _weight_file(self, job_id: str) -> Path:
        return Path(self._path(job_id) + "cpu.weight")

    def weight(self, cpu_millis: int) -> str:
        return str(min(10_000, max(1, cpu_millis // 10)))

    def _limit(self, job_id: str, resources: Resources) -> None:
        for file, value in self._limits(job_id, resources):
            write(file, value)
        if self._device:
            self.limit_disk(job_id, resources, self._device)

    def _limits(self, job_id: str, resources: Resources) -> Iterator[tuple[Path, str]]:
        directory = self._tops[0] / job_id
        if "memory" in self._enabled:
            yield directory / "memory.max", str(resources.memory_bytes)
            if (directory / "memory.swap.max").exists():
                yield directory / "memory.swap.max", str(resources.swap_bytes)
        if "cpu" in self._enabled:
            yield directory / "cpu.weight", self.weight(resources.cpu_millis)
            if resources.cpu_quota_millis:
                yield directory / "cpu.max", f"{quota_us(resources)} {CPU_PERIOD_US}"
        if "pids" in self._enabled:
            yield directory / "pids.max", str(resources.pids_max)
        if "io" in self._enabled and resources.io_weight != IO_WEIGHT_DEFAULT:
            for name in ("io.weight", "io.bfq.weight"):
                if (directory / name).exists():
                    yield directory / name, str(resources.io_weight)

    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        """Write io.max."""
        limits = io_limits(resources)
        if limits and "io" in self._enabled:
            words = " ".join(f"{name}={value}" for name, value in limits.items())
            write(Path(self._path(job_id) + "io.max"), f"{device} {words}")

    def _view(self, job_id: str) -> dict[str, str]:
        return {"": str(self._tops[0] / job_id)}

    def unenforced(self, resources: Resources) -> tuple[str, ...]:
        """Describe the limits in `resources` that this machine cannot enforce."""
        found = []
        if resources.io_weight != IO_WEIGHT_DEFAULT and not self._has_weight():
            found.append("io_weight (neither BFQ nor io.cost is enabled for the disk)")
        if io_limits(resources) and not ("io" in self._enabled and self._device):
            found.append("io limits")
        return tuple(found)

    def _has_weight(self) -> bool:
        if "io" not in self._enabled:
            return False
        if "[bfq]" in read(f"/sys/dev/block/{self._device}/queue/scheduler"):
            return True
        lines = read(f"{self._root}/io.cost.qos").splitlines()
        return any(line.startswith(f"{self._device} enable=1") for line in lines)

    def _kill_once(self, job_id: str) -> None:
        with suppress(FileNotFoundError):  # the cgroup was already removed
            (self._tops[0] / job_id / "cgroup.kill").write_text("1")

    def _path(self, job_id: str) -> str:
        return f"{self._v2}{job_id}/"

    def incidents(self, job_id: str) -> Incidents:
        """Read memory.events and pids.events."""
        memory = read(self._path(job_id) + "memory.events")
        kills = field(memory, "oom_kill")
        return Incidents(
            oom_kills=kills,
            is_host_oom=kills > 0 and field(memory, "oom") == 0,
            forks_refused=field(read(self._path(job_id) + "pids.events"), "max"),
        )

    def shared_memory_limits(self) -> Iterator[Memory]:
        """Read memory.max of the jobs' parent, and of the root, which has one inside a container."""
        for directory in (self._tops[0], self._root):
            limit = read(f"{directory}/memory.max").strip()
            if limit.isdecimal():
                stat = read(f"{directory}/memory.stat")
                used = number(f"{directory}/memory.current") - field(stat, "inactive_file") - field(stat, "active_file")
                yield Memory(int(limit), max(0, int(limit) - used))

    def usage(self, job_id: str, *, has_quota: bool = True) -> Usage:
        """Read the job's current resource usage."""
        path = self._path(job_id)
        cpu = read(path + "cpu.stat")
        io = _io(read(path + "io.stat"))
        return Usage(
            memory_bytes=max(0, number(path + "memory.current") - field(read(path + "memory.stat"), "inactive_file")),
            cpu_s=field(cpu, "usage_usec") / 1e6,
            cpu_throttled_s=field(cpu, "throttled_usec") / 1e6,
            pids=number(path + "pids.current"),
            io_read_bytes=io["rbytes"],
            io_write_bytes=io["wbytes"],
            io_read_ops=io["rios"],
            io_write_ops=io["wios"],
        )


def controllers(root: Path) -> frozenset[str]:
    """Return the controllers that are available in a v2 mount."""
    return frozenset(read(f"{root}/cgroup.controllers").split())


def _io(text: str) -> dict[str, int]:
    """Sum the `name=number` fields of io.stat over all devices."""
    totals = {"rbytes": 0, "wbytes": 0, "rios": 0, "wios": 0}
    for word in text.split():
        name, equals, value = word.partition("=")
        if equals and name in totals:
            totals[name] += int(value)
    return totals
