"""Shared helpers for the tests in tests/hostd/escape."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode

TEST_DIR = Path(__file__).parent


def is_running(node: LabNode, job_id: str) -> bool:
    job = node.job(job_id)
    if job.status not in ("pending", "starting", "running"):
        pytest.fail(f"{job_id} is {job.status}: {job.error} {node.log(job_id)}")
    return job.status == "running"


def start_weak_daemon(node: LabNode) -> subprocess.Popen[bytes]:
    log = (node.state_dir / "hostd.log").open("ab")
    environment = node.environment() | {"HOST_SECRET": "host secret", "PYTHONPATH": str(TEST_DIR.parents[2])}
    daemon = subprocess.Popen(
        node.netns_command(sys.executable, str(TEST_DIR / "weak_daemon.py")), env=environment, stdout=log, stderr=log
    )
    log.close()
    wait_until("hostd is serving", lambda: bool(node.status().host_id))
    return daemon
