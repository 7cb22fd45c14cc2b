"""Resource isolation between jobs: hostile jobs are contained, and heavy legitimate jobs are not killed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from hostd.types.jobs import Job
from hostd.types.limits import MIB, Resources
from hostd.types.logs import LogLine
from hostd.types.network import Port
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab import neighbours
from vagrant.lab.node import LabNode, up_node

pytestmark = pytest.mark.needs_root

DURATION_S = 5.0
TIMEOUT_S = 120.0


@pytest.fixture
def node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as node:
        yield node


def is_logged(node: LabNode, job_id: str, text: str, stream: str) -> bool:
    lines = node.client().events(f"/jobs/{job_id}/log", LogLine, {"stream": stream, "lines": "50"})
    return any(text in line.text for line in lines)


def ended_job(node: LabNode, job_id: str) -> Job | None:
    job = node.job(job_id)
    return job if job.ended_at else None


@pytest.mark.slow
def test_service_responds_while_hostile_jobs_run_and_each_limit_is_logged(node: LabNode) -> None:
    service = neighbours.start_service(node)
    small_limits = Resources(memory_bytes=256 * MIB, temp_disk_bytes=256 * MIB, pids_max=100)
    for spec in neighbours.hostile_specs(node, DURATION_S, small_limits):
        node.start(spec)
    latencies = neighbours.measure_latency_from_job(node, service, DURATION_S)
    assert latencies.failure_count == 0
    assert len(latencies.samples_ms) == DURATION_S * 100
    assert neighbours.measure_latency_from_host(node, service, DURATION_S).failure_count == 0
    wait_until("the memory hog has exited", lambda: ended_job(node, "hog"), TIMEOUT_S)
    wait_until("the disk filler has exited", lambda: ended_job(node, "filler"), TIMEOUT_S)
    wait_until("the file opener has exited", lambda: ended_job(node, "opener"), TIMEOUT_S)
    assert node.job("hog").end_reason == "oom"
    assert is_logged(node, "hog", "for exceeding the memory limit of 256 MiB", "0")
    assert node.job("filler").end_reason == "disk-full"
    # hostd cannot observe a failed open, so only the exit status and the program's own message show it.
    assert (node.job("opener").end_reason, node.job("opener").exit_status) == ("exited", 1)
    assert is_logged(node, "opener", "Too many open files", "2")
    wait_until("the limit is logged", lambda: is_logged(node, "bomb", "pids limit of 100 reached", "0"), TIMEOUT_S)
    assert node.job("service").is_up
    assert neighbours.measure_latency_from_job(node, service, 1.0).failure_count == 0
    for job_id in ("bomb", "flooder", "service"):
        assert node.stop(job_id).end_reason == "stopped"


def test_fork_bomb_is_contained_and_other_jobs_respond_and_start(node: LabNode) -> None:
    service = neighbours.start_service(node)
    node.start(neighbours.spec(node, "bomb", neighbours.FORK_BOMB_SCRIPT, resources=Resources(pids_max=300)))
    wait_until("the limit is logged", lambda: is_logged(node, "bomb", "pids limit of 300 reached", "0"), TIMEOUT_S)
    assert neighbours.measure_latency_from_job(node, service, DURATION_S).failure_count == 0
    for number in range(8):  # these jobs share their executable's pages with the bomb
        node.start(neighbours.spec(node, f"other-{number}", "print('done')"))
        assert wait_until("the job has exited", lambda n=number: ended_job(node, f"other-{n}"), 60).exit_status == 0  # type: ignore[misc]
    assert node.job("bomb").status == "running"
    for job_id in ("bomb", "service"):
        assert node.stop(job_id).end_reason == "stopped"


@pytest.mark.slow
def test_900_parallel_processes_are_not_killed(node: LabNode) -> None:
    step = "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); done; echo done >> /tmp/steps"
    # With nice, nearly all processes start before the first one finishes, even with few cores.
    script = f"for n in $(seq 900); do nice -n 19 sh -c '{step}' & done; wait; wc -l < /tmp/steps"
    node.start(node.spec("make", "/bin/sh", "-c", script, image="system", resources=Resources()))
    job = wait_until("all steps are done", lambda: ended_job(node, "make"), TIMEOUT_S)
    assert (job.end_reason, job.exit_status, node.log("make")) == ("exited", 0, ["900"])


@pytest.mark.slow
def test_service_keeps_responding_while_its_workers_are_oom_killed(node: LabNode) -> None:
    worker_script = "import time; time.sleep(0.2); x = bytearray(512 << 20)"
    supervisor_script = f"""
import subprocess, sys, threading
def work():
    while True: print("worker", subprocess.run([sys.executable, "-c", {worker_script!r}]).returncode, flush=True)
threading.Thread(target=work, daemon=True).start()
"""
    small_limits = Resources(memory_bytes=256 * MIB)
    script = supervisor_script + neighbours.SERVICE_SCRIPT
    node.start(neighbours.spec(node, "service", script, ports=(Port(service="service"),), resources=small_limits))
    latencies = neighbours.measure_latency_from_job(node, node.wait_up("service"), 20.0)
    assert latencies.failure_count == 0
    assert max(latencies.samples_ms) < 5000 * TIMEOUT_MULTIPLIER  # a job that was frozen for seconds would exceed this
    assert node.log("service").count("worker -9") >= 5
    assert node.hostd("exec", "service", "--", "echo", "here").stdout == "here\n"
    assert node.stop("service").end_reason == "stopped"
