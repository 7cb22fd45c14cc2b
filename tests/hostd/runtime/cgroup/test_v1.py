"""Tests that are specific to cgroup v1, on a fake hierarchy."""

from __future__ import annotations

from pathlib import Path

from hostd.runtime.cgroup.v1 import CgroupV1


def test_jobs_share_a_cpuset_only_if_the_root_cpuset_has_cpus(tmp_path: Path) -> None:
    for name in ("memory", "cpuset"):
        (tmp_path / name).mkdir()
    (tmp_path / "cpuset/cpuset.mems").write_text("0\n")
    for cpus, has_cpuset in (("\n", False), ("0-1\n", True)):
        (tmp_path / "cpuset/cpuset.cpus").write_text(cpus)
        step = CgroupV1({name: tmp_path / name for name in ("memory", "cpuset")}, None, "hostd")
        assert (str(tmp_path / "cpuset/hostd/cgroup.procs") in step.procs("web")) is has_cpuset
