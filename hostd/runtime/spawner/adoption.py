"""Find the processes of a dead spawner: jobs by their cgroup, plain processes by their command line.

A job is identified by the process in its cgroup that is PID 1 of a nested PID namespace.

A pre-exec child is one that has not reached execve. It still has the spawner's command line or the zygote's executable.
These children are killed before a new spawner starts, so any process that remains in a job's cgroup belongs to the job.
A process that cannot be identified with certainty is not reported.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hostd.runtime.spawner import exit_status, zygote
from netns.syscalls import closing

KILL_TIMEOUT_S = 2.0
_PROC_DIR = Path("/proc")
_STREAM_FDS = {"stdin": (0, os.O_WRONLY), "stdout": (1, os.O_RDONLY), "stderr": (2, os.O_RDONLY)}


class PidHandle(NamedTuple):
    """A PID with a pidfd that guards against PID reuse. The caller must close the pidfd."""

    pid: int
    pidfd: int

    @property
    def has_exited(self) -> bool:
        return exit_status.has_exited(self.pidfd)


def open_handle(pid: int) -> PidHandle | None:
    """Open a handle to a process, or return None if the PID does not exist."""
    try:
        return PidHandle(pid, os.pidfd_open(pid))
    except OSError:
        return None


def find_job(pids: Iterable[int]) -> PidHandle | None:
    """Return the init process of a job's PID namespace, given the PIDs in the job's cgroup."""
    for pid in sorted(pids, key=lambda pid: len(_namespace_pids(pid))):  # the outermost namespace first
        if handle := _open_handle_if(pid, lambda pid: _namespace_pids(pid)[1:][-1:] == [1]):
            return handle
    return None


def has_command(pid: int, args: Sequence[str]) -> bool:
    """Return whether a process has exactly this command line."""
    return _command_line(pid) == b"".join(os.fsencode(arg) + b"\0" for arg in args)


def find_command(args: Sequence[str], *, any_executable: bool = False) -> PidHandle | None:
    """Return a process whose command line starts with `args`.

    Any process can forge its command line, so only processes of the current user that are outside all jobs match. With
    `any_executable`, the first argument is not compared.
    """
    prefix = b"".join(os.fsencode(arg) + b"\0" for arg in args[any_executable:])

    def matches(pid: int) -> bool:
        line = _command_line(pid).partition(b"\0")[2] if any_executable else _command_line(pid)
        return line.startswith(prefix) and _runs_as_current_user(pid) and len(_namespace_pids(pid)) == 1

    for pid in _all_pids():
        if handle := _open_handle_if(pid, matches):
            return handle
    return None


def open_streams(pid: int, names: Iterable[str]) -> dict[str, int]:
    """Open the other ends of a process's standard streams, by name. Streams that are not pipes are omitted.

    The process can replace a stream at any time, so the check and the open use the same O_PATH descriptor.
    """
    streams = {}
    for name in names:
        number, flags = _STREAM_FDS[name]
        with contextlib.suppress(OSError), closing(os.open(f"/proc/{pid}/fd/{number}", os.O_PATH | os.O_CLOEXEC)) as fd:
            path = Path(f"/proc/self/fd/{fd}")  # O_PATH pins the file without opening it.
            if str(path.readlink()).startswith("pipe:"):
                streams[name] = os.open(path, flags | os.O_NONBLOCK | os.O_CLOEXEC)
    return streams


def kill_pre_exec_processes(run_dir: Path) -> None:
    """Kill this node's spawner and its children that have not reached execve, and wait for them to exit."""
    suffix = b"\0--run-dir\0%b\0" % os.fsencode(run_dir)
    executable = f"/memfd:{zygote.memfd_name(str(run_dir))} (deleted)"

    def is_pre_exec(pid: int) -> bool:
        line = _command_line(pid)
        return (b"/spawner/daemon.py\0" in line and line.endswith(suffix)) or _executable(pid) == executable

    candidates = [_open_handle_if(pid, is_pre_exec) for pid in _all_pids()]
    handles = [handle for handle in candidates if handle is not None]
    for handle in handles:  # Signal all of them first, so that they exit in parallel.
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(handle.pidfd, signal.SIGKILL)
    for handle in handles:
        kill(handle)


def kill(handle: PidHandle) -> None:
    """Kill a process, wait up to `KILL_TIMEOUT_S` for it to exit, and close its pidfd."""
    with contextlib.suppress(ProcessLookupError):
        signal.pidfd_send_signal(handle.pidfd, signal.SIGKILL)
    exit_status.has_exited(handle.pidfd, KILL_TIMEOUT_S)
    os.close(handle.pidfd)


def _open_handle_if(pid: int, matches: Callable[[int], bool]) -> PidHandle | None:
    """Open a handle to a process if it matches. The check is repeated after opening because PIDs are reused."""
    if not matches(pid):  # Avoid opening a pidfd for every process.
        return None
    handle = open_handle(pid)
    if handle is None:
        return None
    if matches(pid) and not handle.has_exited:
        return handle
    os.close(handle.pidfd)
    return None


def _all_pids() -> Iterator[int]:
    yield from (int(entry.name) for entry in _PROC_DIR.iterdir() if entry.name.isdigit())


def _command_line(pid: int) -> bytes:
    try:
        return (_PROC_DIR / str(pid) / "cmdline").read_bytes()
    except OSError:
        return b""


def _executable(pid: int) -> str:
    try:
        return str((_PROC_DIR / str(pid) / "exe").readlink())
    except OSError:
        return ""


def _runs_as_current_user(pid: int) -> bool:
    return _status_field(pid, "Uid")[:1] == [os.getuid()]


def _namespace_pids(pid: int) -> list[int]:
    """Return the process's PID in each PID namespace, from the current one to its innermost."""
    return _status_field(pid, "NSpid")


def _status_field(pid: int, name: str) -> list[int]:
    """Return the integers in one field of /proc/PID/status, or an empty list if the process does not exist."""
    try:
        for line in (_PROC_DIR / str(pid) / "status").read_text().splitlines():
            if line.startswith(f"{name}:"):
                return [int(word) for word in line.split()[1:]]
    except OSError:
        pass
    return []
