"""The shop keeps serving on a small or full node, whatever else the operator starts there."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

import pytest

from tests.production import full_node, runner, timeline
from tests.production.infrastructure import RentedServers
from tests.production.operator import StepAborted

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

GIB = 2**30
STEPS = (
    full_node.push_nextjs,
    full_node.push_three_apps,
    full_node.push_dockerfile,
    full_node.leak_memory,
    full_node.back_up_and_test,
    full_node.update,
)


def test_node_of_one_gib_keeps_serving_and_builds_nextjs_with_swap(tmp_path: Path) -> None:
    with runner.production_cluster([runner.CHECKOUT], tmp_path, RentedServers(1, GIB, cores=1)) as operator:
        for step in (*STEPS, full_node.push_nextjs_with_swap):
            full_node.run_step(operator, step)


def test_node_of_two_gib_keeps_serving_with_80_percent_in_use(tmp_path: Path) -> None:
    with runner.production_cluster([runner.CHECKOUT], tmp_path, RentedServers(1, 2 * GIB, cores=1)) as operator:
        for step in (partial(full_node.fill_memory, used_share=0.8), *STEPS):
            full_node.run_step(operator, step)


@pytest.mark.timeout(5400)
def test_hour_of_builds_and_copies_evicts_nothing_on_four_gib(tmp_path: Path) -> None:
    with runner.production_cluster([runner.CHECKOUT], tmp_path, RentedServers(1, 4 * GIB, cores=1)) as operator:
        deadline_s = time.monotonic() + 3600
        while time.monotonic() < deadline_s:
            runner.run_step(operator, "build_and_copy", (), partial(full_node.build_and_copy, operator))
            print(timeline.describe_step(operator.history, ()), flush=True)
            if operator.step.violations:
                raise StepAborted
