"""Detect the host's cgroup version and the disk that I/O limits apply to.

v1 and v2 each implement `CgroupStep`. Controllers that the host lacks are listed in its `missing_controllers`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from errno import ENODEV
from pathlib import Path

from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.cgroup.v1 import CgroupV1
from hostd.runtime.cgroup.v2 import CgroupV2, available_controllers
from netns.errors import KernelError


@dataclass(frozen=True, kw_only=True)
class CgroupMounts:
    """The cgroup mount points: v1 hierarchies by controller (several may share one), and the v2 root."""

    v1: Mapping[str, Path]
    v2: Path | None


def find_mounts(mountinfo: Path = Path("/proc/self/mountinfo")) -> CgroupMounts:
    """Read the cgroup mount points. If a controller is mounted more than once, the first mount is used."""
    v1: dict[str, Path] = {}
    v2: Path | None = None
    for line in mountinfo.read_text().splitlines():
        before, _, after = line.partition(" - ")
        kind, _, options = after.split(" ", 2)
        mount_point = Path(before.split()[4])
        if kind == "cgroup2" and v2 is None:
            v2 = mount_point
        elif kind == "cgroup":
            for option in options.split(","):
                v1.setdefault(option, mount_point)
    return CgroupMounts(v1=v1, v2=v2)


def open_cgroups(parent: str, mounts: CgroupMounts | None = None, device: str = "") -> CgroupStep:
    """Use cgroup v2 if it has the memory and pids controllers, otherwise v1, otherwise v2 without those limits.

    `parent` names the cgroup that contains the jobs. `device` is the result of `find_disk` for the state directory.

    Raises:
        KernelError: No cgroup hierarchy is mounted.
    """
    cgroup_mounts = mounts or find_mounts()
    if cgroup_mounts.v2 is not None and {"memory", "pids"} <= available_controllers(cgroup_mounts.v2):
        return CgroupV2(cgroup_mounts.v2, parent, device)
    if {"memory", "pids", "cpu"} & set(cgroup_mounts.v1):
        return CgroupV1(dict(cgroup_mounts.v1), cgroup_mounts.v2, parent, device)
    if cgroup_mounts.v2 is not None:
        return CgroupV2(cgroup_mounts.v2, parent, device)
    raise KernelError(ENODEV, "mount", "no cgroup hierarchy is mounted")


def find_disk(path: Path, sysfs_dir: Path = Path("/sys/dev/block")) -> str:
    """Return `MAJOR:MINOR` of the whole disk that stores `path`, or "" if there is no single disk.

    The kernel accepts I/O limits for disks and device-mapper volumes, but not for partitions. btrfs reports an
    anonymous device number, in which case the mount's source device is used.
    """
    number = path.stat().st_dev
    device = f"{os.major(number)}:{os.minor(number)}"
    if not (sysfs_dir / device).exists():
        device = _source_device(device)
    if not device or not (sysfs_dir / device).exists():
        return ""
    entry = (sysfs_dir / device).resolve()
    if (entry / "partition").exists():
        entry = entry.parent
    return (entry / "dev").read_text().strip()


def _source_device(number: str, mountinfo: Path = Path("/proc/self/mountinfo")) -> str:
    """Return the number of the block device behind a mount with an anonymous device number, or ""."""
    for line in mountinfo.read_text().splitlines():
        before, _, after = line.partition(" - ")
        source = Path(after.split(" ", 2)[1])
        if before.split()[2] == number and source.is_block_device():
            device = source.stat().st_rdev
            return f"{os.major(device)}:{os.minor(device)}"
    return ""
