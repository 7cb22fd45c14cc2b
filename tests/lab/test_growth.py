"""A cluster grows from one node to five and shrinks back to one, without a failed request."""

from __future__ import annotations

import json

import pytest

from tests.lab.observers import http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1200),
]


def test_cluster_grows_to_five_nodes_and_shrinks_without_failed_requests(lab: Lab, node: Machine) -> None:
    with http_load("hello", [node.address]) as requests:
        grow_and_shrink(lab, node)
    print(f"{len(requests)} requests")
    assert requests
    assert not [request for request in requests if request.failure]


def grow_and_shrink(lab: Lab, node: Machine) -> None:
    def voter_count() -> int:
        return sum(
            member["raft_role"] in ("leader", "voter") for member in json.loads(node.run("hostd", "nodes", "--json"))
        )

    def job_host_ids() -> list[str]:
        return sorted(job["host_id"] for job in json.loads(node.run("flynn", "-a", "hello", "ps", "--json")))

    for count in (3, 5):
        while len(lab.machines()) < count:
            lab.add().run("sh", "-c", json.loads(node.run("hostd", "token", "--json"))["command"])
        wait_until(f"{count} nodes are voters", lambda count=count: voter_count() == count, 90)  # type: ignore[misc]
    wait_until("every node runs a router", lambda: len(node.run("flynn", "-a", "router", "ps", "-q").split()) == 5, 90)
    node.run("flynn", "-a", "hello", "scale", "web=5")
    # The first node starts with two jobs. One of them moves only once it is 30 seconds old.
    wait_until("each node runs one job", lambda: job_host_ids() == ["a", "b", "c", "d", "e"], 90)
    for machine in reversed(lab.machines()[1:]):
        node.run("hostd", "drain", machine.name)
        wait_until(f"{machine.name} is drained", lambda machine=machine: machine.name not in job_host_ids(), 90)  # type: ignore[misc]
        node.run("hostd", "remove", machine.name)
        cut_power([machine])
    wait_until("all jobs run on the last node", lambda: job_host_ids() == ["a"] * 5, 30)
    assert voter_count() == 1
