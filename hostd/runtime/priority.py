"""Give the store and hostd's event loop, which renews the node's lease, priority over bulk work.

A nice value ranks a thread within its cgroup. Unless a thread has an I/O priority, the kernel derives one from it.
hostd's systemd unit sets the weight of the cgroup itself.

Source: sched(7), ioprio_set(2).
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

CONTROL_NICE = -5
"""Three times the default weight. More would amplify a job that floods its log or the DNS server."""


def raise_own_priority() -> None:
    """Raise the priority of the calling thread. New threads and processes, and thus jobs, do not inherit it."""
    with contextlib.suppress(PermissionError):  # A container may lack CAP_SYS_NICE.
        os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, 0, CONTROL_NICE)


def raise_priority(pid: int) -> None:
    """Raise the priority of all current and future threads of a process, if it still runs."""
    with contextlib.suppress(PermissionError, FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.setpriority(os.PRIO_PROCESS, int(thread.name), CONTROL_NICE)
