"""Three nodes run an app and a PostgreSQL database under constant writes. No fault loses an acknowledged commit."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import database_failover as failover
from tests.lab.database_sessions import InsertWorkload
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(900)]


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


def test_cluster_recovers_from_a_power_cut_and_loses_no_commit(lab: Lab, workload: InsertWorkload) -> None:
    failover.run_round(lab, workload, failover.FailoverPlan("power-all", rank=0, is_outbound=False, hold_s=0))
    wait_until("every node serves the app", lambda: all(map(is_serving, lab.machines())))


@pytest.mark.cluster
@pytest.mark.parametrize("fault", ["kill", "partition", "power"])
def test_standby_takes_over_from_a_failed_primary(lab: Lab, workload: InsertWorkload, fault: str) -> None:
    result = failover.run_round(lab, workload, failover.FailoverPlan(fault, rank=0, is_outbound=False, hold_s=0))
    assert result.has_new_primary
