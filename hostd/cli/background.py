"""Start and stop the daemon in the background, on hosts without systemd and in tests.

`up` is idempotent. It runs the daemon under a small shell supervisor, which restarts the daemon if it is killed.
Without a daemon, the host's lease would expire after ten seconds.

`down` requests that the daemon stop the jobs, discovery and the spawner. It then removes the remaining kernel objects
by name. It refuses to modify a node whose daemon is running but does not respond.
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

from discovery import clock
from discovery.wire.errors import DeadlineExceeded, Internal, ServiceError, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.config import HostdConfig
from hostd.node import state_format
from hostd.types.cluster import HostStatus
from rootfs.files import try_lock

START_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.05
_PROGRESS_INTERVAL_S = 2.0
_LOG_TAIL_BYTES = 2000
_SUPERVISOR_NAME = "hostd-supervisor"
_SUPERVISOR_SCRIPT = """
while :; do
    started_at=$(date +%s)
    "$@"
    status=$?
    [ $status -ge 128 ] || exit $status
    echo "hostd was killed (status $status), restarting it" >&2
    [ $(($(date +%s) - started_at)) -ge 10 ] || sleep 1
done
"""


def _api_client(config: HostdConfig, *, timeout_s: float = 30.0) -> SyncHttpClient:
    return SyncHttpClient(f"unix://{config.api_socket}", timeout_s=timeout_s)


def has_systemd() -> bool:
    """Return whether systemd manages this node's hostd."""
    return not os.environ.get("HOSTD_NO_SYSTEMD") and Path("/run/systemd/system").is_dir()


def require_root() -> None:
    """Raise `Unauthorized` unless this process runs as root."""
    if os.geteuid() != 0:
        raise Unauthorized("this command must be run as root", hint="try again with sudo")


def is_running(config: HostdConfig) -> bool:
    """Return whether a daemon holds this node's lock."""
    try:
        with (config.state_dir / "hostd.lock").open("r+") as file:
            return not try_lock(file)
    except FileNotFoundError:
        return False


def up(config: HostdConfig) -> HostStatus:
    """Start the daemon unless it is running, and return its status once it is ready.

    Raises:
        Conflict: the state directory has an unsupported format.
        Internal: the daemon exited during startup. The message includes the end of its log.
        DeadlineExceeded: the daemon is not ready after `START_TIMEOUT_S`.
    """
    require_root()
    state_format.check(config.state_dir)
    process: subprocess.Popen[bytes] | None = None
    client, hint = _api_client(config), f"see {config.daemon_log}"
    deadline_s = clock.monotonic_s() + START_TIMEOUT_S
    while clock.monotonic_s() < deadline_s:
        # Check on every iteration: a killed daemon holds its lock until the kernel has flushed its volumes.
        if process is None and _supervisor_pid(config) is None and not is_running(config):
            process, log_offset_bytes = _start(config)
        try:
            return client.request("GET", "/status", into=HostStatus)
        except Unavailable:
            pass
        if process is not None and process.poll() is not None:
            raise Internal(f"hostd did not start: {_log_tail(config.daemon_log, log_offset_bytes)}", hint=hint)
        time.sleep(_POLL_INTERVAL_S)
    raise DeadlineExceeded(f"hostd is not ready after {START_TIMEOUT_S:g} s", hint=hint)


def _start(config: HostdConfig) -> tuple[subprocess.Popen[bytes], int]:
    """Start the daemon, and return its process and the offset of its first line in the log."""
    config.state_dir.mkdir(parents=True, exist_ok=True)
    config.state_dir.chmod(0o700)
    with config.daemon_log.open("ab") as output:
        log_offset_bytes = output.tell()
        argv = [sys.executable, "-P", "-m", "hostd.cli", "daemon", *config.flags()]
        process = subprocess.Popen(
            ["/bin/sh", "-c", _SUPERVISOR_SCRIPT, _SUPERVISOR_NAME, *argv] if config.is_supervised else argv,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            cwd="/",
        )
    if config.is_supervised:
        config.supervisor_pid_file.write_text(f"{process.pid}\n")
    return process, log_offset_bytes


def _log_tail(path: Path, offset_bytes: int) -> str:
    text = path.read_bytes()[offset_bytes:][-_LOG_TAIL_BYTES:].decode("utf-8", "replace").strip()
    return text or "it logged nothing"


def down(config: HostdConfig, progress: Callable[[str], None]) -> None:
    """Stop the daemon and all of its jobs. It is not an error if nothing is running.

    Raises:
        Unavailable: the daemon is running but does not respond.
        DeadlineExceeded: the daemon is still running after `STOP_TIMEOUT_S`.
    """
    require_root()
    _stop_supervisor(config)
    shut_down(config, progress)
    from hostd.node.cleanup import remove_leftovers

    asyncio.run(remove_leftovers(config))


