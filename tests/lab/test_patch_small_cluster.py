"""`hostd patch` completes on one and two nodes, where a reboot stops the store. The tests share one lab."""

from __future__ import annotations

import json
import time

import pytest

from tests.lab.patch_support import SETUP_SCRIPT, installed, node_states, power_off_on_request, publish
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(3600)]


def reboot_and_follow(*machines: Machine) -> str:
    for machine in machines:
        power_off_on_request(machine)
        machine.power_on()
    last = machines[-1]
    wait_until("the store is back", lambda: last.try_run("hostd", "patch", "status").out, 300)
    print(output := last.run("hostd", "patch", "status", "--follow", timeout_s=1800))
    wait_until("every node serves hello", lambda: all(map(is_serving, machines)))
    return output


def test_window_patches_one_node(lab: Lab, node: Machine) -> None:
    publish(lab, "1")
    node.run("sh", "-ec", SETUP_SCRIPT)
    publish(lab, "2")
    node.run("hostd", "patch", "window", *time.strftime("%a %H:%M", time.gmtime()).split(), "--no-images")
    reboot_and_follow(node)
    run = json.loads(node.run("hostd", "patch", "status", "--json"))["run"]
    assert (run["nodes"], run["error"]) == ([], ""), run
    assert (installed(node), node_states(node)) == ("2 installed", ["up"])


def test_two_nodes_reboot_and_an_app_with_a_volume_returns(lab: Lab, node: Machine) -> None:
    node.run("flynn", "-a", "hello", "scale", "web=1")
    node.run("flynn", "-a", "hello", "volume", "add", "data:/data")
    second = lab.add_node()
    publish(lab, "2")
    second.run("sh", "-ec", SETUP_SCRIPT)
    node.run("hostd", "patch", "--reboot", "always", "--no-images", "--detach")
    output = reboot_and_follow(second, node)
    assert "a: rebooting, which interrupts hello" in output
    assert "no longer waiting" not in output
    assert node_states(node) == ["up", "up"]
