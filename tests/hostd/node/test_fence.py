"""A host that is partitioned, or whose hostd has died, kills its singletons before another host may start them."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from discovery.wire.errors import Invalid, Unavailable
from hostd.node.registry import FENCE_AFTER_S, LEASE_TTL_S
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from tests.hostd.node.support import pid_of
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, is_dead, up_node

pytestmark = pytest.mark.needs_root


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node(3) as test_node:
        yield test_node


def start_job(node: LabNode, job_id: str, *, is_singleton: bool) -> Job:
    spec = node.spec(job_id, "/bin/sleep", "600", is_singleton=is_singleton)
    wait_until("hostd has a lease and accepts the job", lambda: node.start(spec))
    return wait_until(f"{job_id} is running", lambda: job if (job := node.job(job_id)).status == "running" else None)


@contextmanager
def suspended_store(node: LabNode) -> Iterator[None]:
    """Suspend the node's store. This simulates a network failure for hostd."""
    pid = pid_of(node, "discovery")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def assert_killed_before_lease_expiry(job: Job) -> None:
    started_at_s = time.monotonic()
    wait_until(f"{job.spec.id} is dead", lambda: is_dead(job.pid), LEASE_TTL_S)
    assert time.monotonic() - started_at_s < LEASE_TTL_S, "another host may have started it by now"


@pytest.mark.timing
def test_host_that_cannot_renew_its_lease_kills_only_its_singletons(node: LabNode) -> None:
    plain_job, singleton = start_job(node, "plain", is_singleton=False), start_job(node, "single", is_singleton=True)
    time.sleep(FENCE_AFTER_S + 1)  # lease renewals keep the singleton alive
    assert not is_dead(singleton.pid)
    with suspended_store(node):
        assert_killed_before_lease_expiry(singleton)
        assert not is_dead(plain_job.pid)
        with pytest.raises(Unavailable, match="cannot reach"):
            node.start(node.spec("late", "/bin/true", is_singleton=True))
    assert wait_until("the singleton is recorded as ended", lambda: node.job("single").status in TERMINAL_JOB_STATUSES)
    wait_until("singletons may run again", lambda: start_job(node, "next", is_singleton=True))
    node.stop("plain")
    node.stop("next")


@pytest.mark.timing
def test_singleton_is_killed_while_hostd_is_dead(node: LabNode) -> None:
    plain_job, singleton = (
        start_job(node, "plain-2", is_singleton=False),
        start_job(node, "single-2", is_singleton=True),
    )
    node.kill_daemon()
    assert_killed_before_lease_expiry(singleton)
    assert not is_dead(plain_job.pid)
    node.up()
    assert node.job("single-2").status in TERMINAL_JOB_STATUSES
    assert node.job("plain-2").status == "running"
    node.stop("plain-2")


def test_orphaned_singleton_is_killed_when_hostd_and_the_spawner_restart(node: LabNode) -> None:
    singleton = start_job(node, "single-3", is_singleton=True)
    spawner_pid = pid_of(node, "spawner")
    node.kill_daemon()
    os.kill(spawner_pid, signal.SIGKILL)
    node.up()
    assert node.job("single-3").status in TERMINAL_JOB_STATUSES
    assert is_dead(singleton.pid)


def test_singleton_with_a_restart_policy_is_refused(node: LabNode) -> None:
    with pytest.raises(Invalid, match="restart"):
        node.start(node.spec("both", "/bin/true", is_singleton=True, restart="always"))
