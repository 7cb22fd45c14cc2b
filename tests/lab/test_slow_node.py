"""A node with a fifth of a core admits a second node and deploys an app, without losing a lease or a request."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.etcd import replies
from discovery.tables import INSTANCES
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.node.registry import LEASE_TTL_S
from hostd.tables import CONTROLLER_LEADER
from tests.lab.observers import http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(2400),
]

PUSH_SCRIPT = """
set -e
export GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
git clone -q hello second
cd second
flynn create second
git push -q flynn HEAD:main
"""


def leased_keys(machine: Machine, prefix: str) -> dict[str, tuple[int, int]]:
    """Return the lease ID and the creation revision of each key. Neither is ever used again once it is lost."""
    client = SyncHttpClient(f"unix://{machine.root}/var/lib/hostd/run/discovery/discovery.sock", timeout_s=30)
    body = {"key": prefix.encode(), "range_end": prefix.encode() + b"\xff"}
    reply = replies.decode(client.request("POST", "/v3/kv/range", body=body), replies.Reply)
    return {kv.key.decode(): (kv.lease, kv.create_revision) for kv in reply.kvs if kv.lease}


def test_slow_node_keeps_its_leases_and_serves_every_request(lab: Lab, node: Machine) -> None:
    # An app's jobs may move to the new node, but these stay.
    prefixes = [CONTROLLER_LEADER.key(), *(INSTANCES.key(f"{name}/") for name in ("hostd", "controller", "router"))]
    wait_until("the platform is up", lambda: all(leased_keys(node, prefix) for prefix in prefixes), 90)
    expected = {key: ids for prefix in prefixes for key, ids in leased_keys(node, prefix).items()}
    second_node = lab.add()
    node.limit_cpu(0.2)
    started_s = time.monotonic()
    with http_load("hello", [node.address], interval_s=0.2) as requests, ThreadPoolExecutor(1) as threads:
        join_command = json.loads(node.run("hostd", "token", "--json"))["command"]
        push = threads.submit(node.run, "bash", "-c", PUSH_SCRIPT, timeout_s=1200)
        second_node.run("sh", "-c", join_command, timeout_s=1200)
        expected |= wait_until(
            "it has joined", lambda: leased_keys(node, INSTANCES.key(f"hostd/{second_node.name}")), 120
        )
        push.result()
        wait_until("both nodes run a router", lambda: len(leased_keys(node, INSTANCES.key("router/"))) == 2, 300)
        node.run("curl", "-fsS", "-H", "Host: second.flynn.test", f"http://{node.address}/")
        time.sleep(LEASE_TTL_S)  # A lease whose renewal was missed at the very end must have time to expire.
    slowest_s = max(request.duration_s for request in requests)
    print(f"{time.monotonic() - started_s:.0f} s, {len(requests)} requests, the slowest in {slowest_s:.1f} s")
    assert node.throttled_period_count() > 50, "the limit must have slowed the node down"
    current = leased_keys(node, "/")
    assert {key: current.get(key) for key in expected} == expected
    assert not [request for request in requests if request.failure]
