"""The labs and sandboxes of tests. The name of each directory contains the PID of the process that owns it."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import Sandbox, entered_namespace, host_state, sh

PARENT_DIR, PREFIX = Path("/var/tmp"), "hostd-e2e-lab-"
LOCK_FILE = Path("/run/hostd-e2e-cleanup.lock")


def temporary_lab_dir() -> tempfile.TemporaryDirectory[str]:
    """Create a directory whose subdirectory `lab` can hold a lab."""
    return tempfile.TemporaryDirectory(dir=PARENT_DIR, prefix=f"{PREFIX}{os.getpid()}-")


def task_bugs_on(machine: Machine) -> str:
    """Return the unexpected exceptions that the supervisors of a running machine's daemons and jobs have logged.

    A plain `OSError` is left out, because tests cause it by filling disks.
    """
    if not machine.pid:
        return ""
    pattern = r"ERROR discovery\.kit\.health task .*: unexpected (?!OSError)"
    script = 'grep -saP -m 2 -A 40 "$1" /var/log/hostd.log *.log logs/*/*.data'
    return machine.try_run("sh", "-c", script, "sh", pattern, cwd="/var/lib/hostd").out


@contextmanager
def private_lab() -> Iterator[Lab]:
    """Open a lab, and move this thread into its gateway's namespace. On exit, check for leaks and logged bugs."""
    with temporary_lab_dir() as directory:
        lab = Lab(Path(directory) / "lab")
        lab.open_private()
        try:
            with entered_namespace(lab.gateway_netns):
                yield lab
            bugs = "\n".join(filter(None, map(task_bugs_on, lab.machines())))
        finally:
            lab_markers = [directory, *(machine.link for machine in lab.machines())]
            cut_power(lab.machines())
            # Check before closing the lab, because another lab can then reuse its number.
            leftovers = "\n".join([*host_state(lab_markers).values(), sh("ip", "link")])
            switch = lab.switch
            lab.close()
        assert not [line for line in leftovers.splitlines() if any(marker in line for marker in lab_markers)]
        assert directory not in Path("/proc/mounts").read_text()
        assert switch not in sh("ip", "netns")
        assert not bugs, f"supervised tasks raised unexpected exceptions:\n{bugs}"


def remove_abandoned_labs() -> None:
    """Remove the machines, namespaces, rules and disks of labs and sandboxes whose owner has exited. Needs root."""
    with LOCK_FILE.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for directory in filter(_is_abandoned, PARENT_DIR.glob("hostd-e2e-*")):
            lab = Lab(directory / "lab")
            # After a reboot only the files remain, and the lab's number may belong to another lab.
            if lab.directory.exists() and Path("/run/netns", lab.switch).exists():
                cut_power(lab.machines())
                _kill_gateway_processes(lab)
                lab.close()
            _close_sandbox(directory)
            shutil.rmtree(directory)


def _kill_gateway_processes(lab: Lab) -> None:
    """Kill the servers and commands that a test started in its private lab's namespace."""
    if Path("/run/netns", lab.gateway_netns).exists():
        for pid in sh("ip", "netns", "pids", lab.gateway_netns).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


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
