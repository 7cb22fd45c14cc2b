"""An app's volume on real nodes: backed up, verified, restored, and failed over after a power loss."""

from __future__ import annotations

import pytest

from tests.lab.snapshots import is_serving
from tests.lab.volume_support import FLYNN_COMMAND, backup_report, run_in_app, volume_copies
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1800)]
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


def test_volume_is_restored_and_fails_over(lab: Lab, node: Machine) -> None:
    def volume(*args: str) -> str:
        return node.run(*FLYNN_COMMAND, "volume", *args, timeout_s=900)

    volume("add", "data:/data", "-s", "64M")
    run_in_app(node, FILL_SCRIPT)
    content = run_in_app(node, DESCRIBE_SCRIPT)
    lab.add_node()
    volume_node = lab.add_node()
    wait_until(
        "the new node accepts the volume",
        lambda: node.try_run(*FLYNN_COMMAND, "volume", "move", "data", volume_node.name).status == 0,
        60,
    )
    volume("backups", "enable", "data", "--failover", "--failover-after", "15s")
    assert "is one instant. Writes were paused for" in volume("backups", "create", "data")
    assert "Volume data of app hello was paused for" in node.try_run("hostd", "backup", "/root/whole").text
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
