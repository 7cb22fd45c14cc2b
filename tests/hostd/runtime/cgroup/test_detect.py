"""Tests for the detection of the cgroup version and the disk."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hostd.runtime.cgroup.detect import CgroupMounts, find_disk, find_mounts, open_cgroups
from hostd.runtime.cgroup.v1 import CgroupV1
from netns.errors import KernelError


def test_find_disk_returns_the_disk_of_a_partition(tmp_path: Path) -> None:
    device = tmp_path.stat().st_dev
    disk = tmp_path / "devices/disk"
    partition_dir = disk / "disk1"
    partition_dir.mkdir(parents=True)
    (disk / "dev").write_text("254:16\n")
    (partition_dir / "dev").write_text("254:17\n")
    (partition_dir / "partition").write_text("1\n")
    sysfs_dir = tmp_path / "block"
    sysfs_dir.mkdir()
    assert find_disk(tmp_path, sysfs_dir) == ""
    (sysfs_dir / f"{os.major(device)}:{os.minor(device)}").symlink_to(partition_dir)
    assert find_disk(tmp_path, sysfs_dir) == "254:16"


def test_hybrid_hosts_get_v1_and_combined_controllers_share_a_directory(tmp_path: Path) -> None:
    mountinfo = tmp_path / "mountinfo"
    combined_dir = tmp_path / "cpu,cpuacct"
    mountinfo.write_text(
        f"30 25 0:26 / {combined_dir} rw,nosuid - cgroup cgroup rw,cpu,cpuacct\n"
        f"31 25 0:27 / {tmp_path}/memory rw - cgroup cgroup rw,memory\n"
        f"32 25 0:28 / {tmp_path}/unified rw shared:9 - cgroup2 cgroup2 rw,nsdelegate\n"
    )
    mounts = find_mounts(mountinfo)
    assert mounts.v2 == tmp_path / "unified"
    step = open_cgroups("hostd", mounts)
    assert isinstance(step, CgroupV1)
    assert step.missing_controllers[:2] == ("pids", "blkio")
    assert len(step.missing_controllers) == 3  # the third is the swap limit


def test_missing_cgroup_mounts_are_an_error() -> None:
    with pytest.raises(KernelError, match="no cgroup hierarchy"):
        open_cgroups("hostd", CgroupMounts(v1={}, v2=None))


@pytest.mark.parametrize(
    ("v2", "v1", "version"), [("memory pids", "cpu", 2), ("memory", "pids", 1), ("pids", "cpu", 1), ("", "freezer", 2)]
)
def test_version_with_the_memory_and_pids_controllers_is_preferred(
    tmp_path: Path, v2: str, v1: str, version: int
) -> None:
    (tmp_path / "cgroup.controllers").write_text(v2)
    assert open_cgroups("hostd", CgroupMounts(v1={v1: tmp_path}, v2=tmp_path)).version == version


def test_first_mount_of_a_hierarchy_is_used(tmp_path: Path) -> None:
    lines = [f"1 1 0:1 / /{kind}/{n} rw - {kind} none cpu" for n in (1, 2) for kind in ("tmpfs", "cgroup", "cgroup2")]
    (tmp_path / "mountinfo").write_text("\n".join(lines))
    assert find_mounts(tmp_path / "mountinfo") == CgroupMounts(v1={"cpu": Path("/cgroup/1")}, v2=Path("/cgroup2/1"))
