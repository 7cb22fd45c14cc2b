"""Directories for the labs of tests. Each name contains the PID of the process that owns the lab."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from pathlib import Path

from vagrant.lab.cluster import Lab

PARENT_DIR, PREFIX = Path("/var/tmp"), "hostd-e2e-lab-"
LOCK_FILE = Path("/run/hostd-e2e-cleanup.lock")


def temporary_lab_dir() -> tempfile.TemporaryDirectory[str]:
    """Create a directory whose subdirectory `lab` can hold a lab."""
    return tempfile.TemporaryDirectory(dir=PARENT_DIR, prefix=f"{PREFIX}{os.getpid()}-")


def remove_abandoned_labs() -> None:
    """Remove the machines, namespaces, rules and disks of the labs whose owner has exited. Needs root."""
    with LOCK_FILE.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for directory in filter(_is_abandoned, PARENT_DIR.glob(f"{PREFIX}*")):
            lab = Lab(directory / "lab")
            # After a reboot only the files remain, and the lab's number may belong to another lab.
            if lab.directory.exists() and Path("/run/netns", lab.switch).exists():
                lab.close()
            shutil.rmtree(directory)


def _is_abandoned(directory: Path) -> bool:
    owner_pid = directory.name.removeprefix(PREFIX).partition("-")[0]
    # Any user can create a directory in /var/tmp.
    return not Path("/proc", owner_pid).exists() and directory.lstat().st_uid == 0
