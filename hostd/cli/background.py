"""Bring a node up in the background and take it down again, for machines without systemd and for tests.

`up` is safe to repeat at any time. It starts the daemon below a small shell, its keeper, which starts it again
when it is killed: ten seconds without it, and the host's lease ends. `down` ends jobs, discovery and spawner
through the daemon, or, if the daemon is dead, removes by name whatever is left; both leave no trace in the kernel.
Called by `cli`. Refuses to touch a node whose daemon lives but does not answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from discovery.wire import clock
from discovery.wire.errors import DeadlineExceeded, Internal, ServiceError, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.config import Config
from hostd.types import HostStatus
from rootfs.oci.store import try_lock

UP_S, DOWN_S = 90.0, 300.0
_POLL_S = 0.05
_LOG_TAIL_BYTES = 2000
_KEEPER = """
while :; do
    began=$(date +%s)
    "$@"
    status=$?
    [ $status -ge 128 ] || exit $status
    echo "hostd was killed (status $status), starting it again" >&2
    [ $(($(date +%s) - began)) -ge 10 ] || sleep 1
done
"""
_KEEPER_NAME = "hostd-keeper"


def caller_of(config: Config, *, timeout_s: float = 30.0) -> SyncHttpClient:
    """Return a caller for this node's API."""
    return SyncHttpClient(f"unix://{config.api_socket}", timeout_s=timeout_s)


def need_root() -> None:
    """Refuse everybody else. Raises `Unauthorized`: we are not root."""
    if os.geteuid() != 0:
        raise Unauthorized("this needs root", hint="try again with sudo")


def is_running(config: Config) -> bool:
    """Tell whether a daemon holds this node's lock."""
    try:
        with (config.state_dir / "hostd.lock").open("r+") as file:
            return not try_lock(file)
    except FileNotFoundError:
        return False


def up(config: Config) -> HostStatus:
    """Start the daemon unless it runs, and return its status once it is ready.

    Raises `Internal` (it ended while starting; the message has its last words) or `DeadlineExceeded` (it is not ready
    after `UP_S`).
    """
    need_root()
    process: subprocess.Popen[bytes] | None = None
    caller = caller_of(config)
    deadline = clock.monotonic_s() + UP_S
    while clock.monotonic_s() < deadline:
        # Asked each time: one that was killed keeps its lock until the kernel has written its volumes.
        if process is None and _keeper(config) is None and not is_running(config):
            process, began = _start(config)
        try:
            return caller.request("GET", "/status", into=HostStatus)
        except Unavailable:
            pass
        if process is not None and process.poll() is not None:
            raise Internal(f"hostd did not start: {_last_words(config.daemon_log, began)}", hint=str(config.daemon_log))
        time.sleep(_POLL_S)
    raise DeadlineExceeded(f"hostd is not ready after {UP_S:g} s", hint=f"see {config.daemon_log}")


def _start(config: Config) -> tuple[subprocess.Popen[bytes], int]:
    """Start the daemon; return it, and the offset at which it begins to write its log."""
    config.state_dir.mkdir(parents=True, exist_ok=True)
    config.state_dir.chmod(0o700)
    with config.daemon_log.open("ab") as output:
        began = output.tell()
        words = [sys.executable, "-P", "-m", "hostd.cli", "daemon", *config.flags()]
        process = subprocess.Popen(
            ["/bin/sh", "-c", _KEEPER, _KEEPER_NAME, *words] if config.is_kept else words,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            cwd="/",
        )
    if config.is_kept:
        config.keeper_file.write_text(f"{process.pid}\n")
    return process, began


def _last_words(path: Path, began: int) -> str:
    text = path.read_bytes()[began:][-_LOG_TAIL_BYTES:].decode("utf-8", "replace").strip()
    return text or "it said nothing"


