"""A real node whose daemons run out of file descriptors refuses new jobs, and keeps the running ones."""

from __future__ import annotations

import resource

import pytest

from hostd.runtime.descriptors import JOB_RESERVE_FDS, count_descriptors
from hostd.types.conditions import Condition
from hostd.types.jobs import Job
from hostd.types.limits import Resources
from tests.support.hints import ends_problem, hint_command
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(600)]


def leave_free(pid: int, count: int) -> None:
    _, hard_limit = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (count_descriptors(pid) + count, hard_limit))


def launch(node: LabNode, job_id: str, restart: str = "never") -> Job:
    node.start(node.spec(job_id, "sleep", "600", restart=restart))
    wait_until("the launch has ended", lambda: node.job(job_id).status in ("running", "failed"))
    return node.job(job_id)


def limit_warnings(node: LabNode) -> list[Condition]:
    return [item for item in node.client().request("GET", "/conditions", into=list[Condition]) if item.kind == "limit"]


@pytest.mark.parametrize("daemon", ["hostd", "spawner"])
def test_daemon_that_is_out_of_descriptors_refuses_the_next_job_and_keeps_the_others(daemon: str) -> None:
    with up_node(has_discovery=False) as node:
        pid_file = node.run_dir / f"{daemon}.pid"
        pid = int(pid_file.read_text())
        node.start(node.web("web"))
        jobs = [node.wait_up("web")]
        leave_free(pid, JOB_RESERVE_FDS + 30)
        while (job := launch(node, f"job-{len(jobs)}")).error is None:
            jobs.append(job)
            assert len(jobs) < 30
        assert job.error.code == "host_full"
        assert f"{daemon} is out of file descriptors" in job.error.message

        jobs.append(launch(node, "platform", restart="always"))
        assert {node.job(job.spec.id).status for job in jobs} == {"running"}
        assert node.curl(f"http://{node.host_ip}:{jobs[0].ports[0]}") == "web\n"
        assert node.hostd("exec", "web", "echo", "hello").stdout == "hello\n"
        for job in jobs:
            node.stop(job.spec.id)
        assert launch(node, "later").status == "running"
        assert int(pid_file.read_text()) == pid


@ends_problem("limit")
def test_node_warns_about_the_descriptors_of_the_spawner_and_of_a_job() -> None:
    with up_node(has_discovery=False) as node:
        script = 'for fd in {3..89}; do eval "exec $fd</dev/null"; done; exec sleep 600'
        labels, resources = {"app_name": "shop", "type": "web"}, Resources(open_files_max=100)
        node.start(node.spec("hoarder", "bash", "-c", script, labels=labels, resources=resources))
        node.wait_up("hoarder")
        leave_free(int((node.run_dir / "spawner.pid").read_text()), 2)
        wait_until("both are reported", lambda: len(limit_warnings(node)) == 2, 150)
        job_warning, spawner_warning = limit_warnings(node)
        assert "uses 90 of 100 open files" in job_warning.message
        assert job_warning.hint == "Run `flynn -a shop limit set web files=200`."
        sh(*hint_command(spawner_warning.hint, "prlimit"))
        wait_until("the spawner's warning has ended", lambda: limit_warnings(node) == [job_warning], 150)
