"""Network partitions of three nodes: a minority never accepts writes, and a singleton never runs twice."""

from __future__ import annotations

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations, permutations

import pytest

from discovery.types import StoreStatus
from tests.lab.conftest import has_full_formation
from tests.lab.observers import SingletonMonitor, http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
NODE_NAMES = "abc"
LINK_DIRECTIONS = list(permutations(NODE_NAMES, 2))
PARTITIONS = {
    **{f"{node} isolated": [direction for direction in LINK_DIRECTIONS if node in direction] for node in NODE_NAMES},
    **{f"{a} and {b} disconnected": [(a, b), (b, a)] for a, b in combinations(NODE_NAMES, 2)},
    **{f"{a} to {b} blocked": [(a, b)] for a, b in LINK_DIRECTIONS},
    "all isolated": LINK_DIRECTIONS,
}
"""The (sender, receiver) pairs whose packets are dropped. `make partition-test` runs all of them."""
DEFAULT_PARTITIONS = ("a isolated", "b and c disconnected", "a to b blocked", "all isolated")
LEASE_EXPIRY_S = 12.0


@pytest.mark.parametrize("partition", PARTITIONS if os.environ.get("PARTITIONS") == "all" else DEFAULT_PARTITIONS)
def test_minority_rejects_writes_and_cluster_recovers(lab: Lab, monitor: SingletonMonitor, partition: str) -> None:
    cut_directions, machines = PARTITIONS[partition], lab.machines()
    linked_pairs = [{a, b} for a, b in combinations(NODE_NAMES, 2) if not {(a, b), (b, a)} & {*cut_directions}]
    # These nodes are in the majority regardless of which node is the leader.
    majority_nodes = set.intersection(*linked_pairs) if linked_pairs else set()
    isolated_nodes = {*NODE_NAMES}.difference(*linked_pairs)
    apps = {machine.name: f"of-{machine.name}-{time.monotonic_ns()}" for machine in machines}

    with http_load("page", [machine.address for machine in machines]) as requests:
        wait_until("requests are served", lambda: len(requests) > 20)
        for sender, receiver in cut_directions:
            lab.cut(sender, receiver, is_one_way=True)
        cut_at_s = time.monotonic()
        time.sleep(LEASE_EXPIRY_S)
        leaderless_nodes = {
            m.name for m in machines if not m.request("discovery/discovery.sock", "/status", StoreStatus).leader_id
        }
        for name in majority_nodes:
            wait_until(
                "all jobs run in the majority",
                lambda name=name: has_full_formation(lab[name], excluded_nodes=leaderless_nodes),  # type: ignore[misc]
                60,
            )
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(lambda machine: machine.try_run("flynn", "create", apps[machine.name]), machines))
        assert monitor.is_silent() == (not majority_nodes)
        lab.heal()
    healed_at_s = time.monotonic()
    wait_until(
        "doctor finds no problems",
        lambda: all(m.try_run("hostd", "doctor").status == 0 for m in machines),
        120,
    )
    wait_until("the formation is complete", lambda: has_full_formation(lab["a"]), 60)
    print(
        f"{partition}: {leaderless_nodes or 'no node'} was leaderless, "
        f"recovered in {time.monotonic() - healed_at_s:.1f} s"
    )

    successful_nodes = {machine.name for machine, attempt in zip(machines, results, strict=True) if attempt.status == 0}
    assert majority_nodes <= successful_nodes <= {*NODE_NAMES} - isolated_nodes, results
    assert all("quorum" in attempt.text for attempt in results if attempt.status), results
    existing_apps = {app["name"] for app in json.loads(lab["a"].run("flynn", "apps", "--json"))}
    assert successful_nodes == {name for name, app in apps.items() if app in existing_apps}
    assert not [request for request in requests if request.failure and request.started_s > cut_at_s]
    assert not monitor.overlaps()
