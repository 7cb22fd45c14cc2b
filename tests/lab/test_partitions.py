"""Three nodes, and every way in which they may not hear each other: no minority acts, and nothing runs twice."""

from __future__ import annotations

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations, permutations

import pytest

from discovery.types import StoreStatus
from tests.lab.conftest import is_whole
from tests.lab.observers import SingletonMonitor, http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1800)]
NODES = "abc"
WAYS = list(permutations(NODES, 2))
PARTITIONS = {
    **{f"{node} alone": [way for way in WAYS if node in way] for node in NODES},
    **{f"{a} and {b} apart": [(a, b), (b, a)] for a, b in combinations(NODES, 2)},
    **{f"{a} not to {b}": [(a, b)] for a, b in WAYS},
    "all apart": WAYS,
}
"""From whom to whom no packet gets. `make partition-test` goes through all."""
SOME = ("a alone", "b and c apart", "a not to b", "all apart")
LEASES_END_S = 12.0


@pytest.mark.parametrize("partition", PARTITIONS if os.environ.get("PARTITIONS") == "all" else SOME)
def test_no_minority_acts_and_all_heals_by_itself(lab: Lab, witness: SingletonMonitor, partition: str) -> None:
    cut, machines = PARTITIONS[partition], lab.machines()
    linked = [{a, b} for a, b in combinations(NODES, 2) if not {(a, b), (b, a)} & {*cut}]
    in_majority = set.intersection(*linked) if linked else set()  # whoever leads
    alone = {*NODES}.difference(*linked)
    apps = {machine.name: f"of-{machine.name}-{time.monotonic_ns()}" for machine in machines}

    with http_load("page", [machine.address for machine in machines]) as visits:
        wait_until("visitors are served", lambda: len(visits) > 20)
        for sender, receiver in cut:
            lab.cut(sender, receiver, is_one_way=True)
        cut_at = time.monotonic()
        time.sleep(LEASES_END_S)
        lost = {m.name for m in machines if not m.request("discovery/discovery.sock", "/status", StoreStatus).leader_id}
        for name in in_majority:
            wait_until("all run on the majority's side", lambda name=name: is_whole(lab[name], without=lost), 60)  # type: ignore[misc]
        with ThreadPoolExecutor() as pool:
            said = list(pool.map(lambda machine: machine.try_run("flynn", "create", apps[machine.name]), machines))
        assert witness.is_silent() == (not in_majority)
        lab.heal()
    healed_at = time.monotonic()
    wait_until("all are well", lambda: all(m.run("hostd", "doctor") == "No problems found.\n" for m in machines), 120)
    wait_until("all is whole", lambda: is_whole(lab["a"]), 60)
    print(f"{partition}: {lost or 'nobody'} lost, whole {time.monotonic() - healed_at:.1f} s after it healed")

    done = {machine.name for machine, each in zip(machines, said, strict=True) if each.status == 0}
    assert in_majority <= done <= {*NODES} - alone, said
    assert all("quorum" in each.text for each in said if each.status), said
    there = {app["name"] for app in json.loads(lab["a"].run("flynn", "apps", "--json"))}
    assert done == {name for name, app in apps.items() if app in there}
    assert not [visit for visit in visits if visit.failure and visit.at_s > cut_at]
    assert not witness.overlaps()
