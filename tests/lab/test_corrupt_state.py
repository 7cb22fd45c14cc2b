"""A node recovers from corrupt state files (nomad#2560)."""

from __future__ import annotations

from functools import partial

import pytest

from hostd.types.cluster import NodeStatus
from tests.lab.planted_secrets import current_key_id
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1200)]
STATE_DIR = "/var/lib/hostd"


def is_healthy(machine: Machine) -> bool:
    nodes = machine.request("api/hostd.sock", "/nodes", list[NodeStatus])
    return [node.is_up for node in nodes] == [True, True] and is_serving(machine)


def volume_names(machine: Machine) -> set[str]:
    return set(machine.run("ls", f"{STATE_DIR}/volumes").split())


def corrupt_and_reboot(machine: Machine, *names: str) -> None:
    """Replace each file with zeros. The daemon keeps the old inode, so it cannot overwrite the zeros."""
    for name in names:
        machine.run("sh", "-c", f"rm -f {name} {name}-wal; head -c 8192 /dev/zero >{name}; sync {name}", cwd=STATE_DIR)
    cut_power([machine])
    machine.power_on()


def test_single_node_replaces_its_corrupt_database(node: Machine) -> None:
    volumes_before = volume_names(node)
    corrupt_and_reboot(node, "hostd.db")
    wait_until("the corrupt database is renamed", lambda: "hostd.db.corrupt" in node.run("ls", STATE_DIR), 60)
    node.run("hostd", "up")  # waits for the daemon
    node.run("hostd", "bootstrap", timeout_s=90)
    wait_until("node a serves", partial(is_serving, node), 90)
    assert volume_names(node) >= volumes_before


def test_member_recovers_without_an_operator(lab: Lab, node: Machine) -> None:
    b = lab.add_node()
    wait_until("node b has joined", partial(is_healthy, b), 90)
    volumes_before = volume_names(b)
    corrupt_and_reboot(b, "nodes.json", "hostd.db")
    wait_until("node b has recovered", partial(is_healthy, b), 90)
    b.run("cmp", "nodes.json", "nodes.json.backup", cwd=STATE_DIR)
    assert "nodes.json.backup" in b.run("cat", f"{STATE_DIR}/hostd.log")
    assert volume_names(b) >= volumes_before


def test_member_without_its_key_refuses_to_start_and_recovers_from_its_peer(lab: Lab, node: Machine) -> None:
    b = lab["b"]
    b.run("hostd", "down")
    b.run("rm", f"{STATE_DIR}/encryption/keys")
    refusal = b.try_run("hostd", "up")
    assert (refusal.status != 0, "encryption/keys" in refusal.text) == (True, True), refusal.text
    b.run("hostd", "down")
    b.run("sh", "-c", "mkdir lost-key && mv discovery encryption hostd.db* lost-key", cwd=STATE_DIR)
    b.run("hostd", "up")
    wait_until("node b has recovered", partial(is_healthy, b), 90)
    wait_until("node b has a new key", partial(current_key_id, b), 60)


def test_roster_from_another_node_replaces_two_corrupt_files(lab: Lab, node: Machine) -> None:
    b = lab["b"]
    corrupt_and_reboot(b, "nodes.json", "nodes.json.backup")
    wait_until("node b logs the error", lambda: "both unusable" in b.run("cat", f"{STATE_DIR}/hostd.log"), 60)
    b.run("hostd", "down")
    b.run("tee", f"{STATE_DIR}/nodes.json", stdin=node.run("cat", f"{STATE_DIR}/nodes.json"))
    b.run("hostd", "up")
    wait_until("node b has recovered", partial(is_healthy, b), 90)
