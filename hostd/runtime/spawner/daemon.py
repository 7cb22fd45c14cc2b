"""The spawner daemon: the parent of every job, which keeps its pipes and exit status until hostd has saved them.

It is started by path (`connect.daemon_command`), and forks into the background. The starting process exits with 0 once
the socket is listening. The daemon is one thread with one epoll loop, and imports no third-party packages. It accepts
only peers with UID 0, and only one spawner can run per directory.

The spawner outlives hostd. A restarted hostd finds all processes, their unread output and their unacknowledged exit
statuses. The processes in turn outlive the spawner. hostd registers each with the next spawner (`adopt`), which reports
their exit status if the kernel provides it. A child that had not reached execve exits by itself or is killed before the
next spawner starts.

The protocol runs on the Unix stream socket `DIR/spawner.sock`. A message is a 4-byte big-endian length followed by
JSON. File descriptors are sent as SCM_RIGHTS with the first byte of a message, whose `fds` field gives their count. A
request without the number `n` gets no reply.

    hostd                                           spawner
      {"n": 1, "op": "hello", "protocol": 8}  ──▶
                                              ◀──  {"n": 1, "protocol": 8, "pid": 4711}
      {"n": 2, "op": "create_netns",
       "name": "hostd-7"}                     ──▶
                                              ◀──  {"n": 2, "fds": 2}        + [netns, netlink socket]
      {"n": 3, "op": "spawn", "request": {…}} ──▶        clone3 ─▶ child
                                                          ◀─ "pty" + master, end of file on execve
                                              ◀──  {"n": 3, "pid": 4720, "streams": ["stdout", "stderr"],
                                                    "fds": 2}                + [stdout, stderr]
      {"n": 4, "op": "watch"}                 ──▶
                                              ◀──  {"n": 4, "exits": []}     (unacknowledged exits)
                                              ◀──  {"event": "exited", "id": …, "pid": …, "status": 0, "ended_at": …}
      {"n": 5, "op": "ack", "id": …}          ──▶
                                              ◀──  {"n": 5}
      a request that fails                    ◀──  {"n": 6, "error": {"code": …, "message": …, …}}

    op             fields             reply and effect
    hello          protocol           protocol, pid
    create_netns   name, uid_base     fds: the namespace, and a NETLINK_ROUTE datagram socket opened inside it
    drop_netns     name
    spawn          request, fds       pid, streams. Sent once the command runs, is paused, or has failed. The optional
                                      fds are the read ends of the pipes to use for stdout and stderr.
    exec           request            Like `spawn`, but in all namespaces of the job `request.job_id`.
    start          id                 Sent once the paused command runs or has failed.
    signal         id, number
    kill           id                 id, pid, status, ended_at. Sends SIGKILL and replies after the process exits.
    close_stdin    id                 Closes the spawner's copy of the write end.
    take           id                 pid, streams. Sent once the command runs or is paused.
    adopt          process, fds       `process` is an entry of `list`, plus the names of the fds in `streams`: its
                                      streams and, unless it has exited, `pidfd`.
    ack            id                 Forgets an exited process.
    fence          ids, after_s       Kills these processes in `after_s` seconds, unless another `fence` arrives first.
    list                              children, netns
    watch                             exits. Exit events follow on this connection.
    quit           kill_all           Sent once no process is running. The spawner then exits.

The error code `step` means that a child failed before execve, and has the fields step, errno, syscall and target. The
code `kernel` means that a system call of the spawner failed, and has the fields errno and syscall. The other codes are
`not_found`, `exists`, `conflict` and `invalid`. A null status means that the exit status is unknown.

hostd replaces a running spawner whose protocol version differs, so increment the version for security fixes to the
child's setup too. `hello`, `list`, `take` and `watch` must stay compatible in all later versions, because hostd uses
them to take over the processes of the spawner that it replaces.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import resource
import signal
import socket
import sys

# This script runs without site-packages. Append the tree so that it cannot shadow the standard library.
_SOURCE_ROOT = os.path.abspath(os.path.join(__file__, "../../../.."))
if _SOURCE_ROOT not in sys.path:
    sys.path.append(_SOURCE_ROOT)

from hostd.runtime.spawner.server import SpawnerServer, log_line  # noqa: E402
from hostd.runtime.spawner.zygote import Zygote  # noqa: E402
from netns import syscalls  # noqa: E402


def _lock_pid_file(path: str) -> int:
    """Lock the PID file for the lifetime of this process and write the PID to it."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        raise SystemExit(f"another spawner holds {path}") from None
    os.ftruncate(fd, 0)
    os.write(fd, f"{os.getpid()}\n".encode())
    return fd


def _listen(path: str) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(path)
    os.chmod(path, 0o600)
    listener.listen(64)
    listener.setblocking(False)
    return listener


def _serve(zygote_path: str, run_dir: str, ready_fd: int) -> None:
    """Run the spawner until a `quit` request. Write "ok" to `ready_fd` once the socket is listening."""
    os.setsid()
    os.umask(0o077)
    os.chdir("/")
    # A namespace helper is a fork that enters a job's user namespace. If it is not dumpable, the kernel lets only the
    # host's root access its memory and fds.
    syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # Exit only on `quit`: no job can start without the spawner.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    os.makedirs(run_dir, mode=0o700, exist_ok=True)
    lock_fd = _lock_pid_file(os.path.join(run_dir, "spawner.pid"))
    socket_path = os.path.join(run_dir, "spawner.sock")
    log_fd = os.open(os.path.join(run_dir, "spawner.log"), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        zygote = Zygote(zygote_path, run_dir, log_fd)
    except OSError as error:
        raise SystemExit(f"cannot start the zygote, so no job can run: {error}") from None
    spawner = SpawnerServer(run_dir, _listen(socket_path), zygote)
    null_fd = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
    for target, fd in ((0, null_fd), (1, log_fd), (2, log_fd)):
        os.dup2(fd, target)
    gc.collect()
    gc.disable()  # The server collects explicitly between requests.
    gc.freeze()
    os.write(ready_fd, b"ok")
    os.close(ready_fd)
    spawner.run()
    zygote.close()
    for path in (socket_path, os.path.join(run_dir, "spawner.pid")):
        with contextlib.suppress(OSError):
            os.unlink(path)
    os.close(lock_fd)


def main() -> int:
    """Start the spawner in the background. Return 0 once it is listening, or 1 with the reason on stderr."""
    args = sys.argv[1:]  # argparse would stay in memory for the daemon's lifetime.
    if len(args) != 4 or args[::2] != ["--zygote", "--run-dir"]:
        log_line("usage: python3 -SIE daemon.py --zygote PATH --run-dir DIR   (hostd starts this program)")
        return 64
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(read_fd)
        _serve(os.path.abspath(args[1]), os.path.abspath(args[3]), write_fd)
        return 0
    os.close(write_fd)
    return 0 if os.read(read_fd, 2) == b"ok" else 1


if __name__ == "__main__":
    sys.exit(main())
