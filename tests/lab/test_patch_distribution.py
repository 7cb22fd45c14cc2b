"""A node under systemd is upgraded from Debian 12 to 13 with apt, as docs/patching.md describes."""

from __future__ import annotations

import pytest

from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import DEPLOY_HELLO_SCRIPT, is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.fresh_debian import add_debian_machine
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
DATA_SCRIPT = """
hostd kit accept-risk
flynn resource add postgres
flynn resource add redis
flynn volume add files:/data --type web --size 128M
flynn pg psql -- -c 'CREATE TABLE kept AS SELECT 42'
flynn redis console -- SET kept 43
flynn exec web -- sh -c 'echo 44 >/data/kept'
"""
UPGRADE_SCRIPT = """
export DEBIAN_FRONTEND=noninteractive
echo force-confold >/etc/dpkg/dpkg.cfg.d/lab
sed -i s/bookworm/trixie/g /etc/apt/sources.list
apt-get update
apt-get -y upgrade --without-new-pkgs
apt-get -y full-upgrade
apt-get -y autoremove
"""
"""Chapter 4 of Debian 13's release notes. dpkg would ask about the files in /etc/systemd, which the lab hides."""


def test_node_serves_its_data_after_an_upgrade_from_debian_12_to_13(lab: Lab) -> None:
    node = add_debian_machine(lab, "bookworm")
    app = DatabaseApp(node, "hello")
    node.run("make", "up", cwd=str(ROOT), timeout_s=BUILD_TIMEOUT_S)
    node.run("bash", "-c", DEPLOY_HELLO_SCRIPT + DATA_SCRIPT, timeout_s=BUILD_TIMEOUT_S)
    assert node.run("python3", "--version").startswith("Python 3.11.")

    node.run("sh", "-ec", UPGRADE_SCRIPT, timeout_s=BUILD_TIMEOUT_S)
    assert node.run("python3", "--version").startswith("Python 3.13.")
    assert not (node.root / "usr/bin/python3.11").exists()
    assert is_serving(node)
    print(node.try_run("hostd", "doctor").text)
    node.try_run("reboot")  # It may be killed before it exits.
    wait_until("the node has shut down", lambda: not node.pid, 300)
    node.power_on()

    wait_until("the app serves", lambda: is_serving(node), 300)
    assert wait_until("PostgreSQL serves", lambda: app.flynn("pg", "psql", "--", "-Atc", "TABLE kept"), 120) == "42"
    assert wait_until("Valkey serves", lambda: app.flynn("redis", "console", "--", "GET", "kept"), 120) == "43"
    assert app.flynn("exec", "web", "--", "cat", "/data/kept") == "44"
    node.run("sh", "-ec", "echo Updated >index.html; flynn deploy", cwd="/root/hello")
    wait_until("doctor finds no problem", lambda: node.run("hostd", "doctor"), 300)
