"""An app's printed URLs open, and all its names survive a change of domain, a rotation and a restore."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.lab.snapshots import start_empty_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1800)]
DOMAIN = "apps.example.com"
BACKUP_FILE = "/root/cluster.tar.zst"
PUSH_SCRIPT = "date +%N >stamp && git add . && EMAIL=me@lab.test git commit -qm Stamp && git push flynn main 2>&1"


def status(client: Machine, server: Machine, name: str, *options: str) -> int:
    """Return the status of a request for `name`, as if DNS pointed it at `server`."""
    curl = ("curl", "-s", "-m", "5", "-o", "/dev/null", "-w", "%{http_code}", "--connect-to", f"::{server.address}:")
    return int(client.try_run(*curl, *options, f"http://{name}/").out or 0)


def sslip_name(machine: Machine) -> str:
    return f"hello.{machine.address.replace('.', '-')}.sslip.io"


def check_names_need_login(machine: Machine, login: str) -> None:
    for name in (f"hello.{DOMAIN}", "hello.flynn.test", "hello.localhost", sslip_name(machine)):
        wait_until(f"{name} serves", lambda name=name: status(machine, machine, name, "-u", login) == 200, 90)  # type: ignore[misc]
        assert status(machine, machine, name) == 401


def test_printed_urls_open_and_follow_the_nodes(lab: Lab, node: Machine) -> None:
    push_output = node.run("bash", "-c", PUSH_SCRIPT, cwd="/root/hello")
    for output in (push_output, node.run("flynn", "-a", "hello", "info")):
        assert re.findall(r"http://[\w.-]+", output) == [f"http://{sslip_name(node)}", "http://hello.localhost"]
    assert node.run("flynn", "-a", "hello", "open") == f"http://{sslip_name(node)}\n"
    assert node.run("curl", "-s", "--noproxy", "*", "http://hello.localhost") == "Hello\n"

    other_node = lab.add_node()
    name = sslip_name(other_node)
    wait_until("the new node serves its name", lambda: status(node, other_node, name) == 200, 90)
    assert status(other_node, node, f"hello.{node.address}.sslip.io") == 200
    node.run("hostd", "drain", other_node.name)
    node.run("hostd", "remove", other_node.name)
    cut_power([other_node])
    shutil.rmtree(other_node.directory)
    wait_until("the removed node's name is gone", lambda: status(node, node, name) == 404, 60)


def test_new_domain_survives_bootstrap_rotation_and_restore(lab: Lab, node: Machine) -> None:
    password = node.run("flynn", "-a", "hello", "route", "update", "hello.flynn.test", "--basic-auth", "ann").split()[
        -1
    ]
    login = f"ann:{password}"
    node.run("sed", "-i", "/^host_socket/d", "/root/.flynnrc")  # Connect through the router, and verify the pin.
    assert f"*.{DOMAIN}.  A  {node.address}" in node.run("hostd", "domain", "set", DOMAIN)
    check_names_need_login(node, login)
    assert f"http://hello.{DOMAIN}" in node.run("bash", "-c", PUSH_SCRIPT, cwd="/root/hello")
    for command in ("bootstrap", "rotate"):
        node.run("hostd", command)
        assert node.run("flynn", "-a", "hello", "open") == f"http://hello.{DOMAIN}\n"
        check_names_need_login(node, login)

    node.run("flynn", "-a", "hello", "maintenance", "on")
    node.run("hostd", "router", "trust", "cloudflare")
    node.run("hostd", "backup", BACKUP_FILE)
    backup = Path(f"/proc/{node.pid}/root{BACKUP_FILE}").read_bytes()
    lab.remove(node)
    new_node = start_empty_node(lab)
    Path(f"/proc/{new_node.pid}/root{BACKUP_FILE}").write_bytes(backup)
    new_node.run("hostd", "restore", BACKUP_FILE)
    assert "cloudflare" in new_node.run("hostd", "router")
    assert new_node.run("flynn", "-a", "hello", "maintenance") == "on\n"
    new_node.run("flynn", "-a", "hello", "maintenance", "off")
    check_names_need_login(new_node, login)
