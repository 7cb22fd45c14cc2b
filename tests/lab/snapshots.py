"""Install each kind of cluster once per version of the code, and give every test a copy of its disks.

A snapshot is taken after a sync and a power cut, so starting a copy is an ordinary cold start of the cluster.
"""

from __future__ import annotations

import base64
import fcntl
import functools
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from discovery.types import Instance
from hostd.tables import CONTROLLER_LEADER
from hostd.types.cluster import NodeStatus
from hostd.types.jobs import Job
from tests.support.checkout import PACKAGES, content_digest
from tests.support.waiting import wait_until
from vagrant.lab.cluster import BASE_IMAGE, HOST_CACHE_DIR, Lab
from vagrant.lab.machine import Machine, copy_disk, cut_power

SNAPSHOTS_DIR = Path("/", HOST_CACHE_DIR, "lab-snapshots")
INPUT_PATHS = (*PACKAGES, "packaging", "vagrant", "requirements.lock", "pyproject.toml", "tests/lab/snapshots.py")
KEPT_VERSION_COUNT = 3
"""Several checkouts may run tests on one machine."""
INSTALL_TIME_MAX_S = 900.0
"""A directory that changed more recently may be about to receive a snapshot."""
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


def up_jobs(machine: Machine, app: str) -> list[Job]:
    jobs = machine.request("api/hostd.sock", "/jobs?active", list[Job])
    return [job for job in jobs if job.is_up and job.spec.labels.get("app_name") == app]


def jobs_on(machine: Machine, app: str) -> list[Job]:
    jobs = machine.request("api/hostd.sock", "/jobs?active", list[Job])
    return [job for job in jobs if job.spec.labels.get("app_name") == app]


def leader_node(machines: list[Machine]) -> Machine | None:
    request = {"key": base64.b64encode(CONTROLLER_LEADER.key().encode()).decode()}
    entries = machines[0].request("discovery/discovery.sock", "/v3/kv/range", dict, request).get("kvs")
    leader_job_id = base64.b64decode(entries[0]["value"]).decode() if entries else ""
    return next(
        (machine for machine in machines if leader_job_id in {job.spec.id for job in jobs_on(machine, "controller")}),
        None,
    )


def blobs_on(machine: Machine) -> set[str]:
    job_id = up_jobs(machine, "blobstore")[0].spec.id
    return set(machine.run("hostd", "exec", job_id, "--", "find", "/data/blobs/sha256", "-type", "f").split())


def start_empty_node(lab: Lab) -> Machine:
    """Start a one-node cluster without apps or SSH keys. It shares no secret with the other snapshots."""
    (node,) = _start(lab, "empty-node", _install)
    return node


def start_node(lab: Lab) -> Machine:
    """Start a one-node cluster that runs two jobs of the app `hello`, whose repository is /root/hello."""
    (node,) = _start(lab, "node", _install_with_hello)
    _wait_for_hello(lab)
    return node


def start_three_nodes(lab: Lab) -> list[Machine]:
    """Like `start_node`, with three nodes that all vote. The blobs of `hello` are on two of them."""
    nodes = _start(lab, "three-nodes", _install_three_nodes)
    _wait_for_hello(lab)
    return nodes


def _install(lab: Lab) -> Machine:
    node = lab.add_node()
    if not node.has_base_image(BASE_IMAGE):
        # The installation has refreshed the cached base image. On top of that image, the disk is many times smaller.
        lab.remove(node)
        node = lab.add_node()
    node.run("hostd", "kit", "accept-risk")  # Otherwise every cluster with data has a problem.
    return node


def _install_with_hello(lab: Lab) -> None:
    _install(lab).run("bash", "-c", DEPLOY_HELLO_SCRIPT)


def _install_three_nodes(lab: Lab) -> None:
    # This does not start from the snapshot of one node, because a restarted blob store delays replication for minutes.
    _install_with_hello(lab)
    first_node, other_nodes = lab["a"], [lab.add_node(), lab.add_node()]
    wait_for_platform(lab)
    _wait_for_hello(lab)
    wait_until("the blobs are replicated", lambda: blobs_on(first_node) <= set().union(*map(blobs_on, other_nodes)))


def _start(lab: Lab, name: str, install: Callable[[Lab], object]) -> list[Machine]:
    """Boot a copy of a snapshot in a private lab without machines. If there is none yet, `install` creates it."""
    assert not lab.machines(), f"the snapshot {name} needs a lab without machines"
    snapshot_dir = _version_dir() / name
    snapshot_dir.parent.mkdir(exist_ok=True)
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
    wait_for_platform(lab)
    return lab.machines()


def _save(lab: Lab, snapshot_dir: Path) -> None:
    for machine in lab.machines():
        machine.run("sync", "-f", "/var/lib/hostd")
    cut_power(lab.machines())
    partial_dir = snapshot_dir.with_suffix(".partial")
    shutil.rmtree(partial_dir, ignore_errors=True)
    partial_dir.mkdir(parents=True)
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
    SNAPSHOTS_DIR.chmod(0o700)  # the disks contain the keys of the clusters
    for old_dir in sorted(SNAPSHOTS_DIR.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_VERSION_COUNT]:
        if version_dir.stat().st_mtime - old_dir.stat().st_mtime > INSTALL_TIME_MAX_S:
            shutil.rmtree(old_dir, ignore_errors=True)
    return version_dir


def _instance_nodes(lab: Lab, app: str, service: str) -> list[str]:
    """Return the node of each instance. Asserts that none is left over from before the snapshot's power cut."""
    instances = lab["a"].request("discovery/discovery.sock", f"/services/{service}/instances", list[Instance])
    job_ids = {job.spec.id for machine in lab.machines() for job in up_jobs(machine, app)}
    assert {instance.meta["job_id"] for instance in instances} == job_ids, (instances, job_ids)
    return sorted(instance.meta["host_id"] for instance in instances)


def wait_for_platform(lab: Lab) -> None:
    names = [machine.name for machine in lab.machines()]

    def is_ready() -> bool:
        for service in PLATFORM_SERVICES:
            assert _instance_nodes(lab, service, service) == names, service
        for machine in lab.machines():
            assert up_jobs(machine, "router"), machine.name
            nodes = machine.request("api/hostd.sock", "/nodes", list[NodeStatus])
            assert sorted(node.id for node in nodes if node.is_up and node.raft_role in ("leader", "voter")) == names
        lab["a"].run("flynn", "apps")
        return True

    wait_until("the platform runs on every node", is_ready, START_TIMEOUT_S)


def _wait_for_hello(lab: Lab) -> None:
    wait_until("hello has two jobs", lambda: len(_instance_nodes(lab, "hello", "hello-web")) == 2, START_TIMEOUT_S)
    wait_until("every node serves hello", lambda: all(map(is_serving, lab.machines())), START_TIMEOUT_S)
