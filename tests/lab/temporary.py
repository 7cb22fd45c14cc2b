"""Directories for the labs and sandboxes of tests. Each name contains the PID of the process that owns it."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import tempfile
from pathlib import Path

from vagrant.lab.cluster import Lab
from vagrant.lab.sandbox import Sandbox, sh

PARENT_DIR, PREFIX = Path("/var/tmp"), "hostd-e2e-lab-"
LOCK_FILE = Path("/run/hostd-e2e-cleanup.lock")


def temporary_lab_dir() -> tempfile.TemporaryDirectory[str]:
    """Create a directory whose subdirectory `lab` can hold a lab."""
    return tempfile.TemporaryDirectory(dir=PARENT_DIR, prefix=f"{PREFIX}{os.getpid()}-")


def remove_abandoned_labs() -> None:
    """Remove the machines, namespaces, rules and disks of labs and sandboxes whose owner has exited. Needs root."""
    with LOCK_FILE.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for directory in filter(_is_abandoned, PARENT_DIR.glob("hostd-e2e-*")):
            lab = Lab(directory / "lab")
            # After a reboot only the files remain, and the lab's number may belong to another lab.
            if lab.directory.exists() and Path("/run/netns", lab.switch).exists():
                lab.close()
            _close_sandbox(directory)
            shutil.rmtree(directory)


def _close_sandbox(directory: Path) -> None:
    name = directory.name.rpartition("-")[0]
    if Path("/run/netns", name).exists():
        if uplink := re.search(r"default via 198\.18\.(\d+)\.1 ", sh("ip", "-n", name, "route")):
            Sandbox(name, int(uplink[1]), directory).stop()
        sh("ip", "netns", "del", name)
    if (directory / "state").is_mount():
        sh("umount", "--lazy", str(directory / "state"))


def _is_abandoned(directory: Path) -> bool:
    owner = re.match(r"hostd-e2e-(?:lab-)?(?P<pid>\d+)[a-z]*-", directory.name)
    # Any user can create a directory in /var/tmp.
    return owner is not None and not Path("/proc", owner["pid"]).exists() and directory.lstat().st_uid == 0
