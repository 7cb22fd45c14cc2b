"""One cluster of three nodes runs each operation once in the release gate, and a few of them in CI."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.production import runner
from tests.production.operations import OPERATIONS

CI_STEPS = (
    "restart",
    "promote+deploy_archive",
    "push_broken_start",
    "fork_masked",
    "restore_volume",
    "deploy_project:2+deploy_project:3",
    "migrate+cut_all_power",
)
DEPLOY_STEPS = (
    "push+deploy_blog",
    "deploy_archive+scale:1",
    "set_variable+kill_hostd",
    "set_shared_variable",
    "push_broken_views",
    "push_broken_start",
    "promote+back_up",
    "roll_back",
    "restart",
    "deploy_project:1",
    "deploy_project:3+deploy_project:4",
    "deploy_project:2+kill_leader:1",
)
RESTORE_STEPS = (
    "fork",
    "fork_masked",
    "restore_volume",
    "undo_migration",
    "undo_rollback",
    # These two return to times from before the migration, so the app's history must continue across the rollbacks.
    "restore_database:2",
    "fork_earlier:3",
    "switch_database",
    "import_orders",
    "undo_compose_migration",
    "deploy_project:5+deploy_project:0",
)
ADMINISTRATION_STEPS = (
    "rotate_password",
    "rotate_keys",
    "update",
    "move_volume",
    "resize_volume",
    "drain_node:2",
    "reload_firewall",
    "reload_saved_firewall",
)
FAULT_STEPS = (
    "hang_process",
    "cut_node_power:2",
    "isolate_node:1",
    "partition_node:2",
    "fill_disk:2",
    "migrate+cut_all_power",
    "lose_node",
    "lose_cluster",
    "deploy_project:2+back_up",
    "restore_earlier_cluster",
)
GATE_STEPS = (*DEPLOY_STEPS, *RESTORE_STEPS, *ADMINISTRATION_STEPS, *FAULT_STEPS)


def test_gate_has_every_operation_that_a_seed_can_draw() -> None:
    gate_names = {name for step in GATE_STEPS for name, _ in runner.parse_step(step)}
    drawn_names = {name for name, operation in OPERATIONS.items() if operation.weight}
    assert drawn_names - gate_names == set()


@pytest.mark.needs_root
@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "steps", [pytest.param(CI_STEPS, id="ci", marks=pytest.mark.cluster), pytest.param(GATE_STEPS, id="gate")]
)
def test_steps_break_no_promise(tmp_path: Path, steps: tuple[str, ...]) -> None:
    runner.run(steps, tmp_path)
