"""A short run of the fault-injection test, with power cuts."""

from __future__ import annotations

import pytest

from tests.lab import fault_injection
from tests.lab.fault_injection import FaultRound
from tests.lab.snapshots import start_empty_node
from vagrant.lab.cluster import Lab

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1800)]
ROUNDS = (
    FaultRound("power", "all", "push"),
    FaultRound("power", "the store's leader", "deploy", loses_node=True),
    FaultRound("power", "the controller leader", "join"),
)


def test_cluster_recovers_from_power_cuts(lab: Lab) -> None:
    start_empty_node(lab)
    assert fault_injection.run(lab, ROUNDS, seed=1, node_count=3) == []
