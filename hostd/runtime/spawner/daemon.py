"""Be the parent of every job: fork it, keep its pipes, remember how it ended, until hostd has it all.

Started by path, `python3 -SIE daemon.py --run-dir DIR`, by `hostd.runtime.spawner.client`; it puts itself in
the background and the starting process ends with 0 once the socket answers. One warm process, one
thread, one epoll loop; it imports the standard library, `netns.syscalls` and its own other files,
`child`, `root`, `table`, `seed`, `connection` and `ending`. It outlives hostd: a hostd that comes back
finds all processes, their unread output and the exit statuses nobody has acked. Its processes outlive
it in turn: a new spawner is told of them one by one (`adopt`) and hears of their end as it can. What is
left of a child that had not yet become its program ends by itself or is killed by who starts the new spawner.

Refuses peers that are not uid 0 and a second spawner in the same directory.

The protocol, on the unix stream socket `DIR/spawner.sock`: 4 bytes length, big-endian, then JSON. File
descriptors travel as SCM_RIGHTS with the first byte of the message that names their number in `fds`.

    hostd                                           spawner
      {"n": 1, "op": "hello", "protocol": 6}  ──▶
                                              ◀──  {"n": 1, "protocol": 6, "pid": 4711}
      {"n": 2, "op": "create_netns",
       "name": "hostd-7"}                     ──▶
                                              ◀──  {"n": 2, "fds": 2}        + [netns, netlink socket]
      {"n": 3, "op": "spawn", "request": {…}} ──▶        clone3 ─▶ child
                                                          ◀─ {"pty": 1} + master, end of file (it runs)
                                              ◀──  {"n": 3, "pid": 4720, "streams": ["stdout", "stderr"],
                                                    "fds": 2}                + [stdout, stderr]
      {"n": 4, "op": "watch"}                 ──▶
                                              ◀──  {"n": 4, "exits": []}     (those not yet acked)
                                              ◀──  {"event": "exited", "id": …, "pid": …, "status": 0, "at": …}
      {"n": 5, "op": "ack", "id": …}          ──▶
                                              ◀──  {"n": 5}
      anything refused                        ◀──  {"n": 6, "error": {"code": …, "message": …, …}}

    op             fields             answer
    hello          protocol           protocol, pid
    create_netns   name, uid_base     fds: the namespace, a NETLINK_ROUTE datagram socket opened inside
    drop_netns     name
    spawn          request, fds       pid, streams; comes when the program runs, or waits, or failed. The fds, if any,
                                      are the read ends of the pipes to use for stdout and stderr
    exec           request            the same, for a process inside the job `request.job_id`, in all its namespaces
    start          id                 comes when the held-back program runs, or failed
    signal         id, number
    kill           id                 SIGKILL; comes when it is dead: id, pid, status, at
    close_stdin    id                 drops the spawner's own copy of the write end
    take           id                 pid, streams; comes when the program runs, or waits
    adopt          process, fds       nothing; `process` is as in `list`, and the names of the fds: `pidfd` (none: it
                                      has ended), its streams
    ack            id                 forgets an ended process
    fence          ids, after_s       SIGKILL to these processes `after_s` from now, unless another `fence` comes before
    list                              children, netns
    watch                             exits, then events on this connection
    quit           kill_all           comes when nothing is left; then the spawner ends

Error codes: `step` (a child failed before its program ran: step, errno, syscall, target), `not_found`,
`exists`, `conflict`, `kernel` (a call of the spawner's own was refused: errno, syscall), `invalid`.
A status of null is one that nobody can know. A new protocol number also replaces a running spawner whose children would
begin in a way that is no longer safe, as 4 did. `hello`, `list`, `take` and `watch` stay as they are in every later
protocol, so that a hostd of another version can take everything over before it ends a spawner of this one.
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

# Started by path without site-packages; at the end, so that nothing there hides the standard library.
_TREE = os.path.abspath(os.path.join(__file__, "../../../.."))
if _TREE not in sys.path:
    sys.path.append(_TREE)

from hostd.runtime.spawner.server import Parent, say  # noqa: E402
from hostd.runtime.spawner.zygote import Seed  # noqa: E402
from netns import syscalls  # noqa: E402


def _lock(path: str) -> int:
    """Own the directory: a lock that dies with this process, in the file that says who we are."""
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


def _serve(run_dir: str, ready_fd: int) -> None:
    """Be the spawner, in the background, until told to quit; `ready_fd` is told "ok" once the socket answers."""
    os.setsid()
    os.umask(0o077)
    os.chdir("/")
    # A child may already be among a job's processes when it is not yet its program: nobody but the host's root may
    # look into it (its memory, its files, its executable), the kernel checks on every way there.
    syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # only `quit` ends us: without us nobody could start a job
    for internal in (32, 33):  # make(1) and all that start programs through posix_spawn leave glibc's own two ignored
        syscalls.rt_sigaction_default(internal)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.makedirs(run_dir, mode=0o700, exist_ok=True)
    lock = _lock(os.path.join(run_dir, "spawner.pid"))
    socket_path = os.path.join(run_dir, "spawner.sock")
    try:
        seed = Seed()
    except OSError as error:
        raise SystemExit(f"this kernel lets no job begin: {error}") from None
    spawner = Parent(run_dir, _listen(socket_path), seed)
    log = os.open(os.path.join(run_dir, "spawner.log"), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
    for target, fd in ((0, null), (1, log), (2, log)):
        os.dup2(fd, target)
    gc.collect()
    gc.disable()  # we collect by hand, between requests
    gc.freeze()
    os.write(ready_fd, b"ok")
    os.close(ready_fd)
    spawner.run()
    seed.close()
    for path in (socket_path, os.path.join(run_dir, "spawner.pid")):
        with contextlib.suppress(OSError):
            os.unlink(path)
    os.close(lock)


def main() -> int:
    """Start the spawner in the background; 0 once its socket answers, 1 with the reason on stderr."""
    words = sys.argv[1:]  # argparse would stay in memory
    if len(words) != 2 or words[0] != "--run-dir":
        say("usage: python3 -SIE daemon.py --run-dir DIR   (started by hostd, with spawner.sock)")
        return 64
    here, there = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(here)
        _serve(os.path.abspath(words[1]), there)
        return 0
    os.close(there)
    return 0 if os.read(here, 2) == b"ok" else 1


if __name__ == "__main__":
    sys.exit(main())
