"""All disks of one node are destroyed in the middle of an operation, and the recovery kit restores the cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.production import runner

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(3600)]

GATE_STEPS = (
    "lose_cluster_in_deploy:2",
    "lose_cluster_in_rollback:2",
    "lose_cluster_in_password_rotation:0",
    "lose_cluster_in_rotation:2",
)
"""One disaster for each operation, at a point where it is half done."""
ALL_STEPS = {
    "deploy": [f"lose_cluster_in_deploy:{choice}" for choice in range(6)],
    "rollback": [f"lose_cluster_in_rollback:{choice}" for choice in range(5)],
    "rotation": [f"lose_cluster_in_rotation:{choice}" for choice in range(6)],
    "others": [
        "lose_cluster_in_password_rotation:0",
        "lose_cluster_in_password_rotation:1",
        "lose_cluster_without_bucket",
    ],
}


def test_disaster_in_each_operation_gives_the_old_state_or_the_new_one(tmp_path: Path) -> None:
    runner.run(GATE_STEPS, tmp_path, servers=runner.ONE_SERVER)


@pytest.mark.campaign
@pytest.mark.parametrize("name", ALL_STEPS)
def test_disaster_after_any_step_gives_the_old_state_or_the_new_one(tmp_path: Path, name: str) -> None:
    runner.run(ALL_STEPS[name], tmp_path, servers=runner.ONE_SERVER)
