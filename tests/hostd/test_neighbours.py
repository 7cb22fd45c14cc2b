"""Beside hostile jobs a service answers every request, and each of them hears its reason; honest work is left alone."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from hostd.types import MIB, Job, LogLine, Port, Resources
from tests.support.waiting import SLOWNESS, wait_until
from vagrant.lab import neighbours
from vagrant.lab.node import LabNode, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

SECONDS = 5.0
PATIENCE_S = 120.0


@pytest.fixture
def node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as made:
        yield made


def said(node: LabNode, job_id: str, words: str, stream: str) -> bool:
    lines = node.client().events(f"/jobs/{job_id}/log", LogLine, {"stream": stream, "lines": "50"})
    return any(words in line.text for line in lines)


def ended(node: LabNode, job_id: str) -> Job | None:
    job = node.job(job_id)
    return job if job.ended_at else None


def test_a_service_answers_beside_hostile_neighbours_and_each_hears_its_reason(node: LabNode) -> None:
    service = neighbours.start_service(node)
    small = Resources(memory_bytes=256 * MIB, temp_disk_bytes=256 * MIB, pids_max=100)
    for spec in neighbours.hostile(node, SECONDS, small):
        node.start(spec)
    measured = neighbours.measure(node, service, SECONDS)
    assert measured.failed == 0
    assert len(measured.took_ms) == SECONDS * 100
    assert neighbours.measure_outside(node, service, SECONDS).failed == 0
    wait_until("the hog ends", lambda: ended(node, "hog"), PATIENCE_S)
    wait_until("the filler ends", lambda: ended(node, "filler"), PATIENCE_S)
    wait_until("the opener ends", lambda: ended(node, "opener"), PATIENCE_S)
    assert node.job("hog").end_reason == "oom"
    assert said(node, "hog", "for the memory limit of 256 MiB", "0")
    assert node.job("filler").end_reason == "disk-full"
    # from outside nobody sees a refused open: what is known is how it ended, and what the program itself says
    assert (node.job("opener").end_reason, node.job("opener").exit_status) == ("exited", 1)
    assert said(node, "opener", "Too many open files", "2")
    wait_until("the bomb is told", lambda: said(node, "bomb", "pids limit of 100 reached", "0"), PATIENCE_S)
    assert node.job("service").is_up
    assert neighbours.measure(node, service, 1.0).failed == 0
    for job_id in ("bomb", "flooder", "service"):
        assert node.stop(job_id).end_reason == "stopped"


def test_a_fork_bomb_ends_at_its_own_limit_and_others_answer_and_start(node: LabNode) -> None:
    service = neighbours.start_service(node)
    node.start(neighbours.spec(node, "bomb", neighbours.BOMB, resources=Resources(pids_max=300)))
    wait_until("it is told", lambda: said(node, "bomb", "pids limit of 300 reached", "0"), PATIENCE_S)
    assert neighbours.measure(node, service, SECONDS).failed == 0
    for number in range(8):  # they run the same program, whose files the bomb's processes share
        node.start(neighbours.spec(node, f"other-{number}", "print('done')"))
        assert wait_until("it ends", lambda n=number: ended(node, f"other-{n}"), 60).exit_status == 0  # type: ignore[misc]
    assert node.job("bomb").status == "running"
    for job_id in ("bomb", "service"):
        assert node.stop(job_id).end_reason == "stopped"


def test_900_steps_at_once_as_of_a_parallel_make_are_left_alone(node: LabNode) -> None:
    step = "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); done; echo done >> /tmp/steps"
    # nice: so that nearly all have begun before the first is done, however few cores there are
    script = f"for n in $(seq 900); do nice -n 19 sh -c '{step}' & done; wait; wc -l < /tmp/steps"
    node.start(node.spec("make", "/bin/sh", "-c", script, image="system", resources=Resources()))
    job = wait_until("all steps are done", lambda: ended(node, "make"), PATIENCE_S)
    assert (job.end_reason, job.exit_status, node.log("make")) == ("exited", 0, ["900"])


def test_a_service_whose_worker_is_killed_for_memory_again_and_again_answers_all_the_time(node: LabNode) -> None:
    worker = "import time; time.sleep(0.2); x = bytearray(512 << 20)"
    workers = f"""
import subprocess, sys, threading
def work():
    while True: print("worker", subprocess.run([sys.executable, "-c", {worker!r}]).returncode, flush=True)
threading.Thread(target=work, daemon=True).start()
"""
    small = Resources(memory_bytes=256 * MIB)
    script = workers + neighbours.SERVICE
    node.start(neighbours.spec(node, "service", script, ports=(Port(service="service"),), resources=small))
    measured = neighbours.measure(node, node.wait_up("service"), 20.0)
    assert measured.failed == 0
    assert max(measured.took_ms) < 5000 * SLOWNESS  # a job that is held still for seconds does not answer
    assert node.log("service").count("worker -9") >= 5
    assert node.hostd("exec", "service", "--", "echo", "here").stdout == "here\n"
    assert node.stop("service").end_reason == "stopped"
