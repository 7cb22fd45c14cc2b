"""`hostd down` detects a daemon that is still starting."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from hostd.cli.background import _daemon_in_session, stop_daemon, terminate
from hostd.node.dirs import lock_state_dir
from tests.hostd.stand_in import StandInNode


def test_daemon_is_found_during_execve_but_not_as_a_zombie() -> None:
    script = 'exec sh -c "$0" "$0" hostd.cli daemon'
    with subprocess.Popen(["sh", "-c", script, script, "hostd.cli", "daemon"], start_new_session=True) as process:
        try:
            assert all(_daemon_in_session(process.pid) for _ in range(300))
        finally:
            process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert not _daemon_in_session(process.pid)


@contextmanager
def idle_process(name: str, setup: str = ":") -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(
        ["sh", "-c", f"{setup}; echo; read line", name], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout
        process.stdout.readline()
        yield process


def test_process_that_ignores_sigterm_is_killed() -> None:
    with idle_process("sh", "trap '' TERM") as process:
        terminate(process.pid, 0)
    assert process.returncode == -signal.SIGKILL


async def test_daemon_and_supervisor_are_stopped_but_not_a_process_that_reuses_a_pid(stand_in: StandInNode) -> None:
    config = stand_in.config
    for name, status in (("hostd-supervisor", -signal.SIGTERM), ("unrelated", None)):
        with idle_process(name) as supervisor, idle_process("daemon") as daemon, lock_state_dir(config):
            config.supervisor_pid_file.write_text(str(supervisor.pid))
            config.pid_file.write_text(str(daemon.pid))
            stop_daemon(config, 60)
            assert (supervisor.poll(), daemon.poll(), config.supervisor_pid_file.exists()) == (
                status,
                -signal.SIGTERM,
                True,
            )
