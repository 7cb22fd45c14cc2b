"""An app's volume on real nodes: moved, lost with its node, reset, backed up, restored and failed over.

The second test continues with the volume and the two nodes that the first one leaves.
"""

from __future__ import annotations

import json

import pytest

from tests.lab.snapshots import is_serving, wait_for_platform
from tests.lab.update_support import node_list
from tests.lab.volume_support import FLYNN_COMMAND, backup_report, run_in_app, volume_copies
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
FILL_SCRIPT = """
set -e
cd /data
mkdir -m 700 private
head -c 8000000 /dev/urandom >private/file
ln private/file hard-link
ln -s /run/secrets symlink
python3 -c "import os; os.setxattr('private/file', 'user.key', b'value')"
chown -hR 1000:1001 . 2>/dev/null || true  # allowed only if the app runs as root
"""
DESCRIBE_SCRIPT = """
cd /data
find . -printf '%p %U:%G %m %y %n %l\\n' | sort
sha256sum private/file
python3 -c "import os; print(os.getxattr('private/file', 'user.key'))"
"""


@pytest.fixture(scope="module")
def node(three_nodes: list[Machine]) -> Machine:
    """The first of three nodes. The app has the volume `data`."""
    three_nodes[0].run(*FLYNN_COMMAND, "scale", "web=1")
    three_nodes[0].run(*FLYNN_COMMAND, "volume", "add", "data:/data", "-s", "64M")
    return three_nodes[0]


def test_volume_moves_and_is_never_silently_replaced(lab: Lab, node: Machine) -> None:
    checksum = run_in_app(node, "head -c 8000000 /dev/urandom >/data/file; sha256sum /data/file")
    (source_node,) = filter(volume_copies, lab.machines())
    volumes = json.loads(source_node.run("hostd", "volume", "list", "--json"))
    assert [volume["app"] for volume in volumes if ".data" in volume["name"]] == ["hello"]
    other_node = lab["b" if source_node.name == "c" else "c"]
    node.run(*FLYNN_COMMAND, "volume", "move", "data", other_node.name)
    assert run_in_app(node, "sha256sum /data/file") == checksum
    wait_until("the original is deleted", lambda: not volume_copies(source_node), 30)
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

    lab.remove(other_node)
    wait_until("the node is down", lambda: sum(item.is_up for item in node_list(node)) == 2, 90)
    wait_until("the other nodes respond", lambda: node.try_run(*FLYNN_COMMAND, "ps").status == 0, 90)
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


def test_volume_is_restored_and_fails_over(lab: Lab, node: Machine) -> None:
    def volume(*args: str) -> str:
        return node.run(*FLYNN_COMMAND, "volume", *args, timeout_s=900)

    run_in_app(node, FILL_SCRIPT)
    content = run_in_app(node, DESCRIBE_SCRIPT)
    volume_node = lab.add(name="d")
    volume_node.run("sh", "-c", json.loads(node.run("hostd", "token", "--json"))["command"])
    wait_until(
        "the new node accepts the volume",
        lambda: node.try_run(*FLYNN_COMMAND, "volume", "move", "data", volume_node.name).status == 0,
        60,
    )
    volume("backups", "enable", "data", "--failover", "--failover-after", "15s")
    assert "paused" in volume("backups", "create", "data")
    assert "Volume data of app hello was paused for" in node.try_run("hostd", "backup", "/root/with-backups").text
    volume("backups", "verify", "data")
    report = backup_report(node)
    assert (report["shares_disk"], report["errors"], report["verified_at"] > 0) == (False, {}, True)
    wait_until("the test volume is deleted", lambda: sum(len(volume_copies(m)) for m in lab.machines()) == 1, 30)

    run_in_app(node, "rm -r /data/private; touch /data/new")
    (replaced_copy,) = volume_copies(volume_node)
    assert f"hostd volume remove {replaced_copy.name}" in volume("restore", "data", "-y")
    assert run_in_app(node, DESCRIBE_SCRIPT) == content
    wait_until(
        "the replaced copy is unused and can be deleted",
        lambda: volume_node.try_run("hostd", "volume", "remove", replaced_copy.name).status == 0,
        60,
    )

    volume("backups", "create", "data")
    run_in_app(node, "touch /data/after-the-backup")
    (old_copy,) = (path.name for path in volume_copies(volume_node))
    wait_for_platform(lab)  # The cluster keeps its quorum only if all three nodes vote.
    cut_power([volume_node])
    wait_until("the volume fails over", lambda: "failed over" in node.try_run(*FLYNN_COMMAND, "volume").text, 300)
    wait_until("the app serves", lambda: is_serving(node), 60)
    assert run_in_app(node, DESCRIBE_SCRIPT) == content
    wait_until("doctor names the old copy", lambda: old_copy in node.try_run("hostd", "doctor").text, 30)

    volume_node.power_on()
    wait_until("the node has rebooted", lambda: old_copy in volume_node.try_run("hostd", "volume", "list").text, 120)
    volume("backups", "create", "data")
    volume("restore", "data", "-y")
    assert run_in_app(node, DESCRIBE_SCRIPT) == content
    assert old_copy in [path.name for path in volume_copies(volume_node)]
