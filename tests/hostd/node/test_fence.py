"""A singleton ends before the cluster may start it elsewhere: on a host that is cut off, and on one without hostd."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from discovery.wire.errors import Invalid, Unavailable
from hostd.node.registry import FENCE_S, LEASE_S
from hostd.types import ENDED, Job
from tests.support.waiting import wait_until
from vagrant.lab.node import Node, is_dead, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with up_node(3) as made:
        yield made


def running(node: Node, job_id: str, *, is_singleton: bool) -> Job:
    spec = node.spec(job_id, "/bin/sleep", "600", is_singleton=is_singleton)
    wait_until("it is taken, as soon as a new hostd has a lease", lambda: node.start(spec))
    return wait_until(f"{job_id} runs", lambda: job if (job := node.job(job_id)).status == "running" else None)


def pid_of(node: Node, part: str) -> int:
    return int(node.status().features[part].removeprefix("pid "))


@contextmanager
def store_away(node: Node) -> Iterator[None]:
    """Hold the node's store still: to hostd this is the same as a broken network."""
    pid = pid_of(node, "discovery")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def ends_in_time(job: Job) -> None:
    began = time.monotonic()
    wait_until(f"{job.spec.id} is dead", lambda: is_dead(job.pid), LEASE_S)
    assert time.monotonic() - began < LEASE_S, "another host may have started it by now"


def test_a_host_that_cannot_renew_its_lease_ends_its_singletons_only(node: Node) -> None:
    plain, single = running(node, "plain", is_singleton=False), running(node, "single", is_singleton=True)
    time.sleep(FENCE_S + 1)  # renewals keep it alive
    assert not is_dead(single.pid)
    with store_away(node):
        ends_in_time(single)
        assert not is_dead(plain.pid)
        with pytest.raises(Unavailable, match="cannot reach"):
            node.start(node.spec("late", "/bin/true", is_singleton=True))
    assert wait_until("its end is known", lambda: node.job("single").status in ENDED)
    wait_until("singletons may run again", lambda: running(node, "next", is_singleton=True))
    node.stop("plain")
    node.stop("next")


def test_a_singleton_ends_even_if_hostd_is_dead_and_stays_so(node: Node) -> None:
    plain, single = running(node, "plain-2", is_singleton=False), running(node, "single-2", is_singleton=True)
    node.kill_daemon()
    ends_in_time(single)
    assert not is_dead(plain.pid)
    node.up()
    assert node.job("single-2").status in ENDED
    assert node.job("plain-2").status == "running"
    node.stop("plain-2")


def test_a_singleton_that_hostd_and_spawner_left_alone_is_ended_when_they_return(node: Node) -> None:
    single = running(node, "single-3", is_singleton=True)
    spawner = pid_of(node, "spawner")
    node.kill_daemon()
    os.kill(spawner, signal.SIGKILL)
    node.up()
    assert node.job("single-3").status in ENDED
    assert is_dead(single.pid)


def test_only_a_scheduler_may_start_a_singleton_again(node: Node) -> None:
    with pytest.raises(Invalid, match="restart"):
        node.start(node.spec("both", "/bin/true", is_singleton=True, restart="always"))
