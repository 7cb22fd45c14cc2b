"""`hostd down` after a crash of both the daemon and the spawner."""

from __future__ import annotations

import os
import signal

import pytest

from hostd.types.volumes import VolumeMount
from tests.support.waiting import wait_until
from vagrant.lab.node import is_dead, kernel_state
from vagrant.lab.node import node as new_node


@pytest.mark.needs_root
def test_down_removes_orphaned_processes_and_job_files_but_keeps_volumes() -> None:
    with new_node(9) as node:
        before = kernel_state(node)
        node.up()
        node.start(node.spec("orphan", "/bin/sleep", "600", volumes=(VolumeMount(name="data", path="/data"),)))
        job = node.wait_up("orphan")
        wait_until("discovery runs", lambda: node.status().features["discovery"].startswith("pid"))
        spawner_pid = int(node.status().features["spawner"].removeprefix("pid "))
        node.kill_daemon()
        os.kill(spawner_pid, signal.SIGKILL)
        wait_until("the spawner has exited", lambda: is_dead(spawner_pid))
        node.subnet = ""  # the default, with which only a running daemon selects a subnet
        node.down()
        assert kernel_state(node) == before
        wait_until("the job has exited", lambda: is_dead(job.pid))
        assert list((node.state_dir / "jobs").iterdir()) == []
        assert (node.state_dir / "volumes/data").is_dir()
