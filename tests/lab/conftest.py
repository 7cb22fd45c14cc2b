"""A lab for the tests of one file, and its first machine with an app."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from tests.lab.observers import SingletonMonitor
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import host_state as left_of
from vagrant.lab.sandbox import sh

APP = """
set -e
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
mkdir hello
cd hello
echo Hello >index.html
git init -q -b main
git add .
git commit -q -m Hello
flynn key-add
flynn create hello
git push flynn main
flynn scale web=2
"""
PAGE = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cp -r "$1" page
cd page
git init -q -b main
git add .
git commit -q -m Page
flynn create page
flynn env set "WITNESS=$2"
git push -q flynn main
flynn scale web=3 clock=singleton
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="hostd-e2e-") as folder:
        made = Lab(Path(folder) / "lab")
        made.open()
        try:
            yield made
        finally:
            marks = [folder, *(each.link for each in made.machines())]
            cut_power(made.machines())
            left = "\n".join([*left_of(marks).values(), sh("ip", "link")])  # another lab may soon have our number
            switch = made.switch
            made.close()
        assert not [line for line in left.splitlines() if any(mark in line for mark in marks)]
        assert folder not in Path("/proc/mounts").read_text()
        assert switch not in sh("ip", "netns")


@pytest.fixture(scope="module")
def node(lab: Lab) -> Machine:
    """A machine with a cluster and an app, as its user made them."""
    machine = lab.add_node()
    machine.run("bash", "-c", APP)
    return machine


@pytest.fixture(scope="module")
def witness(lab: Lab, node: Machine) -> Iterator[SingletonMonitor]:
    """Two more nodes, and an app with a page on each and a clock, which tells the witness that it runs."""
    for _ in range(2):
        lab.add_node()
    made = SingletonMonitor(f"198.18.{lab.number}.1")
    with made.listening():
        node.run("bash", "-c", PAGE, "bash", str(Path(__file__).with_name("page")), made.address)
        yield made


def jobs_of(machine: Machine) -> tuple[list[str], list[str]]:
    """Return the nodes of the page's web and clock jobs that are up, as this machine is told."""
    said = json.loads(machine.run("flynn", "-a", "page", "ps", "--json", timeout_s=30))
    up = sorted((job["type"], job["host_id"]) for job in said if job["state"] == "up")
    return [node for type, node in up if type == "web"], [node for type, node in up if type == "clock"]


def is_whole(machine: Machine, without: Collection[str] = ()) -> bool:
    """Tell whether the page's jobs are as asked, and none of them on these nodes."""
    web, clock = jobs_of(machine)
    return (len(web), len(clock)) == (3, 1) and not {*web, *clock} & {*without}


def is_serving(machine: Machine) -> bool:
    return machine.try_run("curl", "-s", "-m", "5", "-H", "Host: hello.flynn.test", "http://127.0.0.1").out == "Hello\n"