def down(config: Config, progress: Callable[[str], None]) -> None:
    """End the node with everything on it; nothing running is fine. Raises `DeadlineExceeded`."""
    need_root()
    _dismiss_keeper(config)
    if is_running(config):
        _ask(config, progress)
        deadline, next_word = clock.monotonic_s() + DOWN_S, clock.monotonic_s() + 2.0
        while is_running(config):
            if clock.monotonic_s() > deadline:
                raise DeadlineExceeded(f"hostd is not down after {DOWN_S:g} s", hint=f"see {config.daemon_log}")
            if clock.monotonic_s() > next_word:
                next_word += 2.0
                progress(_what_is_left(config))
            time.sleep(_POLL_S)
    from hostd.node.cleanup import remove_leftovers

    asyncio.run(remove_leftovers(config))


def _keeper(config: Config) -> int | None:
    """Return the pid of the keeper, which starts a daemon again that was killed."""
    with contextlib.suppress(OSError, ValueError):
        pid = int(config.keeper_file.read_text())
        if f"\0{_KEEPER_NAME}\0".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
            return pid
    return None


def _dismiss_keeper(config: Config) -> None:
    """End the keeper alone, so that the daemon's end is one; a daemon that it has just started has its lock then."""
    with contextlib.suppress(ProcessLookupError):
        if pid := _keeper(config):
            os.kill(pid, signal.SIGTERM)
            deadline = clock.monotonic_s() + UP_S
            while _daemon_in(pid) and not is_running(config) and clock.monotonic_s() < deadline:
                time.sleep(_POLL_S)
    config.keeper_file.unlink(missing_ok=True)


def daemon_pid(config: Config) -> int:
    """Return the pid of the running daemon; 0 if there is none."""
    with contextlib.suppress(OSError, ValueError):
        if is_running(config):
            return int(config.pid_file.read_text())
    return 0


def stop_daemon(config: Config, grace_s: float) -> None:
    """End the daemon and its keeper, and leave the jobs running.

    The keeper's pid file stays, because it also says that the node is meant to be up.
    """
    if keeper := _keeper(config):
        terminate(keeper, grace_s)
    # A daemon that hangs early in its start has no pid file yet.
    if pid := daemon_pid(config) or (keeper and _daemon_in(keeper)):
        terminate(pid, grace_s)


def terminate(pid: int, grace_s: float) -> None:
    """Send SIGTERM, then SIGKILL after `grace_s`, and wait up to `grace_s` more for the process to exit."""
    with contextlib.suppress(ProcessLookupError):
        pidfd = os.pidfd_open(pid)
        try:
            for number in (signal.SIGTERM, signal.SIGKILL):
                signal.pidfd_send_signal(pidfd, number)
                if select.select([pidfd], [], [], grace_s)[0]:
                    return
        finally:
            os.close(pidfd)


def _daemon_in(session: int) -> int:
    """Return the pid of the daemon that a keeper started, whose session has the keeper's number; 0 if none."""
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.getsid(int(entry.name)) == session:
                words = (entry / "cmdline").read_bytes()
                # A process has no command line in the middle of execve(2), and a daemon begins with two of these.
                if b"\0hostd.cli\0daemon\0" in words or (not words and (entry / "exe").exists()):
                    return int(entry.name)
    return 0


def _ask(config: Config, progress: Callable[[str], None]) -> None:
    deadline = clock.monotonic_s() + UP_S
    while is_running(config):
        try:
            caller_of(config).request("POST", "/shutdown", query={"jobs": ""})
            return
        except Unavailable as error:  # it may be starting
            if clock.monotonic_s() > deadline:
                raise Unavailable(
                    f"hostd lives but does not answer: {error.message}",
                    hint=f"see {config.daemon_log}; its pid is in {config.pid_file}",
                ) from error
            progress("waiting for hostd to answer")
            time.sleep(1.0)


def _what_is_left(config: Config) -> str:
    with contextlib.suppress(ServiceError):
        status = caller_of(config, timeout_s=2.0).request("GET", "/status", into=HostStatus)
        return f"stopping: {status.jobs_running} jobs left"
    return "stopping"
