"""Shared helpers for the tests in tests/hostd/runtime/cgroup."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from msgspec.structs import replace

from hostd.runtime.cgroup.tree import CgroupState
from hostd.runtime.cgroup.v1 import CgroupV1
from hostd.types.jobs import JobSpec
from hostd.types.limits import Resources
from hostd.types.network import Port

PARENT_CGROUP = f"hostd-test-{os.getpid()}"
ON_DISK_DIR = Path("/var/tmp")
WORKER = JobSpec(id="worker", layers=(), args=("true",))
SERVER = replace(WORKER, id="server", ports=(Port(),))
BUILD = replace(WORKER, id="build", resources=Resources(is_batch=True))


def start_in_cgroup(state: CgroupState, script: str) -> subprocess.Popen[bytes]:
    """Start a shell that joins the cgroups itself, like a job's first process."""
    join_commands = "".join(f"echo 0 > {file}; " for file in state.procs)
    return subprocess.Popen(
        ["sh", "-c", f"{join_commands} echo; {script}"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )


def write_cgroup_files(root: Path, files: dict[str, object]) -> None:
    for name, value in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(str(value))


def fake_v1(root: Path, controllers: str = "memory cpu pids blkio cpuacct", device: str = "999:0") -> CgroupV1:
    for name in controllers.split():
        (root / name).mkdir(exist_ok=True)
    return CgroupV1({name: root / name for name in controllers.split()}, None, "p", device)
