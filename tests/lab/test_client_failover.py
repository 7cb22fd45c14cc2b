"""`flynn` and plain `git push` work from a machine that is not a node, while their configured node is down."""

from __future__ import annotations

import json
import time
import tomllib

import pytest

from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1200)]

FIRST_PUSH_SCRIPT = """
set -e
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
git config --global user.email me@lab.test
git config --global user.name me
git init -q -b main site
cd site
echo one >index.html
git add .
git commit -q -m One
flynn key-add
flynn create site
git push flynn main
"""


def test_flynn_and_git_push_work_without_the_first_node(lab: Lab, three_nodes: list[Machine]) -> None:
    node, second_node, third_node = three_nodes
    client = lab.add(is_empty=True)
    script = client.root / "usr/local/bin/flynn"
    script.write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {ROOT}/.venv/bin/python -m controller.cli.main "$@"\n')
    script.chmod(0o755)
    cluster = tomllib.loads(node.run("cat", ".flynnrc"))["cluster"][0]
    client.run(
        "flynn", "cluster", "add", "-p", cluster["pin"], "--address", node.address, "lab", "flynn.test", cluster["key"]
    )

    def runs_on_every_node(app: str) -> bool:
        jobs = json.loads(client.run("flynn", "-a", app, "ps", "--json"))
        return len([job for job in jobs if job["state"] == "up"]) == 3

    wait_until("every node serves", lambda: is_serving(second_node) and is_serving(third_node), 240)
    wait_until(
        "the platform is up", lambda: all(map(runs_on_every_node, ("controller", "gitreceive", "blobstore"))), 120
    )
    client.run("bash", "-c", FIRST_PUSH_SCRIPT)

    cut_power([node])
    wait_until("the store has a leader", lambda: "down" in second_node.run("hostd", "nodes"), 60)
    started_s = time.monotonic()
    assert "site" in client.run("flynn", "apps")
    print(f"flynn failed over in {time.monotonic() - started_s:.1f} s")
    assert time.monotonic() - started_s < 15
    client.run("sh", "-c", "echo two >index.html && git commit -qam Two && git push flynn main", cwd="/root/site")
