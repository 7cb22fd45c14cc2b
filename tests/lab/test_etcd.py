"""Nodes that use an external etcd as their store: migration, the README's commands, and loss of etcd's leader."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

import pytest

from discovery.types import StoreStatus
from hostd.types.cluster import NodeStatus
from tests.discovery.etcd.cluster import TlsEtcdCluster, etcd_cluster
from tests.e2e.readme import README_PATH, command_blocks
from tests.lab.snapshots import is_serving
from tests.lab.support import configure_etcd_store
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
USER_SETUP_SCRIPT = """
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
printf 'Host *\\n StrictHostKeyChecking accept-new\\n' >~/.ssh/config
git config --global user.email me@lab.test
git config --global user.name Me
"""


@pytest.fixture(scope="module")
def etcd(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd"), lab.gateway) as cluster:
        yield cluster


def run_lines(machine: Machine, lines: Sequence[str], cwd: str) -> str:
    return machine.run("bash", "-ec", "\n".join(lines), cwd=cwd)


def fetch_page(machine: Machine) -> str:
    return machine.try_run("curl", "-s", "-m", "5", "-H", "Host: hello.flynn.test", "http://127.0.0.1").out


def restart_hostd(machine: Machine) -> None:
    """Restart hostd as `systemctl restart hostd` would. Jobs keep running."""
    machine.run("sh", "-c", "pid=$(cat /run/hostd/hostd.pid); kill $pid; tail --pid=$pid -f /dev/null; hostd up")


def up_job_count(machine: Machine) -> int:
    jobs = json.loads(machine.run("flynn", "-a", "hello", "ps", "--json"))
    return sum(job["state"] == "up" for job in jobs)


def test_snapshot_migrates_cluster_to_etcd_and_back(node: Machine, etcd: TlsEtcdCluster) -> None:
    node.run("hostd", "discovery", "snapshot", "save", "to-etcd")
    configure_etcd_store(node, etcd)
    node.run("hostd", "discovery", "snapshot", "restore", "to-etcd")
    restart_hostd(node)
    wait_until(
        "the controller uses etcd", lambda: node.try_run("flynn", "-a", "hello", "scale", "web=3").status == 0, 60
    )
    wait_until("three jobs are up", lambda: up_job_count(node) == 3, 60)
    assert node.request("discovery/discovery.sock", "/status", StoreStatus).role == "agent"

    node.run("hostd", "discovery", "snapshot", "save", "from-etcd")
    node.run("rm", "/etc/hostd/hostd.toml")
    restart_hostd(node)
    node.run("hostd", "discovery", "snapshot", "restore", "from-etcd", "--discard-current")
    wait_until(
        "the controller uses the built-in store",
        lambda: node.try_run("flynn", "-a", "hello", "scale", "web=4").status == 0,
        60,
    )
    wait_until("four jobs are up", lambda: up_job_count(node) == 4, 60)
    assert is_serving(node)
    cut_power([node])


def test_readme_commands_work_on_etcd(lab: Lab, etcd: TlsEtcdCluster) -> None:
    etcd.http_client(etcd.leader()).request("POST", "/v3/kv/deleterange", body={"key": b"\0", "range_end": b"\0"})
    first_node = lab.add()
    configure_etcd_store(first_node, etcd)
    first_node.run("make", "up", cwd=str(ROOT))
    _, setup_commands, push_commands, later_commands, *_ = command_blocks(README_PATH.read_text())
    run_lines(first_node, [USER_SETUP_SCRIPT, *setup_commands], str(ROOT))
    assert "Hello from Flynn" in run_lines(first_node, push_commands, "/root/hello")
    etcd.kill(killed_member := etcd.leader())
    assert "Hello from Flynn" in run_lines(first_node, later_commands, "/root/hello")
    etcd.start(killed_member)
    first_node.run("hostd", "kit", "accept-risk")  # The README's commands have created a database.

    second_node = lab.add(is_empty=True)
    assert (
        second_node.try_run("sh", "-c", json.loads(first_node.run("hostd", "token", "--json"))["command"]).status == 0
    )
    nodes = json.loads(second_node.run("hostd", "nodes", "--json"))
    assert [(node["id"], node["raft_role"]) for node in nodes] == [
        (first_node.name, "external"),
        (second_node.name, "external"),
    ]
    first_node.try_run("flynn", "-a", "hello", "scale", "web=4")  # may time out while the new node fetches the images
    wait_until("four jobs are up", lambda: up_job_count(first_node) == 4, 300)
    wait_until(
        "both nodes serve", lambda: "Hello" in fetch_page(first_node) and "Hello" in fetch_page(second_node), 120
    )
    cut_power([first_node, second_node])
    etcd.kill(etcd.leader())
    second_node.power_on()
    first_node.power_on()
    wait_until(
        "both nodes serve again", lambda: "Hello" in fetch_page(first_node) and "Hello" in fetch_page(second_node), 120
    )
    wait_until("doctor finds no problems", lambda: first_node.try_run("hostd", "doctor").status == 0, 120)
    first_node.run("hostd", "remove", second_node.name)
    assert [node.id for node in first_node.request("api/hostd.sock", "/nodes", list[NodeStatus])] == [first_node.name]
    cut_power([first_node, second_node])
