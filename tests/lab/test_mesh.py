"""Machines that reach each other by WireGuard alone are a cluster, also from behind NAT, and after a power cut."""

from __future__ import annotations

import errno
import json
from collections.abc import Sequence

import pytest

from hostd.types import NodeStatus
from tests.lab.conftest import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1200)]
NAT = """
table ip router {
    chain out { type nat hook postrouting priority srcnat; udp sport 51820 masquerade to :40000; }
    chain in { type filter hook input priority filter; udp dport 51820 ct state new drop; }
}
"""
"""What a home router does to the machine behind it: another port outside, and nobody gets in uninvited."""
BIG = "head -c 3000000 /dev/zero >/tmp/big; cd /tmp; exec python3 -m http.server $PORT"


@pytest.fixture(scope="module")
def nodes(lab: Lab, node: Machine) -> Sequence[Machine]:
    """Two more machines, the second behind NAT. Between all of them only the door and WireGuard are open."""
    lab.allow_only("tcp 1114", "udp 51820", "udp 40000")
    for _ in range(2):
        joining = lab.add()
        if joining.name == "c":
            joining.run("nft", "-f", "-", stdin=NAT)
            joining.run("sh", "-c", "mkdir -p /etc/hostd; echo 'mesh_mtu = 1400' >>/etc/hostd/hostd.toml")
        joining.run("sh", "-c", json.loads(node.run("hostd", "token", "--mesh", "--json"))["line"])
    return lab.machines()


def seen_by(machine: Machine) -> dict[str, NodeStatus]:
    return {node.id: node for node in machine.request("api/hostd.sock", "/nodes", list[NodeStatus])}


def hosts_of_app(node: Machine) -> set[str]:
    jobs = json.loads(node.run("flynn", "-a", "hello", "ps", "--json"))
    return {job["host_id"] for job in jobs if job["state"] == "up"}


def test_an_app_runs_on_all_nodes(nodes: Sequence[Machine]) -> None:
    wait_until("all are up", lambda: [each.is_up for each in seen_by(nodes[2]).values()] == [True] * 3, 60)
    nodes[0].run("flynn", "-a", "hello", "scale", "web=4")
    wait_until("each has a process", lambda: hosts_of_app(nodes[0]) == {"a", "b", "c"}, 120)
    for each in nodes:
        wait_until(f"{each.name} serves", lambda each=each: is_serving(each), 30)  # type: ignore[misc]


def test_mesh_mtu_applies_to_the_device_and_to_jobs(nodes: Sequence[Machine]) -> None:
    for node, mtu in ((nodes[1], 1420), (nodes[2], 1400)):
        assert f" mtu {mtu} " in node.run("ip", "link", "show", "hostd0wg")
        assert int(node.run("hostd", "run", "--image", "stack", "--", "cat", "/sys/class/net/eth0/mtu")) == mtu


def test_large_packets_pass_between_jobs(nodes: Sequence[Machine]) -> None:
    assert_large_download(*nodes[1:])


def test_mesh_adapts_to_a_path_that_drops_large_packets(lab: Lab, nodes: Sequence[Machine]) -> None:
    def limits() -> list[int]:
        return [node.run("ip", "route", "show", "dev", "hostd0wg").count(" mtu ") for node in nodes]

    assert limits() == [0, 0, 0]
    lab.nft("add chain bridge lab small { type filter hook forward priority -1 ; }")
    try:
        lab.nft("add rule bridge lab small iifname != outside oifname != outside udp length > 1380 drop")
        wait_until("every route is limited", lambda: limits() == [2, 2, 2], 60)
        assert_large_download(*nodes[1:])
        nodes[1].run("flynn", "-a", "hello", "env", "set", "LARGE=" + "x" * 8000)
    finally:
        lab.nft("flush chain bridge lab small")
    wait_until("the routes recover", lambda: limits() == [0, 0, 0], 90)


def assert_large_download(near: Machine, far: Machine) -> None:
    id = far.run("hostd", "run", "-d", "-p", "--image", "stack", "--", "sh", "-c", BIG).strip()
    port = next(job["ports"][0] for job in json.loads(far.run("hostd", "ps", "--json")) if job["spec"]["id"] == id)
    get = f"curl -sS -m 20 --retry 5 --retry-connrefused http://{seen_by(near)['c'].address}:{port}/big | wc -c"
    assert near.run("hostd", "run", "--image", "stack", "--", "sh", "-c", get).split() == ["3000000"]
    far.run("hostd", "stop", id)


def test_a_job_reaches_another_nodes_router_but_not_its_own_services(nodes: Sequence[Machine]) -> None:
    _, near, far = nodes
    probe = "import socket, sys; print(*(socket.socket().connect_ex((sys.argv[1], port)) for port in (80, 2222, 1115)))"
    command = ("python3", "-c", probe, seen_by(near)[far.name].address)
    assert near.run(*command).split() == ["0", "0", "0"]
    assert near.run("hostd", "run", "--image", "stack", "--", *command).split() == ["0", "0", str(errno.ECONNREFUSED)]


def test_a_device_that_is_lost_comes_back(nodes: Sequence[Machine]) -> None:
    nodes[1].run("ip", "link", "del", "hostd0wg")
    wait_until("it is there again", lambda: nodes[1].try_run("wg", "show", "hostd0wg").status == 0, 30)
    wait_until("the others are reached", lambda: is_reaching(nodes[1], nodes[2]), 30)


def is_reaching(machine: Machine, other: Machine) -> bool:
    """Tell whether one node can open a connection to another one's member of the store."""
    knock = "import socket, sys; socket.create_connection((sys.argv[1], 4001), 2)"
    return machine.try_run("python3", "-c", knock, seen_by(other)[other.name].address).status == 0


def test_a_cluster_comes_back_from_a_power_cut(nodes: Sequence[Machine]) -> None:
    cut_power(nodes)
    for node in reversed(nodes):
        node.power_on()
        if node.name == "c":
            node.run("nft", "-f", "-", stdin=NAT)
    wait_until("the app serves", lambda: is_serving(nodes[0]), 120)
    wait_until("every process is back", lambda: hosts_of_app(nodes[0]) == {"a", "b", "c"}, 120)


def test_a_node_that_was_removed_is_no_peer(nodes: Sequence[Machine]) -> None:
    first, second, gone = nodes
    key = seen_by(first)["c"].mesh_key
    assert all(key in node.run("wg", "show", "hostd0wg", "peers") for node in (first, second))
    first.run("hostd", "remove", "c")
    for node in (first, second):
        wait_until("its key is out", lambda node=node: key not in node.run("wg", "show", "hostd0wg", "peers"))  # type: ignore[misc]
    gone.run("hostd", "down")
    assert "hostd0wg" not in gone.run("ip", "link")
    assert "wireguard-go" not in gone.run("ps", "-A", "-o", "comm")
