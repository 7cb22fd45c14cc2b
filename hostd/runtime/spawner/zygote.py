"""Run `zygote.c`, the small process that the spawner's children are cloned from. That file describes the protocol.

Forking the spawner instead would copy and tear down Python's page tables for every job.

The zygote runs from a sealed memfd, whose permissions are removed once it has started. Otherwise an image with
`#!/proc/self/exe` could execute and overwrite a program of the host, as in runc's CVE-2019-5736.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import select
import signal
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from netns import syscalls
from netns.errors import KernelError

FD_ROLES = ("stdin", "stdout", "stderr", "plan", "netns", "job", "userns", "record")
"""The fds that a child can receive, in the order of `enum fd_role`."""
PTY_MESSAGE, READY_MESSAGE = b"pty", b"ready"
CHANNEL_MESSAGE_MAX_BYTES = 8192
_NUMBER = struct.Struct("i")
_MFD_EXEC = 0x10
_RESUME_AFTER_MS = 100


class ZygoteChild(NamedTuple):
    """A child of the spawner that has not reached execve. The caller must close `pidfd` and `channel`."""

    pid: int
    pidfd: int
    channel: socket.socket


class Zygote:
    """The zygote process. If it is killed, it is restarted for the next child."""

    def __init__(self, executable: str, run_dir: str, log_fd: int) -> None:
        """Start the compiled `zygote.c`, with `log_fd` as its stderr. Raises `OSError`."""
        self._executable = executable
        self._memfd_name = memfd_name(run_dir)
        self._log_fd = log_fd
        self._pid = 0
        self._start()

    def _start(self) -> None:
        self._socket, peer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with peer, syscalls.closing(_executable_memfd(self._memfd_name)) as fd:
            with open(self._executable, "rb") as source, open(fd, "wb", closefd=False) as copy:
                copy.write(source.read())
            seals = fcntl.F_SEAL_SEAL | fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_WRITE
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, seals)
            streams = [
                (os.POSIX_SPAWN_DUP2, peer.fileno(), 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_RDWR, 0),
                (os.POSIX_SPAWN_DUP2, self._log_fd, 2),
            ]
            self._pid = os.posix_spawn(f"/proc/self/fd/{fd}", ["hostd-zygote"], {}, file_actions=streams)
            os.fchmod(fd, 0)
        if not self._socket.recv(_NUMBER.size):
            self.close()
            raise KernelError(errno.ESRCH, "execve", self._executable)

    def spawn(
        self, prepare: Callable[[], Mapping[str, int]], has_pid_namespace: bool, job_pidfd: int, pids: Iterable[int]
    ) -> ZygoteChild:
        """Create a child of the caller, in the namespaces of `job_pidfd` unless that is -1.

        `prepare` runs once, while the zygote clones. It returns the child's fds by `FD_ROLES`, which remain the
        caller's. `pids` are the children that the caller knows of. Raises `OSError`, or the error of `prepare`.
        """
        prepare = functools.cache(prepare)
        try:
            return self._spawn_once(prepare, has_pid_namespace, job_pidfd)
        except ConnectionError:  # The zygote was killed.
            self.close()
            # A child that it did not report would stay a zombie, and a job with a zombie can never finish exiting.
            with open("/proc/thread-self/children") as children:
                for pid in set(map(int, children.read().split())).difference(pids):
                    _kill_and_reap(pid)
            return self._spawn_once(prepare, has_pid_namespace, job_pidfd)

    def _spawn_once(
        self, prepare: Callable[[], Mapping[str, int]], has_pid_namespace: bool, job_pidfd: int
    ) -> ZygoteChild:
        if not self._pid:
            self._start()
        channel, peer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with contextlib.ExitStack() as undo:
            undo.enter_context(channel)
            with peer:
                request_fds = [peer.fileno(), job_pidfd] if job_pidfd >= 0 else [peer.fileno()]
                socket.send_fds(self._socket, [_NUMBER.pack(has_pid_namespace)], request_fds)
            try:
                fds = prepare()
            finally:
                pid = self._receive_pid()
                undo.callback(_kill_and_reap, pid)
            pidfd = os.pidfd_open(pid)
            undo.callback(os.close, pidfd)
            roles = sum(1 << FD_ROLES.index(role) for role in fds)
            socket.send_fds(channel, [_NUMBER.pack(roles)], [fds[role] for role in FD_ROLES if role in fds])
            undo.pop_all()
        return ZygoteChild(pid, pidfd, channel)

    def _receive_pid(self) -> int:
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        while not poller.poll(_RESUME_AFTER_MS):  # A stopped zygote would block the spawner, and with it the fence.
            os.kill(self._pid, signal.SIGCONT)
        if not (reply := self._socket.recv(_NUMBER.size)):
            raise ConnectionResetError(errno.ECONNRESET, "the zygote has exited")
        pid: int = _NUMBER.unpack(reply)[0]
        if pid < 0:
            raise KernelError(-pid, "clone3")
        return pid

    def close(self) -> None:
        """Stop the zygote. The children that it created keep running."""
        self._socket.close()
        if self._pid:
            _kill_and_reap(self._pid)
            self._pid = 0


def memfd_name(run_dir: str) -> str:
    """Return the name of the zygote's executable, by which `adoption` recognizes this node's pre-exec children."""
    return f"hostd-child:{run_dir[:200]}"


def _executable_memfd(name: str) -> int:
    flags = os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING
    try:
        return os.memfd_create(name, flags | _MFD_EXEC)  # Required if vm.memfd_noexec is 1.
    except OSError:  # Linux has the flag since 6.3.
        return os.memfd_create(name, flags)


def _kill_and_reap(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
