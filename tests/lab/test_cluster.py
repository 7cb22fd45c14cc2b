"""A multi-node cluster: joining, isolation from non-members, and a push whose node is lost."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from hostd.types.cluster import NodeStatus
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ProcessResult

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1200)]
PORT_SCAN_SCRIPT = """
import json, socket, sys
open_ports = []
for port in json.loads(sys.argv[2]):
    try:
        socket.create_connection((sys.argv[1], port), 1).close()
        open_ports.append(port)
    except OSError:
        pass
print(json.dumps(open_ports))
"""


@pytest.fixture(scope="module")
def nodes(lab: Lab, node: Machine) -> Sequence[Machine]:
    """Join two machines that have only Debian. Their uplink is blocked, so they must download from the cluster."""
    for _ in range(2):
        new_node, started_s = lab.add(is_empty=True), time.monotonic()
        lab.nft(f"add rule bridge lab cut iifname {new_node.link} oifname outside drop")
        new_node.run("sh", "-c", join_command(node))
        join_time_s = time.monotonic() - started_s
        wait_until("the new node serves the app", partial(is_serving, new_node), 180)
        print(f"{new_node.name} joined after {join_time_s:.1f} s and served after {time.monotonic() - started_s:.1f} s")
        lab.heal()
    return lab.machines()


def join_command(node: Machine) -> str:
    return str(json.loads(node.run("hostd", "token", "--json"))["command"])


def join(machine: Machine, command: str) -> int:
    return machine.try_run("sh", "-c", command).status


def node_list(machine: Machine) -> list[NodeStatus]:
    return machine.request("api/hostd.sock", "/nodes", list[NodeStatus])


def hosts_of_app(node: Machine, app: str = "hello") -> list[str]:
    jobs = json.loads(node.run("flynn", "-a", app, "ps", "--json"))
    return sorted(job["host_id"] for job in jobs if job["state"] == "up")


def test_app_runs_on_all_nodes(nodes: Sequence[Machine]) -> None:
    wait_until("all nodes are up", lambda: all(member.is_up for member in node_list(nodes[2])), 60)
    nodes[0].run("flynn", "-a", "hello", "scale", "web=4")
    wait_until("every node runs a job", lambda: set(hosts_of_app(nodes[0])) == {member.name for member in nodes}, 120)
    assert is_serving(nodes[0])


def test_push_survives_loss_of_the_receiving_node(nodes: Sequence[Machine]) -> None:
    client_node, lost_node = nodes[0], nodes[1]

    def git(command: str) -> ProcessResult:
        ssh = "GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new' EMAIL=me@lab.test"
        return client_node.try_run("bash", "-c", f"export {ssh}; {command}", cwd="/root/hello")

    def all_nodes_accept_pushes() -> bool:
        names = [member.name for member in nodes]
        return all(hosts_of_app(client_node, app) == names for app in ("gitreceive", "blobstore"))

    wait_until("every node accepts pushes", all_nodes_accept_pushes, 180)
    push = git(f"git commit --allow-empty -qm more; git push ssh://git@{lost_node.address}:2222/hello.git main")
    assert push.status == 0, push.text
    cut_power([lost_node])
    wait_until(
        "the other nodes have the commit",
        lambda: git("git ls-remote flynn main | grep $(git rev-parse main)").status == 0,
        60,
    )
    git("git commit --allow-empty -qm next")
    wait_until("the next push succeeds", lambda: git("git push flynn main").status == 0, 120)
    lost_node.power_on()
    wait_until("every node accepts pushes", all_nodes_accept_pushes, 180)


def test_token_admits_only_one_machine(lab: Lab, nodes: Sequence[Machine]) -> None:
    command = join_command(nodes[1])
    first, second = lab.add(is_empty=True), lab.add(is_empty=True)
    assert join(first, command.replace(command.split("'")[1], f"sha256//{'A' * 43}=")) == 1, (
        "a wrong key pin was accepted"
    )
    assert join(first, command) == 0
    assert join(first, command) == 0  # a retry, as after a dropped SSH session
    # The reason varies. A used token is refused for two minutes. After that, it is deleted and the port is closed.
    assert join(second, command) != 0
    assert second.name not in [member.id for member in node_list(nodes[0])]
    nodes[0].run("hostd", "remove", first.name)
    assert first.name not in [member.id for member in node_list(nodes[0])]
    wait_until("the removed node is blocked", lambda: not scan_ports(first, nodes[0], [1113, 4001]), 30)
    cut_power([first, second])


def scan_ports(external_machine: Machine, machine: Machine, ports: Sequence[int]) -> list[int]:
    open_ports: list[int] = json.loads(
        external_machine.run("python3", "-c", PORT_SCAN_SCRIPT, machine.address, json.dumps(ports))
    )
    return open_ports


def test_non_member_reaches_only_public_ports(lab: Lab, nodes: Sequence[Machine]) -> None:
    external_machine = lab.add(is_empty=True)
    for node in nodes:
        listening_ports = {int(line.split()[3].rpartition(":")[2]) for line in node.run("ss", "-Hltn").splitlines()}
        published_ports = [port for job in json.loads(node.run("hostd", "ps", "--json")) for port in job["ports"]]
        assert {1113, 4001} <= listening_ports
        assert set(scan_ports(external_machine, node, sorted(listening_ports | set(published_ports)))) <= {
            80,
            443,
            1114,
            1115,
            2222,
        }
    cut_power([external_machine])


def test_join_resumes_after_a_power_cut(lab: Lab, node: Machine) -> None:
    command, new_node = join_command(node), lab.add()
    with ThreadPoolExecutor() as threads:
        threads.submit(join, new_node, command)
        wait_until("the node is admitted", lambda: new_node.name in [member.id for member in node_list(node)])
        cut_power([new_node])
    new_node.power_on()
    new_node.run("sh", "-c", command)
    wait_until("the new node serves the app", partial(is_serving, new_node), 180)