def shut_down(config: HostdConfig, progress: Callable[[str], None]) -> None:
    """Let a running daemon stop its jobs and exit. Unlike `down`, keep the record that the node should be running."""
    if is_running(config):
        _request_shutdown(config, progress)
        deadline_s = clock.monotonic_s() + STOP_TIMEOUT_S
        next_report_s = clock.monotonic_s() + _PROGRESS_INTERVAL_S
        while is_running(config):
            if clock.monotonic_s() > deadline_s:
                message = f"hostd is still running after {STOP_TIMEOUT_S:g} s"
                raise DeadlineExceeded(message, hint=f"see {config.daemon_log}")
            if clock.monotonic_s() > next_report_s:
                next_report_s += _PROGRESS_INTERVAL_S
                progress(_shutdown_progress(config))
            time.sleep(_POLL_INTERVAL_S)


def _supervisor_pid(config: HostdConfig) -> int | None:
    with contextlib.suppress(OSError, ValueError):
        pid = int(config.supervisor_pid_file.read_text())
        if f"\0{_SUPERVISOR_NAME}\0".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
            return pid
    return None


def _stop_supervisor(config: HostdConfig) -> None:
    """Stop only the supervisor, so that it cannot restart the daemon.

    If it has just started a daemon, wait until that daemon holds its lock, so that `is_running` detects it.
    """
    with contextlib.suppress(ProcessLookupError):
        if pid := _supervisor_pid(config):
            os.kill(pid, signal.SIGTERM)
            deadline_s = clock.monotonic_s() + START_TIMEOUT_S
            while _daemon_in_session(pid) and not is_running(config) and clock.monotonic_s() < deadline_s:
                time.sleep(_POLL_INTERVAL_S)
    config.supervisor_pid_file.unlink(missing_ok=True)


def daemon_pid(config: HostdConfig) -> int:
    """Return the pid of the running daemon, or 0 if there is none."""
    with contextlib.suppress(OSError, ValueError):
        if is_running(config):
            return int(config.pid_file.read_text())
    return 0


def stop_daemon(config: HostdConfig, grace_s: float) -> None:
    """Stop the daemon and its supervisor, and leave the jobs running.

    The supervisor's pid file is kept, because it also records that the node should be running.
    """
    if supervisor_pid := _supervisor_pid(config):
        terminate(supervisor_pid, grace_s)
    # A daemon that hangs early in its startup has no pid file yet.
    if pid := daemon_pid(config) or (supervisor_pid and _daemon_in_session(supervisor_pid)):
        terminate(pid, grace_s)


def terminate(pid: int, grace_s: float) -> None:
    """Send SIGTERM, then SIGKILL after `grace_s`, and wait up to `grace_s` more for the process to exit."""
    with contextlib.suppress(ProcessLookupError):
        pidfd = os.pidfd_open(pid)
        try:
            for signum in (signal.SIGTERM, signal.SIGKILL):
                signal.pidfd_send_signal(pidfd, signum)
                if select.select([pidfd], [], [], grace_s)[0]:
                    return
        finally:
            os.close(pidfd)


def _daemon_in_session(session_id: int) -> int:
    """Return the pid of the daemon in a session, or 0. A supervisor's pid is the ID of its daemon's session."""
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.getsid(int(entry.name)) == session_id:
                cmdline = (entry / "cmdline").read_bytes()
                # The command line is empty during execve(2), which a starting daemon calls twice.
                if b"\0hostd.cli\0daemon\0" in cmdline or (not cmdline and (entry / "exe").exists()):
                    return int(entry.name)
    return 0


def _request_shutdown(config: HostdConfig, progress: Callable[[str], None]) -> None:
    deadline_s = clock.monotonic_s() + START_TIMEOUT_S
    while is_running(config):
        try:
            _api_client(config).request("POST", "/shutdown", query={"jobs": ""})
            return
        except Unavailable as error:  # it may still be starting
            if clock.monotonic_s() > deadline_s:
                raise Unavailable(
                    f"hostd is running but does not respond: {error.message}",
                    hint=f"see {config.daemon_log}; its pid is in {config.pid_file}",
                ) from error
            progress("waiting for hostd to respond")
            time.sleep(1.0)


def _shutdown_progress(config: HostdConfig) -> str:
    with contextlib.suppress(ServiceError):
        status = _api_client(config, timeout_s=2.0).request("GET", "/status", into=HostStatus)
        return f"stopping jobs: {status.running_job_count} left"
    return "stopping"
