"""Several machines are one cluster: one line to join, strangers stay out, and it comes back from a power cut."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from functools import partial

import pytest

from hostd.types import NodeStatus
from tests.lab.conftest import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ProcessResult

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1200)]
KNOCK = """
import json, socket, sys
open = []
for port in json.loads(sys.argv[2]):
    try:
        socket.create_connection((sys.argv[1], port), 1).close()
        open.append(port)
    except OSError:
        pass
print(json.dumps(open))
"""


@pytest.fixture(scope="module")
def nodes(lab: Lab, node: Machine) -> Sequence[Machine]:
    """Two new servers, which have nothing but Debian, joined the first node; they could download from nobody else."""
    for _ in range(2):
        new, began_s = lab.add(is_empty=True), time.monotonic()
        lab.nft(f"add rule bridge lab cut iifname {new.link} oifname outside drop")
        assert join(new, token(node)) == 0
        joined_s = time.monotonic() - began_s
        wait_until("it serves the app", partial(is_serving, new), 180)
        print(f"{new.name} joined after {joined_s:.1f} s and served after {time.monotonic() - began_s:.1f} s")
        lab.heal()
    return lab.machines()


def token(node: Machine) -> str:
    return str(json.loads(node.run("hostd", "token", "--json"))["line"])


def join(machine: Machine, line: str) -> int:
    return machine.try_run("sh", "-c", line).status


def seen_by(machine: Machine) -> list[NodeStatus]:
    return machine.request("api/hostd.sock", "/nodes", list[NodeStatus])


def hosts_of_app(node: Machine, app: str = "hello") -> list[str]:
    jobs = json.loads(node.run("flynn", "-a", app, "ps", "--json"))
    return sorted(job["host_id"] for job in jobs if job["state"] == "up")


def test_an_app_runs_on_all_nodes(nodes: Sequence[Machine]) -> None:
    wait_until("all are up", lambda: all(each.is_up for each in seen_by(nodes[2])), 60)
    nodes[0].run("flynn", "-a", "hello", "scale", "web=4")
    wait_until("each has a process", lambda: set(hosts_of_app(nodes[0])) == {each.name for each in nodes}, 120)
    assert is_serving(nodes[0])


def test_a_push_outlives_the_node_that_took_it(nodes: Sequence[Machine]) -> None:
    user, lost = nodes[0], nodes[1]

    def git(command: str) -> ProcessResult:
        ssh = "GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new' EMAIL=me@lab.test"
        return user.try_run("bash", "-c", f"export {ssh}; {command}", cwd="/root/hello")

    def is_whole() -> bool:
        names = [each.name for each in nodes]
        return all(hosts_of_app(user, app) == names for app in ("gitreceive", "blobstore"))

    wait_until("every node takes pushes", is_whole, 180)
    push = git(f"git commit --allow-empty -qm more; git push ssh://git@{lost.address}:2222/hello.git main")
    assert push.status == 0, push.text
    cut_power([lost])
    wait_until(
        "the others have it", lambda: git("git ls-remote flynn main | grep $(git rev-parse main)").status == 0, 60
    )
    git("git commit --allow-empty -qm next")
    wait_until("the next push works", lambda: git("git push flynn main").status == 0, 120)
    lost.power_on()
    wait_until("every node takes pushes", is_whole, 180)


def test_a_token_is_for_one_machine(lab: Lab, nodes: Sequence[Machine]) -> None:
    line = token(nodes[1])
    first, second = lab.add(is_empty=True), lab.add(is_empty=True)
    assert join(first, line.replace(line.split("'")[1], f"sha256//{'A' * 43}=")) == 1, "another server's key will do"
    assert join(first, line) == 0
    assert join(first, line) == 0  # as somebody does whose terminal was cut off
    refused = second.try_run("sh", "-c", line)
    assert (refused.status, "the token was used by" in refused.text) != (0, False), refused.text
    nodes[0].run("hostd", "remove", first.name)
    assert first.name not in [each.id for each in seen_by(nodes[0])]
    wait_until("the others do not answer it", lambda: not knock(first, nodes[0], [1113, 4001]), 30)
    cut_power([first, second])


def knock(stranger: Machine, machine: Machine, ports: Sequence[int]) -> list[int]:
    found: list[int] = json.loads(stranger.run("python3", "-c", KNOCK, machine.address, json.dumps(ports)))
    return found


def test_a_stranger_reaches_only_what_is_public(lab: Lab, nodes: Sequence[Machine]) -> None:
    stranger = lab.add(is_empty=True)
    for node in nodes:
        listening = {int(line.split()[3].rpartition(":")[2]) for line in node.run("ss", "-Hltn").splitlines()}
        published = [port for job in json.loads(node.run("hostd", "ps", "--json")) for port in job["ports"]]
        assert {1113, 4001} <= listening
        assert set(knock(stranger, node, sorted(listening | set(published)))) <= {80, 443, 1114, 1115, 2222}
    cut_power([stranger])


def test_a_cluster_comes_back_from_a_power_cut(nodes: Sequence[Machine]) -> None:
    cut_power(nodes)
    for node in reversed(nodes):
        node.power_on()
    wait_until("the app serves", lambda: is_serving(nodes[0]), 120)
    wait_until("every process is back", lambda: len(hosts_of_app(nodes[0])) == 4, 120)
