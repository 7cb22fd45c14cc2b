"""The exit status of children and of other processes."""

from __future__ import annotations

import os
import subprocess

import pytest

from hostd.runtime.spawner.exit_status import has_exited, poll_status
from netns.syscalls import closing


@pytest.mark.parametrize(("command", "status"), [("exit 3", 3), ("kill -9 $$", 137)])
def test_child_has_a_status_only_after_its_exit(command: str, status: int) -> None:
    with (
        subprocess.Popen(["sh", "-c", f"read line; {command}"], stdin=subprocess.PIPE) as child,
        closing(os.pidfd_open(child.pid)) as pidfd,
    ):
        assert poll_status(child.pid, pidfd) == (False, None)
        assert child.stdin is not None
        child.stdin.close()
        assert has_exited(pidfd, 200)
        assert poll_status(child.pid, pidfd) == (True, status)


def test_running_process_that_is_not_a_child_has_no_status() -> None:
    with closing(os.pidfd_open(os.getpid())) as pidfd:
        assert poll_status(os.getpid(), pidfd) == (False, None)
