"""Admission and eviction on a real node whose jobs share 400 MiB. `make test-vm` runs this on cgroup v2."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hostd.host.eviction import PERSISTENT_STALL_S, EvictionCandidate, RateWindow, choose_victim, is_runaway
from hostd.runtime.cgroup.classes import JobClass
from hostd.runtime.cgroup.detect import find_mounts
from hostd.runtime.cgroup.tree import MemoryCapacity
from hostd.types.jobs import SHORT_JOB_LABEL, Job
from hostd.types.limits import MIB, Resources
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, up_node

NODE_BYTES = 400 * MIB
BATCH = Resources(memory_bytes=2048 * MIB, is_batch=True)
READER = """
import mmap, os, random, time
with open("/tmp/data", "w+b") as file:
    for _ in range(100):
        file.write(os.urandom(2**20))
    os.fsync(file.fileno())
    data = mmap.mmap(file.fileno(), 0)
    print("ready", flush=True)
    while True:
        for _ in range(500):
            data[random.randrange(len(data))]
        time.sleep(0.01)
"""
"""Like a program, it needs its mapped pages all the time."""
GROWER = """
import os, time
blocks = [os.urandom(2**20) for _ in range({})]
print("ready", flush=True)
time.sleep(600)
"""


def candidate(id: str, job_class: JobClass, anon_mib: int, growth_mib: int, **fields: Any) -> EvictionCandidate:
    fields.setdefault("app_id", id)
    fields.setdefault("started_s", 0)
    return EvictionCandidate(
        id=id, job_class=job_class, anon_bytes=anon_mib * MIB, growth_bytes=growth_mib * MIB, **fields
    )


def eviction_order(jobs: list[EvictionCandidate], stall_s: float) -> list[str]:
    victim = choose_victim(jobs, stall_s)
    return [victim.id, *eviction_order([job for job in jobs if job != victim], stall_s)] if victim else []


def test_jobs_give_way_in_the_order_of_importance() -> None:
    jobs = [
        candidate("router", JobClass.PLATFORM, 900, 900),
        candidate("postgres", JobClass.DATABASE, 900, 900),
        candidate("large", JobClass.APP, 800, 5),
        candidate("small", JobClass.APP, 50, 10, started_s=1),
        candidate("migration", JobClass.APP, 300, 300, is_migration=True),
        candidate("leak", JobClass.APP, 200, 150),
        candidate("build", JobClass.REPEATABLE, 100, 100),
        candidate("tiny", JobClass.REPEATABLE, 5, 5),
    ]
    assert eviction_order(jobs, 0) == ["build", "leak"]
    assert eviction_order(jobs[:5], PERSISTENT_STALL_S) == ["migration", "small", "large"]


def test_app_cannot_hide_its_memory_in_small_jobs() -> None:
    shop = candidate("shop", JobClass.APP, 300, 0)
    small_jobs = [candidate(f"small-{n}", JobClass.APP, 20, 0, app_id="many", started_s=n) for n in (1, 2, 3)]
    assert eviction_order([shop, *small_jobs], PERSISTENT_STALL_S)[:2] == ["small-3", "small-2"]


@pytest.mark.parametrize(
    ("job", "mib_per_s", "available_mib", "expected"),
    [
        (candidate("leak", JobClass.APP, 100, 60), 30, 50, True),
        (candidate("half of the reserve is left", JobClass.APP, 100, 60), 300, 70, False),
        (candidate("has stopped growing", JobClass.APP, 100, 60), 1, 50, False),
        (candidate("replaces a child", JobClass.APP, 300, 10), 50, 50, False),
        (candidate("starts", JobClass.APP, 200, 200, is_young=True), 100, 50, False),
        (candidate("leaks from the start", JobClass.APP, 300, 300, is_young=True), 100, 50, True),
        (candidate("migration", JobClass.APP, 300, 300, is_migration=True), 100, 10, False),
        (candidate("postgres", JobClass.DATABASE, 300, 300), 100, 10, False),
    ],
)
def test_runaway_is_an_app_that_is_about_to_take_the_last_memory(
    job: EvictionCandidate, mib_per_s: int, available_mib: int, expected: bool
) -> None:
    assert is_runaway(job, mib_per_s * MIB, MemoryCapacity(1024 * MIB, available_mib * MIB)) == expected


def test_only_stall_time_within_the_window_counts() -> None:
    window = RateWindow(1.0)
    assert window.add(0, {"old": 500}) == {"old": 0}
    assert window.add(0.5, {"old": 500.25, "new": 7}) == {"old": 0.25, "new": 0}
    window.add(1, {"old": 500.25, "new": 7.5})
    assert window.add(2, {"old": 500.25, "new": 7.5}) == {"old": 0, "new": 0}


@pytest.fixture(scope="module")
def small_node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as node:
        node.start(node.spec("first", "true", image="system"))  # This creates the jobs' parent cgroup.
        node.wait_ended("first")
        mounts = find_mounts()
        v1_root = mounts.v1.get("memory")
        limit_file = (
            f"{v1_root}/{node.name}/memory.limit_in_bytes" if v1_root else f"{mounts.v2}/{node.name}/memory.max"
        )
        Path(limit_file).write_text(str(NODE_BYTES))
        yield node


@pytest.fixture
def node(small_node: LabNode) -> Iterator[LabNode]:
    yield small_node
    for job in small_node.jobs():
        small_node.stop(job.spec.id)


def start_python(node: LabNode, job_id: str, script: str, resources: Resources, **options: object) -> None:
    node.start(
        node.spec(job_id, "python3", "-c", script, image="system", resources=resources, stop_grace_s=0, **options)
    )


def wait_for_line(node: LabNode, job_id: str, text: str) -> None:
    wait_until(f"{job_id} logs {text}", lambda: any(text in line for line in node.log(job_id)), 60)


def wait_evicted(node: LabNode, job_id: str) -> Job:
    wait_until(f"{job_id} ends", lambda: node.job(job_id).ended_at, 60)
    job = node.job(job_id)
    assert (job.status, job.end_reason) == ("crashed", "evicted")
    assert job.error is not None
    assert f"hostd: the job was {job.error.message}" in node.log(job_id)
    return job


@pytest.mark.needs_root
def test_batch_jobs_take_turns_with_the_spare_memory(node: LabNode) -> None:
    script = "import os, time; print(os.environ['MEMORY_LIMIT_BYTES'], flush=True); time.sleep(600)"
    start_python(node, "holder", script, BATCH)
    grant = wait_until("the job is admitted", lambda: node.job("holder").memory_grant or None)
    assert 200 * MIB < grant.memory_bytes <= NODE_BYTES - 128 * MIB
    wait_for_line(node, "holder", str(grant.memory_bytes))
    start_python(node, "cold", script, BATCH)
    wait_for_line(node, "cold", "waiting for memory")
    start_python(node, "cached", script, BATCH, labels={SHORT_JOB_LABEL: "true"})
    wait_for_line(node, "cached", "because other builds or backups hold it")
    node.stop("holder")
    wait_until("the short job runs", lambda: node.job("cached").status == "running")
    assert node.job("cold").status == "pending"
    assert node.stop("cold").end_reason == "stopped"


@pytest.mark.needs_root
@pytest.mark.needs(machine.CGROUP_V2_MOUNT, machine.VAR_TMP_ON_DISK)  # for the jobs' stall times
def test_build_and_then_the_growing_app_give_way_to_a_stalled_neighbour(node: LabNode) -> None:
    start_python(node, "reader", READER, Resources())
    wait_for_line(node, "reader", "ready")
    start_python(node, "build", GROWER.format(100), BATCH)
    wait_for_line(node, "build", "ready")
    start_python(node, "app", GROWER.format(220), Resources())
    build = wait_evicted(node, "build")
    assert build.error is not None
    assert "MiB of memory available" in build.error.message  # The kernel would not have killed it.
    wait_for_line(node, "app", "ready")
    start_python(node, "leak", GROWER.format(2000), Resources())
    wait_until("an app ends", lambda: node.job("leak").ended_at or node.job("app").ended_at, 60)
    wait_evicted(node, "leak" if node.job("leak").ended_at else "app")  # Both are young.
    assert node.job("reader").status == "running"


@pytest.mark.needs_root
def test_batch_job_that_exceeds_its_grant_names_the_node_as_the_cause(node: LabNode) -> None:
    start_python(node, "large", GROWER.format(2000), BATCH)
    error = node.wait_ended("large").error
    assert error is not None
    assert "could spare only" in error.message or "stalled at its memory limit" in error.message
