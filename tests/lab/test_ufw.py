"""A cluster on machines that run Debian's real ufw. The test opens only the ports that hostd names."""

from __future__ import annotations

import json
import re

import pytest

from hostd.types.cluster import NodeStatus
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
ENABLE_UFW = "apt-get update -qq && apt-get install -y -qq ufw && ufw logging off && ufw --force enable"


def add_machine(lab: Lab) -> Machine:
    machine = lab.add()
    machine.run("env", "DEBIAN_FRONTEND=noninteractive", "sh", "-c", ENABLE_UFW)
    return machine


def run_hints(machine: Machine, output: str) -> list[str]:
    """Run the ufw commands that `output` recommends, and return their ports."""
    ports = re.findall(r"run: ufw allow (\S+)", output)
    for port in ports:
        machine.run("ufw", "allow", port)
    return ports


def is_reachable(client: Machine, server: Machine, port: int) -> bool:
    return client.try_run("timeout", "3", "bash", "-c", f": </dev/tcp/{server.address}/{port}").status == 0


@pytest.mark.parametrize("has_mesh", [False, True])
def test_cluster_works_after_the_commands_that_hostd_prints(lab: Lab, has_mesh: bool) -> None:
    lab.remove(*lab.machines())
    first, second = add_machine(lab), add_machine(lab)
    installation = first.try_run("make", "up", cwd=str(ROOT), timeout_s=1200)
    assert installation.status == 0, installation.text
    assert not is_reachable(second, first, 80)
    assert "ufw allow 80,443,2222/tcp" in first.try_run("hostd", "status").text
    assert run_hints(first, installation.err) == ["80,443,2222/tcp"]
    assert "ufw" not in first.try_run(str(ROOT / "packaging/provision.sh"), "preflight").text

    token = first.try_run("hostd", "token", "--json", *(["--mesh"] if has_mesh else []))
    ports = (80, 443, 2222, 1113, 1114, 1115, 4001)
    assert [port for port in ports if is_reachable(second, first, port)] == [80, 443, 2222]
    assert run_hints(first, token.err) == (["1114/tcp", "51820/udp"] if has_mesh else ["1114/tcp"])
    assert first.try_run("hostd", "token").err == ""
    second.run("sh", "-c", json.loads(token.out)["command"])

    def are_both_up() -> bool:
        return [node.is_up for node in second.request("api/hostd.sock", "/nodes", list[NodeStatus])] == [True, True]

    for machine in (first, second):
        machine.run("ufw", "reload")
    wait_until("both nodes are up", are_both_up, 120)
    if not has_mesh:
        wait_until("Raft can connect", lambda: is_reachable(second, first, 4001), 60)
        wait_until("the new node's API is reachable", lambda: is_reachable(first, second, 1113), 60)
    second.run("flynn", "create", "replicated")
    assert "replicated" in first.run("flynn", "apps")
