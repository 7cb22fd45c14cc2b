"""A cluster whose nodes are connected only by WireGuard, with one node behind NAT."""

from __future__ import annotations

import errno
import json
from collections.abc import Sequence

import pytest

from hostd.types.cluster import NodeStatus
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1200)]
NAT_RULES = """
table ip router {
    chain out { type nat hook postrouting priority srcnat; udp sport 51820 masquerade to :40000; }
    chain in { type filter hook input priority filter; udp dport 51820 ct state new drop; }
}
"""
"""Simulate a home router: rewrite the source port and drop unsolicited inbound packets."""
LARGE_FILE_SERVER_SCRIPT = "head -c 3000000 /dev/zero >/tmp/big; cd /tmp; exec python3 -m http.server $PORT"


@pytest.fixture(scope="module")
def nodes(lab: Lab, node: Machine) -> Sequence[Machine]:
    """Join two machines, the second behind NAT. Only the join port and WireGuard are open between machines."""
    lab.allow_only("tcp 1114", "udp 51820", "udp 40000")
    for _ in range(2):
        new_node = lab.add()
        if new_node.name == "c":
            new_node.run("nft", "-f", "-", stdin=NAT_RULES)
            new_node.run("sh", "-c", "mkdir -p /etc/hostd; echo 'mesh_mtu_bytes = 1400' >>/etc/hostd/hostd.toml")
        new_node.run("sh", "-c", json.loads(node.run("hostd", "token", "--mesh", "--json"))["command"])
    return lab.machines()


def nodes_by_id(machine: Machine) -> dict[str, NodeStatus]:
    return {node.id: node for node in machine.request("api/hostd.sock", "/nodes", list[NodeStatus])}


def hosts_of_app(node: Machine) -> set[str]:
    jobs = json.loads(node.run("flynn", "-a", "hello", "ps", "--json"))
    return {job["host_id"] for job in jobs if job["state"] == "up"}


def test_app_runs_on_all_nodes(nodes: Sequence[Machine]) -> None:
    wait_until(
        "all nodes are up", lambda: [member.is_up for member in nodes_by_id(nodes[2]).values()] == [True] * 3, 60
    )
    nodes[0].run("flynn", "-a", "hello", "scale", "web=4")
    wait_until("every node runs a job", lambda: hosts_of_app(nodes[0]) == {"a", "b", "c"}, 120)
    for member in nodes:
        wait_until(f"{member.name} serves", lambda member=member: is_serving(member), 30)  # type: ignore[misc]


def test_mesh_mtu_applies_to_the_device_and_to_jobs(nodes: Sequence[Machine]) -> None:
    for node, mtu in ((nodes[1], 1420), (nodes[2], 1400)):
        assert f" mtu {mtu} " in node.run("ip", "link", "show", "hostd0wg")
        assert int(node.run("hostd", "run", "--image", "stack", "--", "cat", "/sys/class/net/eth0/mtu")) == mtu


def test_large_packets_pass_between_jobs(nodes: Sequence[Machine]) -> None:
    assert_large_download(*nodes[1:])


def test_mesh_adapts_to_a_path_that_drops_large_packets(lab: Lab, nodes: Sequence[Machine]) -> None:
    def mtu_route_counts() -> list[int]:
        return [node.run("ip", "route", "show", "dev", "hostd0wg").count(" mtu ") for node in nodes]

    assert mtu_route_counts() == [0, 0, 0]
    lab.nft("add chain bridge lab small { type filter hook forward priority -1 ; }")
    try:
        lab.nft("add rule bridge lab small iifname != outside oifname != outside udp length > 1380 drop")
        wait_until("every route has a reduced MTU", lambda: mtu_route_counts() == [2, 2, 2], 60)
        assert_large_download(*nodes[1:])
        nodes[1].run("flynn", "-a", "hello", "env", "set", "LARGE=" + "x" * 8000)
    finally:
        lab.nft("flush chain bridge lab small")
    wait_until("the routes recover", lambda: mtu_route_counts() == [0, 0, 0], 90)


def assert_large_download(client_node: Machine, server_node: Machine) -> None:
    job_id = server_node.run(
        "hostd", "run", "-d", "-p", "--image", "stack", "--", "sh", "-c", LARGE_FILE_SERVER_SCRIPT
    ).strip()
    port = next(
        job["ports"][0] for job in json.loads(server_node.run("hostd", "ps", "--json")) if job["spec"]["id"] == job_id
    )
    url = f"http://{nodes_by_id(client_node)['c'].address}:{port}/big"
    download_command = f"curl -sS -m 20 --retry 5 --retry-connrefused {url} | wc -c"
    assert client_node.run("hostd", "run", "--image", "stack", "--", "sh", "-c", download_command).split() == [
        "3000000"
    ]
    server_node.run("hostd", "stop", job_id)


def test_job_reaches_another_nodes_router_but_not_its_internal_services(nodes: Sequence[Machine]) -> None:
    _, client_node, server_node = nodes
    probe = "import socket, sys; print(*(socket.socket().connect_ex((sys.argv[1], port)) for port in (80, 2222, 1115)))"
    command = ("python3", "-c", probe, nodes_by_id(client_node)[server_node.name].address)
    assert client_node.run(*command).split() == ["0", "0", "0"]
    assert client_node.run("hostd", "run", "--image", "stack", "--", *command).split() == [
        "0",
        "0",
        str(errno.ECONNREFUSED),
    ]


def test_deleted_wireguard_device_is_recreated(nodes: Sequence[Machine]) -> None:
    nodes[1].run("ip", "link", "del", "hostd0wg")
    wait_until("the device is recreated", lambda: nodes[1].try_run("wg", "show", "hostd0wg").status == 0, 30)
    wait_until("the node reaches its peer", lambda: can_reach(nodes[1], nodes[2]), 30)


def can_reach(machine: Machine, other: Machine) -> bool:
    """Return whether one node can connect to the Raft port of another."""
    connect = "import socket, sys; socket.create_connection((sys.argv[1], 4001), 2)"
    return machine.try_run("python3", "-c", connect, nodes_by_id(other)[other.name].address).status == 0


def test_cluster_recovers_from_power_cut(nodes: Sequence[Machine]) -> None:
    cut_power(nodes)
    for node in reversed(nodes):
        node.power_on()
        if node.name == "c":
            node.run("nft", "-f", "-", stdin=NAT_RULES)
    wait_until("the app serves", lambda: is_serving(nodes[0]), 120)
    wait_until("every node runs a job again", lambda: hosts_of_app(nodes[0]) == {"a", "b", "c"}, 120)


def test_removed_node_is_no_longer_a_peer(nodes: Sequence[Machine]) -> None:
    first, second, removed_node = nodes
    key = nodes_by_id(first)["c"].mesh_key
    assert all(key in node.run("wg", "show", "hostd0wg", "peers") for node in (first, second))
    first.run("hostd", "remove", "c")
    for node in (first, second):
        wait_until(
            "the removed node's key is deleted",
            lambda node=node: key not in node.run("wg", "show", "hostd0wg", "peers"),  # type: ignore[misc]
        )
    removed_node.run("hostd", "down")
    assert "hostd0wg" not in removed_node.run("ip", "link")
    assert "wireguard-go" not in removed_node.run("ps", "-A", "-o", "comm")
