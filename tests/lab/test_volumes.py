"""An app's volume on real nodes: moved, deleted, lost with its node, restored and reset."""

from __future__ import annotations

import json

import pytest

from tests.lab.snapshots import is_serving
from tests.lab.volume_support import FLYNN_COMMAND, run_in_app, volume_copies
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1500)]


def test_volume_moves_and_is_never_silently_replaced(lab: Lab, node: Machine) -> None:
    node.run(*FLYNN_COMMAND, "volume", "add", "data:/data", "-s", "64M")
    checksum = run_in_app(node, "head -c 8000000 /dev/urandom >/data/file; sha256sum /data/file")
    assert ["hello"] == [
        v["app"] for v in json.loads(node.run("hostd", "volume", "list", "--json")) if ".data" in v["name"]
    ]
    other_node = lab.add_node()
    wait_until(
        "the new node accepts the volume",
        lambda: node.try_run(*FLYNN_COMMAND, "volume", "move", "data", other_node.name).status == 0,
        60,
    )
    assert run_in_app(node, "sha256sum /data/file") == checksum
    wait_until("the original is deleted", lambda: not volume_copies(node), 30)
    wait_until("the app serves", lambda: is_serving(node), 60)

    node.run(*FLYNN_COMMAND, "scale", "web=0")
    (path,) = volume_copies(other_node)
    path.rename(path.with_name(".moved"))
    node.run(*FLYNN_COMMAND, "scale", "-n", "web=1")
    wait_until(
        "the job waits for its volume",
        lambda: f"is missing from node {other_node.name}" in node.run(*FLYNN_COMMAND, "ps"),
        30,
    )
    assert not volume_copies(other_node)
    path.with_name(".moved").rename(path)
    wait_until("the app serves", lambda: is_serving(node), 60)
    node.run("hostd", "backup", "/root/whole")

    cut_power([other_node])
    refusal = node.try_run("hostd", "remove", other_node.name)
    assert (refusal.status, "data of app hello" in refusal.text) == (75, True), refusal.text
    node.run("hostd", "remove", "--force", other_node.name)
    wait_until(
        "flynn volume reports the removed node",
        lambda: f"{other_node.name} (removed)" in node.try_run(*FLYNN_COMMAND, "volume").text,
        90,
    )
    wait_until(
        "the backup reports the lost volume",
        lambda: "volume reset data" in node.try_run("sh", "-c", "hostd backup - >/dev/null").text,
        60,
    )
    node.run(*FLYNN_COMMAND, "volume", "reset", "data", "-y")
    wait_until("the app serves", lambda: is_serving(node), 60)
    assert run_in_app(node, "ls /data") == ""
    node.run("hostd", "backup", "/root/after-reset")
