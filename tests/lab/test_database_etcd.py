"""PostgreSQL fails over under constant writes in a cluster whose store is an external etcd."""

from __future__ import annotations

import json
import time
from base64 import b64decode
from collections.abc import Iterator

import pytest

from tests.discovery.etcd.cluster import TlsEtcdCluster, etcd_cluster
from tests.lab.app_databases import DatabaseApp
from tests.lab.database_sessions import InsertWorkload, split_brain_problems
from tests.lab.support import configure_etcd_store
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]


@pytest.fixture(scope="module")
def etcd(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd"), lab.gateway) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def workload(lab: Lab, etcd: TlsEtcdCluster) -> Iterator[InsertWorkload]:
    """Write from two nodes. They suffice for a failover, because the store depends on neither."""
    node = lab.add()
    configure_etcd_store(node, etcd)
    node.run("make", "up", cwd=str(ROOT))
    machines = [node, lab.add_node()]
    app = DatabaseApp.create(node, "shop")
    workload = InsertWorkload(machines, app.url(), app.resources()[0].appliance)
    workload.start()
    try:
        yield workload
    finally:
        workload.stop.set()


def synchronous_standby(etcd: TlsEtcdCluster) -> str | None:
    patroni_keys = {"key": b"/patroni/", "range_end": b"/patroni0"}
    reply = json.loads(etcd.http_client(etcd.leader()).request("POST", "/v3/kv/range", body=patroni_keys))
    values = (b64decode(item["value"]) for item in reply["kvs"] if b64decode(item["key"]).endswith(b"/sync"))
    name: str | None = json.loads(next(values, b"{}")).get("sync_standby")
    return name


def wait_until_replicated(workload: InsertWorkload, etcd: TlsEtcdCluster) -> Machine:
    """Wait until commits are synchronous, and return the primary's node."""
    app = DatabaseApp(workload.machines[0], "shop")

    def roles() -> list[str]:
        return sorted(member.role for member in app.resources()[0].members)

    wait_until("both members are healthy", lambda: roles() == ["primary", "standby"], 300)
    wait_until("Patroni lists the standby in etcd", lambda: synchronous_standby(etcd))
    server = wait_for_commit(workload)
    return next(machine for machine in workload.machines if machine.name == server)


def wait_for_commit(workload: InsertWorkload, after_timeline: int = 0) -> str:
    """Wait for a new commit through the URL, and return the name of the node that acknowledged it."""
    since_s = time.monotonic()

    def find_server() -> str:
        inserts = (item for item in workload.inserts[-50:] if item.started_s > since_s and not item.is_direct)
        return next((item.server for item in inserts if item.timeline > after_timeline), "")

    server = wait_until("a commit is acknowledged", find_server)
    print(f"{server} acknowledged a commit after {time.monotonic() - since_s:.1f} s")
    return server


def check_commits(workload: InsertWorkload, etcd: TlsEtcdCluster) -> None:
    wait_until_replicated(workload, etcd)
    assert not workload.lost_inserts()
    assert not list(split_brain_problems(workload.inserts.copy()))


def test_standby_takes_over_from_a_killed_primary(workload: InsertWorkload, etcd: TlsEtcdCluster) -> None:
    primary = wait_until_replicated(workload, etcd)
    (job,), timeline = member_jobs(primary, workload.appliance), workload.inserts[-1].timeline
    primary.run("sh", "-c", f"kill -9 {job.pid}")
    assert wait_for_commit(workload, timeline) != primary.name
    check_commits(workload, etcd)


def test_failover_works_after_the_loss_of_the_etcd_leader(workload: InsertWorkload, etcd: TlsEtcdCluster) -> None:
    etcd.kill(etcd.leader())
    wait_until("etcd has a new leader", lambda: etcd.leader() >= 0)
    primary, timeline = wait_until_replicated(workload, etcd), workload.inserts[-1].timeline
    cut_power([primary])
    assert wait_for_commit(workload, timeline) != primary.name
    primary.power_on()
    check_commits(workload, etcd)
