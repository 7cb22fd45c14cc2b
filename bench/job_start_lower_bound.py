"""Compare the spawner with a lower bound: a small C program that issues the same system calls (`lower_bound.c`).

The program is compiled for each run and gets the same mount plan, seccomp filter, capabilities and limits. Its single
process does the work of hostd, the spawner and the spawner's child.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from bench.job_start_spawner import RUNS_PER_ROUND, SpawnerArm, create_minimal_root
from bench.measure import Row, interleave, row
from bench.support.cgroups import JobCgroups
from hostd.admission import DEFAULT_CAPABILITIES
from hostd.runtime.security.seccomp import SeccompCache
from netns import syscalls
from rootfs.mounts import plan, probe_kernel_paths

LOWER_BOUND_SOURCE_PATH = Path(__file__).with_name("lower_bound.c")


def plan_text(steps: Sequence[Sequence[Any]]) -> str:
    """Serialize a mount plan in the format that lower_bound.c reads."""
    return "".join("\t".join("-" if field is None else str(field) for field in step) + "\n" for step in steps)


class LowerBoundArm:
    """Compile and run lower_bound.c."""

    def __init__(self, directory: Path, root: Path) -> None:
        self._directory = directory
        self._program = directory / "lower_bound"
        subprocess.run(["gcc", "-O2", "-o", str(self._program), str(LOWER_BOUND_SOURCE_PATH)], check=True)
        steps = plan(
            lower=[root, directory / "host"],
            upper=Path("/@JOB@/upper"),
            work=Path("/@JOB@/work"),
            kernel=probe_kernel_paths(),
        )
        (directory / "plan").write_text(plan_text(steps).replace("/@JOB@", "@JOB@"))
        (directory / "lower-bound-jobs").mkdir()
        self._seccomp_path = SeccompCache(directory / "seccomp-lower-bound").path_for(DEFAULT_CAPABILITIES)
        self._cgroups = JobCgroups(f"hostd-bench-lower-bound-{os.getpid()}")
        (directory / "groups").write_text(self._cgroups.lower_bound_config())

    def measure_round_ms(self) -> float:
        command = [
            str(self._program),
            str(RUNS_PER_ROUND),
            str(self._directory / "lower-bound-jobs"),
            str(self._directory / "groups"),
            str(self._seccomp_path),
            str(self._directory / "plan"),
            "/dev/.hostd-init",
            "/bin/true",
            str(syscalls.capability_mask(DEFAULT_CAPABILITIES)),
        ]
        return float(subprocess.run(command, check=True, capture_output=True, text=True).stdout)

    def close(self) -> None:
        self._cgroups.close()


def measure(rounds: int) -> list[Row]:
    """Return the row `job_start_lower_bound`."""
    with tempfile.TemporaryDirectory(prefix="hostd-bench-") as name:
        directory = Path(name)
        root = create_minimal_root(directory)
        with closing(SpawnerArm(directory, root)) as spawner, closing(LowerBoundArm(directory, root)) as lower_bound:
            samples = interleave(
                {"hostd": spawner.measure_round_ms, "lower_bound": lower_bound.measure_round_ms}, rounds
            )
    return [
        row(
            "job_start_lower_bound",
            samples["hostd"],
            samples["lower_bound"],
            "equivalent C program",
            "ms",
            rounds * RUNS_PER_ROUND,
        )
    ]
