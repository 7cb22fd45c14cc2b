"""Per-job memory, CPU and pids limits on cgroup v1 or v2, for benchmarks that run jobs without hostd."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from hostd.runtime.cgroup.detect import find_mounts

_V1_LIMITS = (
    ("memory", "memory.limit_in_bytes", "268435456"),
    ("cpu", "cpu.shares", "512"),
    ("pids", "pids.max", "100"),
)
_V2_LIMITS = (("memory.max", "268435456"), ("cpu.weight", "50"), ("pids.max", "100"))


class JobCgroups:
    """One cgroup per job in each hierarchy, under a parent cgroup that belongs to the benchmark."""

    def __init__(self, parent: str) -> None:
        mounts = find_mounts()
        self.hierarchies: list[tuple[Path, tuple[tuple[str, str], ...]]] = []
        if all(name in mounts.v1 for name, _, _ in _V1_LIMITS):
            self.hierarchies = [(mounts.v1[name] / parent, ((file, value),)) for name, file, value in _V1_LIMITS]
        else:
            assert mounts.v2 is not None, "neither cgroup v2 nor the v1 memory, cpu and pids controllers are mounted"
            self.hierarchies = [(mounts.v2 / parent, _V2_LIMITS)]
        for parent_dir, _ in self.hierarchies:
            parent_dir.mkdir()
            if len(self.hierarchies) == 1:
                for directory in (parent_dir.parent, parent_dir):
                    (directory / "cgroup.subtree_control").write_text("+memory +cpu +pids")

    def add(self, job_id: str) -> tuple[str, ...]:
        """Create a job's cgroups and return the paths of their `cgroup.procs` files."""
        for parent_dir, limits in self.hierarchies:
            os.mkdir(f"{parent_dir}/{job_id}")
            for file, value in limits:
                with open(f"{parent_dir}/{job_id}/{file}", "wb", buffering=0) as limit:
                    limit.write(value.encode())
        return tuple(f"{parent_dir}/{job_id}/cgroup.procs" for parent_dir, _ in self.hierarchies)

    def remove(self, job_id: str) -> None:
        for parent_dir, _ in self.hierarchies:
            os.rmdir(f"{parent_dir}/{job_id}")

    def lower_bound_config(self) -> str:
        """Return the CGROUPS input of lower_bound.c: one line per hierarchy, with its directory and its limits."""
        return "".join(
            "\t".join([str(parent_dir), *(word for limit in limits for word in limit)]) + "\n"
            for parent_dir, limits in self.hierarchies
        )

    def close(self) -> None:
        """Remove all cgroups, including those of interrupted jobs. Their processes must already be dead."""
        deadline_s = time.monotonic() + 5
        for parent_dir, _ in self.hierarchies:
            while parent_dir.exists() and time.monotonic() < deadline_s:
                for path in (*(child for child in parent_dir.iterdir() if child.is_dir()), parent_dir):
                    with suppress(OSError):  # the kernel has not released the last process yet
                        path.rmdir()
