"""Three real nodes: jobs spread, leave a drained node, and are replaced where one is lost; no singleton runs twice."""

from __future__ import annotations

import time

import pytest

from tests.lab.conftest import is_whole, jobs_of
from tests.lab.observers import SingletonMonitor, http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import cut_power

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1200)]
ELSEWHERE_S = 20.0
"""Within this time the jobs of a lost node have to run on others."""


def test_jobs_spread_and_every_node_serves(lab: Lab, witness: SingletonMonitor) -> None:
    for name in "bc":
        lab["a"].run("hostd", "tag", name, "clock=yes")
    lab["a"].run("flynn", "-a", "page", "scale", "clock=1,clock=yes")
    wait_until("a page is on each node", lambda: jobs_of(lab["a"])[0] == ["a", "b", "c"], 90)
    assert jobs_of(lab["a"])[1] in (["b"], ["c"])
    with http_load("page", [machine.address for machine in lab.machines()]) as visits:
        wait_until("visitors are served", lambda: len(visits) > 100)
    assert not [visit for visit in visits if visit.failure]
    assert not witness.overlaps()


@pytest.mark.parametrize("lost", ["the clock's node", "the first node"])
def test_a_lost_node_takes_only_requests_under_way_with_it(lab: Lab, witness: SingletonMonitor, lost: str) -> None:
    gone = lab["a" if "first" in lost else jobs_of(lab["a"])[1][0]]
    others = [machine for machine in lab.machines() if machine != gone]
    addresses = [machine.address for machine in others] * 4
    with http_load("page", addresses, "/slow") as visits, http_load("page", addresses, keep_alive=True) as kept:
        wait_until("all visitors are served", lambda: min(len(visits), len(kept)) > 100)
        cut_power([gone])
        gone_at = time.monotonic()
        started_s = time.monotonic()
        wait_until("all run elsewhere", lambda: is_whole(others[0], without={gone.name}), ELSEWHERE_S)
        took_s = time.monotonic() - started_s
    failed = [visit for visit in [*visits, *kept] if visit.failure]
    print(f"{lost}: replaced after {took_s:.1f} s; {len(failed)} of {len(visits) + len(kept)} requests failed")
    assert all(visit.at_s < gone_at for visit in failed), failed
    gone.power_on()
    wait_until("it is used again", lambda: jobs_of(others[0])[0] == ["a", "b", "c"], 90)
    assert is_whole(others[0])
    assert not witness.overlaps()


def test_a_drained_node_is_left_by_its_jobs_and_used_again(lab: Lab, witness: SingletonMonitor) -> None:
    lab["a"].run("hostd", "drain", "c")
    wait_until("they have moved", lambda: is_whole(lab["a"], without={"c"}), 30)
    lab["a"].run("hostd", "undrain", "c")
    lab["a"].run("flynn", "-a", "page", "scale", "web=5")
    assert "c" in jobs_of(lab["a"])[0]
    assert len(witness.lifetimes) > 1
    assert not witness.overlaps()
