"""Apps from images and Dockerfiles reach each other across nodes, and outlive their registry and their cluster."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.lab.snapshots import start_empty_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.registry import open_registry

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]

BACKUP_FILE = "/root/cluster.tar.zst"
DEPLOY_SCRIPT = """
set -e
flynn registry login "$1" --username reader --password-stdin --insecure
mkdir api
printf 'FROM %s\\nCMD hostname >/www/index.html && exec httpd -f -p $PORT -h /www\\nRUN :>/a\\n' "$2" >api/Dockerfile
flynn create api
flynn -a api deploy api
flynn -a api scale web=2
flynn create front
flynn -a front link add api:80 api-web
flynn -a front deploy --image "$2"
"""
REQUESTS_SCRIPT = "for i in $(seq 30); do wget -qO- http://api/ || echo failed; done"


def wait_for_link(machine: Machine, app: str, node_count: int) -> None:
    """Wait until every request of `front` succeeds, and both jobs of `app` answer from that many nodes."""

    def is_balanced() -> bool:
        jobs = json.loads(machine.try_run("flynn", "-a", app, "ps", "--json").out or "[]")
        answers = set(machine.try_run("flynn", "-a", "front", "exec", "--", "sh", "-c", REQUESTS_SCRIPT).out.split())
        nodes = {job["host_id"] for job in jobs}
        return answers == {job["id"] for job in jobs} and (len(answers), len(nodes)) == (2, node_count)

    wait_until(f"front reaches both jobs of {app}", is_balanced, 180)


def test_linked_apps_survive_a_rename_a_power_cut_and_a_restore(lab: Lab, node: Machine) -> None:
    first, second = node, lab.add_node()
    with open_registry(lab.gateway, password="sesame") as registry:
        result = first.try_run(
            "bash", "-c", DEPLOY_SCRIPT, "-", registry.address, registry.add("tiny"), stdin="sesame\n", timeout_s=900
        )
    assert result.status == 0, result.text
    wait_for_link(first, "api", 2)

    first.run("flynn", "-a", "api", "rename", "backend")
    wait_for_link(first, "backend", 2)

    first.run("hostd", "backup", BACKUP_FILE)
    backup = Path(f"/proc/{first.pid}/root{BACKUP_FILE}").read_bytes()
    cut_power([first, second])
    first.power_on()
    second.power_on()
    wait_for_link(first, "backend", 2)

    lab.remove(first, second)
    new_node = start_empty_node(lab)
    Path(f"/proc/{new_node.pid}/root{BACKUP_FILE}").write_bytes(backup)
    new_node.run("hostd", "restore", BACKUP_FILE)
    wait_for_link(new_node, "backend", 1)
    assert registry.username in new_node.run("flynn", "registry", "list")
