"""A short run of the fault-injection test, with one round for each kind of fault."""

from __future__ import annotations

import pytest

from tests.lab import fault_injection
from tests.lab.fault_injection import FaultRound
from tests.lab.snapshots import start_empty_node
from vagrant.lab.cluster import Lab

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1800)]


def test_cluster_recovers_from_every_kind_of_fault(lab: Lab) -> None:
    rounds = [FaultRound(fault, "the controller leader", "deploy") for fault in fault_injection.FAULTS]
    start_empty_node(lab)
    assert fault_injection.run(lab, rounds, seed=1, node_count=3) == []
