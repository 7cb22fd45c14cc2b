"""Get the exit status of a process, including one that was adopted and is not a child of the caller.

A child's status comes from waitid(2). For any other process, Linux 6.15 and later report it through a pidfd. Older
kernels show it in /proc only until the zombie is reaped, after which the status is unknown.

This module runs in the spawner, so it imports only the standard library and `netns.syscalls`.
"""

from __future__ import annotations

import os
import select

from netns import syscalls

# Indexes into the fields after the command name, which proc_pid_stat(5) numbers from 3.
_STATE_INDEX, _EXIT_CODE_INDEX = 0, 49
_CAP_SYS_PTRACE = 19


def has_exited(pidfd: int, timeout_s: float = 0.0) -> bool:
    """Return whether the process has exited, reaped or not, waiting up to `timeout_s` for it."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))


def poll_status(pid: int, pidfd: int) -> tuple[bool, int | None]:
    """Return whether the process has exited and its status, reaping it if it is a child.

    The status is the exit code, 128+N for signal N, or None if unknown.
    """
    try:
        result = os.waitid(os.P_PIDFD, pidfd, os.WEXITED | os.WNOHANG)
    except ChildProcessError:
        return (True, _non_child_status(pid, pidfd)) if has_exited(pidfd) else (False, None)
    if result is None:
        return False, None
    return True, result.si_status if result.si_code == os.CLD_EXITED else 128 + result.si_status


def _non_child_status(pid: int, pidfd: int) -> int | None:
    wait_status = syscalls.pidfd_exit_status(pidfd)
    if wait_status is None:
        wait_status = _zombie_wait_status(pid, pidfd)
    if wait_status is None:
        wait_status = syscalls.pidfd_exit_status(pidfd)  # It may have been reaped since the first attempt.
    if wait_status is None:
        return None
    return 128 + (wait_status & 0x7F) if wait_status & 0x7F else wait_status >> 8


def _zombie_wait_status(pid: int, pidfd: int) -> int | None:
    """Read the wait status of a process that its parent has not reaped yet."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        with open(f"/proc/self/fdinfo/{pidfd}", "rb") as file:
            # After reaping, the field is -1 and the PID may be reused.
            is_same_process = b"Pid:\t%d\n" % pid in file.read()
    except OSError:
        return None
    is_valid = is_same_process and fields[_STATE_INDEX] == b"Z" and _can_read_exit_codes()
    return int(fields[_EXIT_CODE_INDEX]) if is_valid else None


def _can_read_exit_codes() -> bool:
    """Return whether /proc shows exit codes of other processes. Without CAP_SYS_PTRACE it shows 0."""
    with open("/proc/self/status", "rb") as file:
        cap_line = next(line for line in file if line.startswith(b"CapEff:"))
    return bool(int(cap_line.split()[1], 16) >> _CAP_SYS_PTRACE & 1)
