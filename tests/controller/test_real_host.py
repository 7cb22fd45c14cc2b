"""The controller as a job of a real hostd: bootstrap, crashes, updates and restarts."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.admin.bootstrap.command import MANIFEST_PATH
from hostd.types.jobs import Job
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, node

pytestmark = [pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def real_node() -> Iterator[LabNode]:
    with node(6) as lab_node:
        lab_node.up()
        yield lab_node


def bootstrap(real_node: LabNode, directory: Path, version: str = "1") -> str:
    """Bootstrap the controller and one test app, and return the command's output."""
    steps = json.loads(MANIFEST_PATH.read_text())["steps"]
    steps = steps[: [step["id"] for step in steps].index("controller-records") + 1]
    command = 'cd /tmp && echo $VERSION >index.html && exec python3 -m http.server "$PORT"'
    web = {"args": ["/bin/sh", "-c", command], "stop_grace_s": 1}
    app = {"name": "probe", "image": "system", "env": {"VERSION": version}, "processes": {"web": web}}
    probe = {"action": "deploy-app", "id": "probe", "app": {**app, "scale": {"web": 2}}}
    file = directory / "manifest.json"
    file.write_text(json.dumps({"steps": [*steps, probe]}))
    run = subprocess.run(
        real_node.netns_command(
            sys.executable, "-m", "controller.admin.bootstrap.command", "--domain", "lab.test", "--manifest", str(file)
        ),
        capture_output=True,
        text=True,
        env=real_node.environment(),
        timeout=300,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def jobs_of(real_node: LabNode, app: str) -> list[Job]:
    return [job for job in real_node.jobs(active="1") if job.spec.labels.get("app_name") == app and job.is_up]


def job_ids(real_node: LabNode, app: str) -> set[str]:
    return {job.spec.id for job in jobs_of(real_node, app)}


def test_bootstrap_is_idempotent(real_node: LabNode, tmp_path: Path) -> None:
    output = bootstrap(real_node, tmp_path)
    assert re.search(r"^\d\d:\d\d:\d\d\.\d{6} run-app controller$", output, re.MULTILINE)
    old_job_ids = job_ids(real_node, "controller") | job_ids(real_node, "probe")
    assert len(old_job_ids) == 3
    bootstrap(real_node, tmp_path)
    assert job_ids(real_node, "controller") | job_ids(real_node, "probe") == old_job_ids


@pytest.mark.parametrize("app", ["probe", "controller"])
def test_killed_job_is_replaced_within_5_s(real_node: LabNode, app: str) -> None:
    old_jobs = jobs_of(real_node, app)
    os.kill(old_jobs[0].pid, signal.SIGKILL)
    count = len(old_jobs)
    wait_until(
        f"the {app} job is replaced",
        lambda: len(current_ids := job_ids(real_node, app)) == count and old_jobs[0].spec.id not in current_ids,
        5.0,
    )


def test_new_release_replaces_every_job_and_serves(real_node: LabNode, tmp_path: Path) -> None:
    old_job_ids = job_ids(real_node, "probe")
    bootstrap(real_node, tmp_path, "2")
    wait_until("the old jobs have stopped", lambda: len(job_ids(real_node, "probe")) == 2)
    assert not job_ids(real_node, "probe") & old_job_ids
    for job in jobs_of(real_node, "probe"):
        assert real_node.curl(f"http://{job.host_ip}:{job.ports[0]}/") == "2\n"


def test_jobs_survive_a_hostd_crash(real_node: LabNode) -> None:
    old_job_ids = job_ids(real_node, "controller") | job_ids(real_node, "probe")
    real_node.kill_daemon()
    real_node.up()
    wait_until(
        "hostd has adopted all jobs",
        lambda: job_ids(real_node, "controller") | job_ids(real_node, "probe") == old_job_ids,
    )


def test_all_jobs_return_after_down_and_up(real_node: LabNode, tmp_path: Path) -> None:
    real_node.down()
    real_node.up()
    bootstrap(real_node, tmp_path, "2")
    wait_until(
        "all jobs are up again",
        lambda: len(job_ids(real_node, "probe")) == 2 and len(job_ids(real_node, "controller")) == 1,
    )
    for job in jobs_of(real_node, "probe"):
        assert real_node.curl(f"http://{job.host_ip}:{job.ports[0]}/") == "2\n"
