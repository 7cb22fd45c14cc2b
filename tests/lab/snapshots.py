"""Install each kind of cluster once per version of the code, and give every test a copy of its disks.

A snapshot is taken after a sync and a power cut, so starting a copy is an ordinary cold start of the cluster.
"""

from __future__ import annotations

import fcntl
import functools
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from discovery.types import Instance
from hostd.types import NodeStatus
from tests.support.checkout import PACKAGES, content_digest
from tests.support.waiting import wait_until
from vagrant.lab.cluster import BASE_IMAGE, HOST_CACHE_DIR, Lab
from vagrant.lab.machine import Machine, copy_disk, cut_power

SNAPSHOTS_DIR = Path("/", HOST_CACHE_DIR, "lab-snapshots")
INPUT_PATHS = (*PACKAGES, "vagrant", "requirements.lock", "pyproject.toml", "tests/lab/snapshots.py")
KEPT_VERSION_COUNT = 3
"""Several checkouts may run tests on one machine."""
PLATFORM_SERVICES = ("controller", "blobstore", "gitreceive")
START_TIMEOUT_S = 240.0
DEPLOY_HELLO_SCRIPT = """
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


def is_serving(machine: Machine) -> bool:
    """Return whether the machine's router serves the app `hello`."""
    return machine.try_run("curl", "-s", "-m", "5", "-H", "Host: hello.flynn.test", "http://127.0.0.1").out == "Hello\n"


def start_empty_node(lab: Lab) -> Machine:
    """Start a one-node cluster without apps or SSH keys. It shares no secret with the other snapshots."""
    (node,) = _start(lab, "empty-node", _install)
    return node


def start_node(lab: Lab) -> Machine:
    """Start a one-node cluster that runs two jobs of the app `hello`, whose repository is /root/hello."""
    (node,) = _start(lab, "node", lambda lab: _install(lab).run("bash", "-c", DEPLOY_HELLO_SCRIPT))
    _wait_for_hello(lab)
    return node


def start_three_nodes(lab: Lab) -> list[Machine]:
    """Start the cluster of `start_node` with two more nodes. All three vote."""
    nodes = _start(lab, "three-nodes", _install_three_nodes)
    _wait_for_hello(lab)
    return nodes


def _install(lab: Lab) -> Machine:
    node = lab.add_node()
    if not node.has_base_image(BASE_IMAGE):
        # The installation has refreshed the cached base image. On top of that image, the disk is many times smaller.
        lab.remove(node)
        node = lab.add_node()
    return node


def _install_three_nodes(lab: Lab) -> None:
    start_node(lab)
    for _ in range(2):
        lab.add_node()
    _wait_for_platform(lab)
    _wait_for_hello(lab)


def _start(lab: Lab, name: str, install: Callable[[Lab], object]) -> list[Machine]:
    """Boot a copy of a snapshot in a private lab without machines. If there is none yet, `install` creates it."""
    assert not lab.machines(), f"the snapshot {name} needs a lab without machines"
    snapshot_dir = _version_dir() / name
    with snapshot_dir.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not snapshot_dir.exists():
            install(lab)
            _save(lab, snapshot_dir)
    if not lab.machines():
        for machine_dir in snapshot_dir.iterdir():
            copy_disk(machine_dir, lab.machine(machine_dir.name).directory)
    for machine in lab.machines():
        machine.power_on()
    _wait_for_platform(lab)
    return lab.machines()


def _save(lab: Lab, snapshot_dir: Path) -> None:
    for machine in lab.machines():
        machine.run("sync", "-f", "/var/lib/hostd")
    cut_power(lab.machines())
    partial_dir = snapshot_dir.with_suffix(".partial")
    shutil.rmtree(partial_dir, ignore_errors=True)
    partial_dir.mkdir()
    for machine in lab.machines():
        copy_disk(machine.directory, partial_dir / machine.name)
    partial_dir.rename(snapshot_dir)


@functools.cache
def _version_dir() -> Path:
    """Return the directory for today's snapshots of this code, and delete the least recently used ones.

    The date limits a snapshot's age, so that no test finds expired links or overdue backups in it.
    """
    version_dir = SNAPSHOTS_DIR / f"{time.strftime('%F')}-{content_digest(*INPUT_PATHS)}"
    version_dir.mkdir(parents=True, exist_ok=True)
    version_dir.touch()
    for old_dir in sorted(SNAPSHOTS_DIR.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_VERSION_COUNT]:
        shutil.rmtree(old_dir, ignore_errors=True)
    return version_dir


def _wait_for_platform(lab: Lab) -> None:
    names = {machine.name for machine in lab.machines()}

    def is_ready(machine: Machine) -> bool:
        for service in PLATFORM_SERVICES:
            instances = machine.request("discovery/discovery.sock", f"/services/{service}/instances", list[Instance])
            assert {instance.meta["host_id"] for instance in instances} == names, f"{service}: {instances}"
        nodes = machine.request("api/hostd.sock", "/nodes", list[NodeStatus])
        assert {node.id for node in nodes if node.is_up and node.raft_role in ("leader", "voter")} == names, nodes
        return True

    for machine in lab.machines():
        wait_until(f"the platform runs on {machine.name}", functools.partial(is_ready, machine), START_TIMEOUT_S)
    wait_until("the API responds", lambda: lab["a"].run("flynn", "apps"), START_TIMEOUT_S)


def _wait_for_hello(lab: Lab) -> None:
    def has_two_instances() -> bool:
        return len(lab["a"].request("discovery/discovery.sock", "/services/hello-web/instances", list[Instance])) == 2

    wait_until("both jobs of hello are up", has_two_instances, START_TIMEOUT_S)
    wait_until("every node serves hello", lambda: all(map(is_serving, lab.machines())), START_TIMEOUT_S)
