"""Tests for a node's identity across address changes, removal, forced recovery and rejoining."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Iterator
from functools import partial

import msgspec
import pytest

from discovery.types import Instance
from discovery.wire.errors import Conflict, ServiceError, Unauthorized
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.types.cluster import HostStatus, JoinRequest, NodeStatus, Roster
from tests.lab.snapshots import is_serving
from tests.lab.support import doctor_findings
from tests.support.hints import ends_problem, hint_command
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1200),
]
VOLUME_DIR = "/var/lib/hostd/volumes/marker"


@pytest.fixture(autouse=True)
def print_daemon_logs(lab: Lab, three_nodes: list[Machine]) -> Iterator[None]:
    """Print the daemons' logs, which pytest shows if the test fails."""
    yield
    for machine in lab.machines():
        if machine.pid:
            logs = ("/var/lib/hostd/hostd.log", "/var/lib/hostd/discovery.log")
            print(f"===== {machine.name}\n{machine.try_run('tail', '-n', '30', *logs).text}")


def status(machine: Machine) -> HostStatus:
    return machine.request("api/hostd.sock", "/status", HostStatus)


def all_nodes_up(machine: Machine, names: str) -> bool:
    nodes = machine.request("api/hostd.sock", "/nodes", list[NodeStatus])
    are_voters = len(names) < 3 or all(node.raft_role in ("leader", "voter") for node in nodes)
    return "".join(node.id for node in nodes) == names and all(node.is_up for node in nodes) and are_voters


def is_deactivated(machine: Machine, reason: str) -> bool:
    host_status = status(machine)
    is_reported = any(
        condition.kind == "removed" and reason in condition.message for condition in host_status.conditions
    )
    return is_reported and not host_status.running_job_count and ":4001 " not in machine.run("ss", "-Hltn")


def create_join_token(machine: Machine) -> dict[str, str]:
    return dict(json.loads(machine.run("hostd", "token", "--json")))


def unverified_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def test_node_rejoins_after_an_address_change(lab: Lab) -> None:
    a, status_before = lab["a"], status(lab["a"])
    cut_power([lab["c"]])  # the quorum now needs node a, and node c misses the change
    a.change_address()
    started_s = time.monotonic()
    wait_until("node a serves", partial(is_serving, a), 90)
    lab["c"].power_on()
    for machine in lab.machines():
        wait_until(f"{machine.name} sees all nodes", partial(all_nodes_up, machine, "abc"), 90)
        wait_until(f"{machine.name} serves", partial(is_serving, machine), 90)
    print(f"recovered after {time.monotonic() - started_s:.1f} s")
    status_seen_by_c = lab["c"].request("api/hostd.sock", "/nodes", list[NodeStatus])[0]
    assert (status_seen_by_c.address, status_seen_by_c.uuid) == (a.address, status_before.uuid)
    assert (
        (status(a).cluster_id, status(a).generation) == (status_before.cluster_id, status_before.generation) != ("", "")
    )
    assert a.address in lab["c"].run("curl", "-sf", "--unix-socket", "/run/hostd/api/nodes/a.sock", "http://a/status")
    with pytest.raises(ServiceError):  # a client without a node's key fails in the handshake
        SyncHttpClient(f"https://{a.address}:1115", tls=unverified_tls_context()).request("GET", "/ping")


@ends_problem("removed")
def test_removed_node_stops_its_jobs_and_rejoins_with_its_volumes(lab: Lab) -> None:
    b, c, old_uuid = lab["b"], lab["c"], status(lab["c"]).uuid
    c.run("mkdir", VOLUME_DIR)
    assert "hostd rotate" in b.run("hostd", "remove", "c")
    started_s = time.monotonic()
    for service in ("hostd", "controller", "router"):
        instances = b.request("discovery/discovery.sock", f"/services/{service}/instances", list[Instance])
        assert c.address not in [instance.host for instance in instances]
    wait_until("node c has stopped its jobs", partial(is_deactivated, c, "was removed"), 30)
    print(f"stopped its jobs after {time.monotonic() - started_s:.1f} s")
    assert "was removed" in c.run("hostd", "status")
    refusal = c.try_run("hostd", "purge")
    assert (refusal.status, "marker" in refusal.out) == (64, True)
    c.run("sh", stdin=create_join_token(b)["command"])
    wait_until("node c has rejoined", partial(all_nodes_up, b, "abc"), 90)
    wait_until("node c serves", partial(is_serving, c), 90)
    c.run("test", "-d", VOLUME_DIR)
    assert status(c).uuid != old_uuid


