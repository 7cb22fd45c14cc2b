"""PostgreSQL fails over and survives `hostd update` under constant writes, on three nodes connected by WireGuard."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import pairwise

import pytest

from tests.lab import database_failover as failover
from tests.lab.database_sessions import InsertWorkload
from tests.lab.snapshots import start_empty_node
from tests.lab.support import expect_healthy
from tests.lab.update_support import (
    CHECKOUT_DIR,
    assert_cluster_runs,
    create_patched_checkout,
    member_releases,
    versions,
)
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]


@pytest.fixture(scope="module")
def workload(lab: Lab) -> Iterator[InsertWorkload]:
    """Write to three members. Only the join port and WireGuard are open between the machines."""
    node = start_empty_node(lab)
    lab.allow_only("tcp 1114", "udp 51820")
    for _ in range(2):
        lab.add().run("sh", "-c", json.loads(node.run("hostd", "token", "--mesh", "--json"))["command"])
    wait_until("all nodes are voters", lambda: "1 more may fail" in node.run("hostd", "nodes"), 120)
    workload = failover.create_workload(lab)
    try:
        workload.start()
        failover.wait_until_rejoined(workload)
        yield workload
    finally:
        workload.stop.set()
        failover.print_member_logs(workload)


def test_standby_takes_over_from_a_killed_primary(lab: Lab, workload: InsertWorkload) -> None:
    # `run_round` is not used, because it ends by removing the lab's packet filters.
    primary = failover.current_primary(workload)
    lab[primary].run("sh", "-c", f"kill -9 {member_jobs(lab[primary], workload.appliance)[-1].pid}")
    wait_until("another member acknowledges commits", lambda: failover.current_primary(workload) != primary)
    failover.wait_until_rejoined(workload)
    failover.check_history(workload)


def test_update_restarts_every_member_and_loses_no_commit(lab: Lab, workload: InsertWorkload) -> None:
    node, old_releases, first_index = lab["a"], member_releases(workload), len(workload.inserts) - 1
    old_version = versions(node)[0]
    create_patched_checkout(node, "router/daemon.py", "pass")  # Unlike hostd and the store, it is in the system image.
    output = "".join(
        node.run(*command, cwd=CHECKOUT_DIR, timeout_s=900) for command in (("make", "up"), ("hostd", "update"))
    )
    print(output)
    assert "waiting for database primaries to hand over" in output
    assert "without a switchover" not in output
    new_version = versions(node)[0]
    assert new_version != old_version
    assert_cluster_runs(lab.machines(), new_version)
    wait_until("every member has a new release", lambda: len(member_releases(workload) - old_releases) == 3, 600)
    failover.wait_until_rejoined(workload)
    times_s = sorted(insert.acknowledged_s for insert in workload.inserts[first_index:] if not insert.is_direct)
    pause_s = max(later_s - earlier_s for earlier_s, later_s in pairwise(times_s))
    print(f"timeline {workload.inserts[-1].timeline}, longest pause {pause_s:.1f} s")
    failover.check_history(workload)
    expect_healthy(lab)
