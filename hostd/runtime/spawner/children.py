"""The spawner's process records, and helpers that create pipes and namespaces.

This module runs in the spawner, so it must not import third-party packages.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

from hostd.runtime.spawner.connection import SpawnerConnection
from netns import syscalls
from netns.errors import KernelError

PIPE_BYTES = 256 * 1024  # hostd's read size, and the output that a job can buffer while hostd is down.
USERNS_ID_COUNT = 65536

Requester = tuple[SpawnerConnection, Any]
"""The destination of a reply: the connection and the request number."""


class TrackedProcess:
    """A process that the spawner tracks from clone3 until `ack`. `streams` are the spawner's pipe ends, by name."""

    def __init__(self, process_id: str, pid: int, pidfd: int, channel: socket.socket | None, netns: str) -> None:
        self.id = process_id
        self.pid = pid
        self.pidfd = pidfd
        self.channel = channel
        self.netns = netns
        self.job_id = ""
        self.uid_base = 0
        self.streams: dict[str, int] = {}
        self.state = "starting"
        self.started_at = now_s()
        self.ended_at = 0.0
        self.status: int | None = None
        self.failure: dict[str, Any] | None = None
        self.has_spawn_reply = False
        self.requester: Requester | None = None
        self.take_waiters: list[Requester] = []
        self.kill_waiters: list[Requester] = []

    @property
    def is_alive(self) -> bool:
        return self.state != "exited"

    def exit_message(self) -> dict[str, Any]:
        return {"id": self.id, "pid": self.pid, "status": self.status, "ended_at": self.ended_at}

    def list_message(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "pid": self.pid,
            "state": self.state,
            "started_at": self.started_at,
            "status": self.status,
            "ended_at": self.ended_at,
            "netns": self.netns,
            "job_id": self.job_id,
            "uid_base": self.uid_base,
        }

    def send_signal(self, number: int) -> None:
        if self.is_alive:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self.pidfd, number)


def open_child_streams(
    request: dict[str, Any], pipes: list[int], parent_fds: dict[str, int], child_fds: dict[str, int]
) -> None:
    """Open a child's standard streams and launch record, adding the fds to `parent_fds` and `child_fds`.

    Output pipes are taken from `pipes` if hostd sent any. A child with a terminal opens its streams itself.
    """
    if request["record_path"]:
        child_fds["record"] = os.open(request["record_path"], os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
    if request["has_tty"]:
        return
    if request["log_path"]:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        child_fds["stdout"] = child_fds["stderr"] = os.open(request["log_path"], flags, 0o640)
    else:
        for name in ("stdout", "stderr"):
            parent_fds[name] = pipes.pop(0) if pipes else create_output_pipe()
            child_fds[name] = _open_job_end(parent_fds[name])
    if request["has_stdin"]:
        child_fds["stdin"], parent_fds["stdin"] = os.pipe()


def create_output_pipe() -> int:
    """Return the read end of a new pipe for a job's output."""
    read_fd, write_fd = os.pipe()
    os.close(write_fd)
    return read_fd


def _open_job_end(read_fd: int) -> int:
    """Open the job's end of an output pipe for reading and writing, so that the pipe always has a reader.

    While both hostd and the spawner are down, the job then neither loses output nor gets SIGPIPE. Their successors
    reopen the pipe through /proc/PID/fd.
    """
    fcntl.fcntl(read_fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    return os.open(f"/proc/self/fd/{read_fd}", os.O_RDWR | os.O_CLOEXEC)


def create_userns(uid_base: int) -> int:
    """Create a user namespace that maps IDs from 0 to the host's IDs from `uid_base`, and return its fd.

    The kernel charges inotify instances, namespaces and pending signals to the namespace's owner, which is the
    effective UID of its creator. The owner is therefore `uid_base`, so that a job cannot use up the quota of the host's
    root or of another job. Source: namespaces(7), "The /proc/sys/user directory". Raises `KernelError`.
    """

    def create() -> None:
        # Keep the capabilities: some distributions deny user namespaces to unprivileged processes.
        syscalls.prctl(syscalls.PR_SET_SECUREBITS, syscalls.SECBIT_NO_SETUID_FIXUP)
        os.setegid(uid_base)
        os.seteuid(uid_base)
        syscalls.unshare(syscalls.CLONE_NEWUSER)

    with _helper_process(create) as pid:
        for kind in ("uid_map", "gid_map"):
            with open(f"/proc/{pid}/{kind}", "w") as file:
                file.write(f"0 {uid_base} {USERNS_ID_COUNT}")
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)


def create_owned_netns(userns: int) -> int:
    """Create a network namespace owned by a user namespace, and return its fd.

    This needs a helper process, because the creator must be inside the user namespace and cannot leave it again.
    """

    def enter() -> None:
        syscalls.setns(userns, syscalls.CLONE_NEWUSER)
        syscalls.unshare(syscalls.CLONE_NEWNET)

    with _helper_process(enter) as pid:
        return os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)


@contextlib.contextmanager
def _helper_process(setup: Callable[[], None]) -> Iterator[int]:
    """Run `setup` in a child process and yield its PID. The child stays alive until the block ends."""
    parent_sock, child_sock = socket.socketpair()
    pid, pidfd = syscalls.clone3(0, signal.SIGCHLD)
    if pid == 0:
        try:
            parent_sock.close()
            setup()
            child_sock.send(b"d")
            child_sock.recv(1)
        finally:
            os._exit(0)
    os.close(pidfd)
    child_sock.close()
    try:
        if parent_sock.recv(1) != b"d":
            raise KernelError(errno.EPERM, "unshare", "in the spawner's namespace helper")
        yield pid
    finally:
        parent_sock.close()
        os.waitpid(pid, 0)


def now_s() -> float:
    return time.time()  # noqa: TID251 — the spawner cannot import wire.clock
