"""Three nodes run an app and a PostgreSQL database under constant writes. No fault loses an acknowledged commit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from urllib.parse import urlsplit

import psycopg
import pytest

from controller.admin.bootstrap.command import MANIFEST_PATH
from controller.model.releases import expand_references
from hostd.types.jobs import Job
from tests.lab import database_failover as failover
from tests.lab.database_sessions import InsertWorkload
from tests.lab.snapshots import up_jobs
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def workload(lab: Lab, three_nodes: list[Machine]) -> Iterator[InsertWorkload]:
    workload = failover.create_workload(lab)
    try:
        workload.start()
        failover.wait_until_rejoined(workload)
        yield workload
    finally:
        workload.stop.set()
        failover.print_member_logs(workload)


@pytest.mark.parametrize("fault", ["kill", "partition", "power"])
def test_standby_takes_over_from_a_failed_primary(lab: Lab, workload: InsertWorkload, fault: str) -> None:
    result = failover.run_round(lab, workload, failover.FailoverPlan(fault, rank=0, is_outbound=False, hold_s=0))
    assert result.has_new_primary


def test_open_transactions_survive_a_router_update_and_a_restart_of_hostd(lab: Lab, workload: InsertWorkload) -> None:
    def router_ids() -> set[str]:
        jobs = (job for node in lab.machines() for job in node.request("api/hostd.sock", "/jobs?active", list[Job]))
        return {job.spec.id for job in jobs if job.spec.labels.get("app_name") == "router"}

    node, manifest = lab["a"], json.loads(MANIFEST_PATH.read_text())
    next(step for step in manifest["steps"] if step["id"] == "router")["app"]["env"]["UPDATED"] = "yes"
    (node.root / "root/manifest.json").write_text(json.dumps(manifest))
    wait_until("every node has a router", lambda: all(up_jobs(machine, "router") for machine in lab.machines()), 120)
    with ExitStack() as stack:
        sessions, old_ids = [stack.enter_context(workload.connect(machine)) for machine in lab.machines()], router_ids()
        for session in sessions:
            session.execute("BEGIN; CREATE TEMPORARY TABLE pending AS SELECT 1")
        node.run("hostd-bootstrap", "--hide-key", "--manifest", "manifest.json")
        wait_until("the old routers have exited", lambda: not router_ids() & old_ids, 120)
        for machine in lab.machines():
            machine.run("sh", "-c", "kill -9 $(cat /var/lib/hostd/hostd.lock)")
            wait_until("hostd has restarted", partial(up_jobs, machine, "router"), 120)
        failover.wait_until_rejoined(workload)
        for session in sessions:
            assert session.execute("SELECT * FROM pending; COMMIT").fetchall() == [(1,)]


def test_read_only_url_leads_to_a_standby_and_refuses_writes_on_the_primary(workload: InsertWorkload) -> None:
    url = expand_references({"URL": "${{DATABASE_URL.read_url}}"}, {"DATABASE_URL": workload.url})["URL"]

    def is_on_standby(machine: Machine) -> bool:
        with workload.app_session(machine, url) as session:
            return session.execute("SELECT pg_is_in_recovery() FROM ledger LIMIT 1").fetchall() == [(True,)]

    for machine in workload.machines:
        wait_until(f"{machine.name} reads from a standby", partial(is_on_standby, machine))
    with connect_from(workload.machines[0], url, port=urlsplit(workload.url).port) as session:
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            session.execute("DELETE FROM ledger WHERE false")
