"""Celery, BullMQ and Sidekiq, with their defaults, share a Valkey that fails over. Their jobs are on the third node."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from tests.e2e.apps import APPS_DIR
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
APPS = ("celery", "bullmq", "sidekiq")
RECOVERY_TIMEOUT_S = 90


def wait_for_replica(lab: Lab, valkey: DatabaseApp) -> tuple[Machine, Machine]:
    """Return the nodes of the primary and of its replica."""

    def member_nodes() -> tuple[Machine, Machine]:
        members = sorted(valkey.resources()[0].members, key=lambda member: member.role)
        assert [member.role for member in members] == ["primary", "standby"], members
        return lab[members[0].host_id], lab[members[1].host_id]

    return wait_until("Valkey has a replica", member_nodes, 300)


def run_task(node: Machine, app: str) -> bool:
    url = "http://127.0.0.1/square/12"
    return node.run("curl", "-fsS", "-m", "25", "-H", f"Host: {app}.flynn.test", url).endswith(": 144\n")


def job_ids(node: Machine) -> set[str]:
    jobs = (job for app in APPS for job in json.loads(node.run("flynn", "-a", app, "ps", "--json")))
    return {job["id"] for job in jobs if job["state"] == "up"}


@pytest.fixture(scope="module")
def valkey(lab: Lab, three_nodes: list[Machine]) -> DatabaseApp:
    """Deploy the apps, and return the one that owns the Valkey, as seen from the node without a member."""
    owner = DatabaseApp.create(three_nodes[0], "queues", "redis")
    (node,) = set(three_nodes) - set(wait_for_replica(lab, owner))
    node.run("hostd", "tag", node.name, "apps=true")
    for app in APPS:
        node.run("flynn", "create", "-r", "", app)
        node.run("flynn", "-a", app, "resource", "attach", owner.resources()[0].name)
        node.run("flynn", "-a", app, "deploy", str(APPS_DIR / app), timeout_s=BUILD_TIMEOUT_S)
        node.run("flynn", "-a", app, "scale", "web=1,apps=true", "worker=1,apps=true")
        wait_until(f"{app} runs a task", partial(run_task, node, app), RECOVERY_TIMEOUT_S)
    wait_until("only the new jobs run", lambda: len(job_ids(node)) == 2 * len(APPS))
    return DatabaseApp(node, owner.name)


@contextmanager
def injected_fault(lab: Lab, valkey: DatabaseApp, fault: str, primary: Machine) -> Iterator[None]:
    if fault == "handover":
        valkey.flynn("resource", "restart")
    elif fault == "crash":
        primary.run("sh", "-c", f"kill -9 {member_jobs(primary, valkey.resources()[0].appliance)[-1].pid}")
    elif fault == "partition":
        for other in set(lab.machines()) - {primary}:
            lab.cut(primary.name, other.name)
    else:
        cut_power([primary])
    try:
        yield
    finally:
        lab.heal()
        if not primary.pid:
            primary.power_on()


@pytest.mark.parametrize("fault", ["handover", "crash", "partition", "power"])
def test_queues_continue_without_a_restart(lab: Lab, valkey: DatabaseApp, fault: str) -> None:
    primary, replica = wait_for_replica(lab, valkey)
    jobs_before = job_ids(valkey.node)
    with injected_fault(lab, valkey, fault, primary):
        started_s = time.monotonic()
        for app in APPS:
            wait_until(f"{app} runs a task", partial(run_task, valkey.node, app), RECOVERY_TIMEOUT_S)
            print(f"{fault}: {app} has run a task after {time.monotonic() - started_s:.1f} s")
    assert wait_for_replica(lab, valkey) == (replica, primary)
    assert all(run_task(valkey.node, app) for app in APPS)
    assert job_ids(valkey.node) == jobs_before
