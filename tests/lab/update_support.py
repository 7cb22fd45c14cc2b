"""Update a lab cluster from a checkout, and check the result."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from discovery.types import StoreStatus
from discovery.wire.errors import ServiceError
from hostd.node.updates import UpdateStatus
from hostd.types.cluster import NodeStatus
from tests.lab.database_sessions import InsertWorkload
from tests.lab.observers import http_load
from tests.support.waiting import wait_until
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ROOT

T = TypeVar("T")
CHECKOUT_DIR = "/root/checkout"


def request_daemon(machine: Machine, socket: str, path: str, into: type[T]) -> T:
    """Send a request to a daemon. A failure is an `AssertionError`, which `wait_until` retries."""
    try:
        return machine.request(socket, path, into)
    except ServiceError as error:
        raise AssertionError(f"{machine.name}: {error.message}") from error


def node_list(machine: Machine) -> list[NodeStatus]:
    return request_daemon(machine, "api/hostd.sock", "/nodes", list[NodeStatus])


def copy_checkout(machine: Machine) -> None:
    copy_command = (
        f"rm -rf {CHECKOUT_DIR}; mkdir {CHECKOUT_DIR}; "
        f"tar -c --exclude='./.*' --exclude=./tests . | tar -x -C {CHECKOUT_DIR}"
    )
    machine.run("sh", "-c", copy_command, cwd=str(ROOT))


def create_patched_checkout(machine: Machine, path: str, statement: str) -> None:
    """Copy the checkout, and add a statement to the start of one daemon's `main`."""
    copy_checkout(machine)
    file, anchor = machine.root / CHECKOUT_DIR[1:] / path, "    wire_logging.configure()\n"
    assert anchor in file.read_text()
    file.write_text(file.read_text().replace(anchor, f"{anchor}    {statement}\n"))


def versions(machine: Machine) -> tuple[str, str, str]:
    """Return hostd's running version, the store's running version and the node's boot version."""
    status = request_daemon(machine, "api/hostd.sock", "/update", UpdateStatus)
    store_version = machine.run("pgrep", "-af", "discovery[.]daemon").split("/programs/")[1][:12]
    return status.running_version, store_version, status.boot_version


def assert_cluster_runs(cluster: Sequence[Machine], version: str) -> None:
    for machine in cluster:
        assert versions(machine) == (version,) * 3, machine.name
        assert request_daemon(machine, "discovery/discovery.sock", "/status", StoreStatus).leader_id
    assert all(node.is_up for node in node_list(cluster[0]))


def app_jobs(machine: Machine) -> dict[str, str]:
    """Return the node of each job that is up."""
    jobs = json.loads(machine.run("flynn", "-a", "hello", "ps", "--json"))
    return {job["id"]: job["host_id"] for job in jobs if job["state"] == "up"}


@contextmanager
def assert_app_unaffected(cluster: Sequence[Machine], *, jobs_may_move: bool = False) -> Iterator[None]:
    jobs_before = app_jobs(cluster[0])
    with http_load("hello", [machine.address for machine in cluster]) as requests:
        yield
    print(f"{len(requests)} requests")
    assert requests
    assert not [request for request in requests if request.failure]
    if jobs_may_move:
        wait_until("the app has one job on each node", lambda: sorted(app_jobs(cluster[0]).values()) == [*"abc"], 120)
    else:
        assert app_jobs(cluster[0]) == jobs_before


def member_releases(workload: InsertWorkload) -> set[str]:
    jobs = (job for machine in workload.machines for job in member_jobs(machine, workload.appliance))
    return {job.spec.labels["release"] for job in jobs}
