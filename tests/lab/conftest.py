"""Fixtures: one private lab per test module, and the clusters that can be cloned into it."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from tests.lab.observers import SingletonMonitor
from tests.lab.snapshots import start_node, start_three_nodes
from tests.lab.temporary import private_lab
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

DEPLOY_PAGE_SCRIPT = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cp -r "$1" page
cd page
git init -q -b main
git add .
git commit -q -m Page
flynn create page
flynn env set "MONITOR_ADDRESS=$2"
git push -q flynn main
flynn scale web=3 clock=singleton
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """A lab without machines. The module's tests run in its gateway's network namespace."""
    with private_lab() as lab:
        yield lab


@pytest.fixture(scope="module")
def node(lab: Lab) -> Machine:
    """A one-node cluster that runs the app `hello`."""
    return start_node(lab)


@pytest.fixture(scope="module")
def three_nodes(lab: Lab) -> list[Machine]:
    """A three-node cluster that runs the app `hello`."""
    return start_three_nodes(lab)


@pytest.fixture(scope="module")
def monitor(lab: Lab, three_nodes: list[Machine]) -> Iterator[SingletonMonitor]:
    """Deploy the app `page` on three nodes. Its singleton `clock` process reports to the returned monitor."""
    monitor, source_dir = SingletonMonitor(lab.gateway), Path(__file__).with_name("page")
    with monitor.listening():
        three_nodes[0].run("bash", "-c", DEPLOY_PAGE_SCRIPT, "bash", str(source_dir), monitor.address)
        yield monitor


def job_nodes(machine: Machine) -> tuple[list[str], list[str]]:
    """Return the nodes of the running `web` jobs and `clock` jobs of `page`, as reported by this node."""
    jobs = json.loads(machine.run("flynn", "-a", "page", "ps", "--json", timeout_s=30))
    up_jobs = sorted((job["type"], job["host_id"]) for job in jobs if job["state"] == "up")
    return [node for type, node in up_jobs if type == "web"], [node for type, node in up_jobs if type == "clock"]


def has_full_formation(machine: Machine, excluded_nodes: Collection[str] = ()) -> bool:
    """Return whether `page` has its full formation, with no job on the nodes in `excluded_nodes`."""
    web_nodes, clock_nodes = job_nodes(machine)
    return (len(web_nodes), len(clock_nodes)) == (3, 1) and not {*web_nodes, *clock_nodes} & {*excluded_nodes}