def test_token_admits_one_machine_and_is_revoked_on_its_removal(lab: Lab) -> None:
    cut_power([lab["c"]])
    lab["b"].run("hostd", "remove", "c")
    c, join_token = lab.rebuild("c"), create_join_token(lab["b"])
    c.run("sh", stdin=join_token["command"])
    wait_until("the rebuilt node is up", partial(all_nodes_up, lab["b"], "abc"), 90)
    roster = msgspec.json.decode(c.run("cat", "/var/lib/hostd/nodes.json"), type=Roster)
    roster_entry = roster.nodes["c"]
    cloned_request = JoinRequest(
        host_id="c", uuid=roster_entry.uuid, certificate=roster_entry.certificate, secret="0" * 32,
        address=roster_entry.address, mesh_key="A" * 43 + "=", mesh_port=51820,
    )  # fmt: skip
    client = SyncHttpClient(
        join_token["url"].removesuffix("/join"), key=join_token["secret"], tls=unverified_tls_context()
    )
    with pytest.raises(Conflict, match=r"\bc\b"):
        client.request("POST", "/join", body=cloned_request, query={"cluster_version": str(MAX_CLUSTER_VERSION)})
    cut_power([c])
    lab["b"].run("hostd", "remove", "c")
    with pytest.raises(Unauthorized, match=r"\bc\b"):
        client.request("GET", "/join")
    c.power_on()
    wait_until("node c detects its removal at boot", partial(is_deactivated, c, "was removed"), 60)
    c.run("sh", stdin=create_join_token(lab["b"])["command"])
    wait_until("node c has rejoined", partial(all_nodes_up, c, "abc"), 90)


@ends_problem("node-superseded")
def test_old_majority_stops_its_jobs_after_force_new_cluster(lab: Lab) -> None:
    a, b, c = lab.machines()
    status_before = status(c)
    cut_power([a, b])
    output = c.run("hostd", "discovery", "force-new-cluster", "--accept-data-loss", "--ignore-leader")
    assert "hostd remove" in output
    assert status(c).cluster_id == status_before.cluster_id
    assert status(c).generation != status_before.generation
    for old_node in (a, b):
        old_node.power_on()
    for old_node in (a, b):
        wait_until(f"{old_node.name} has stopped its jobs", partial(is_deactivated, old_node, "old generation"), 60)
    assert "hostd remove b" in b.try_run("sh", stdin=create_join_token(c)["command"]).text
    hints = {item["node"]: item["hint"] for item in doctor_findings(c) if item["kind"] == "node-superseded"}
    for name in "ab":
        c.run(*hint_command(hints[name], "remove"), "--force")  # a and b may have the only copies of a blob
    wait_until("the problems end", lambda: "node-superseded" not in str(doctor_findings(c)), 30)
    b.run("sh", stdin=create_join_token(c)["command"])
    wait_until("node b has rejoined", partial(all_nodes_up, c, "bc"), 90)
    assert status(b).generation == status(c).generation


def test_purge_removes_volumes_program_and_bridge_from_a_joined_node(lab: Lab) -> None:
    b = lab["b"]
    b.run("mkdir", "-p", VOLUME_DIR)
    failure = b.try_run("hostd", "purge", "--yes")  # A lab mounts the layers read-only.
    assert (failure.status, "marker" in failure.out, "purge again" in failure.text) == (1, True, True)
    b.run("sh", "-c", "umount /var/lib/hostd/images /var/lib/hostd/layers/*/")
    b.run("hostd", "purge", "--yes")
    assert [path for path in (VOLUME_DIR, "/opt/hostd/venv") if (b.root / path[1:]).exists()] == []
    assert "hostd0" not in b.run("ip", "link")
