"""A production cluster of release 1.0.0 updates from the release file, and keeps its fork and its backups."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from controller.loops.recovery_kit.upload import PERIODS_KEPT
from discovery import clock
from tests.production import operations, runner, timeline
from tests.production.history import APPS, STORES
from tests.production.operator import ClusterOperator, StepAborted
from tests.production.visitor import read_state, write_item
from tests.support.releases import release_file
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(5400),
]

RESTORES_TO_THE_FIRST_STATE = ("restore_database:5", "fork_earlier:5", "restore_volume:5", "restore_earlier_cluster:5")


def require_step(operator: ClusterOperator, text: str, action: Callable[[], object] | None = None) -> None:
    runner.run_step(operator, text, (), action)
    print(timeline.describe_step(operator.history, ()), flush=True)
    if operator.step.violations:
        raise StepAborted


def update_from(operator: ClusterOperator, release: Path) -> None:
    """The nodes were installed from a clone, so first pin the key, as an installation from a file would have."""
    shutil.copy(release.with_name("release-key.pub"), operator.node.root / "opt/hostd")
    shutil.copy(release, operator.node.root / "root")
    started_at = clock.now_s()
    operator.run(f"hostd update --to {release.name}", operator.node)
    del operator.sources[0]
    operations.finish_update(operator, started_at)


def wait_for_a_lasting_kit_version(operator: ClusterOperator) -> None:
    """Of older versions, 1.0.0 keeps only the last of each period. An update writes enough to delete the others."""
    operator.run("hostd kit check", operator.node, **operator.secrets)
    time.sleep(-clock.now_s() % min(PERIODS_KEPT))


def test_update_under_traffic_keeps_every_order_the_fork_and_the_earlier_backups(tmp_path: Path) -> None:
    release = release_file()
    with runner.production_cluster(["1.0.0", runner.CHECKOUT], tmp_path) as operator:
        history = operator.history
        wait_for_a_lasting_kit_version(operator)
        history.states[0] = operator.read_state()
        fork_name = f"copy-{len(history.steps)}"
        fork = operations.fork_client(operator, operations.create_fork(operator))
        wait_until("the fork serves", lambda: read_state(fork))
        for store in STORES:
            write_item(fork, store, "fork")
        fork_items = read_state(fork).items

        def update_and_check_fork() -> None:
            update_from(operator, release)
            assert wait_until("the fork serves", lambda: read_state(fork)).items == fork_items
            operator.run(f"flynn fork delete -y {fork_name}")

        require_step(operator, "update from the file", update_and_check_fork)
        for app in APPS:
            duration_s = timeline.longest_interruption_s(history, app, operator.step.started_at)
            print(f"The longest interruption of the {app} was {duration_s:.1f} s.")
        for step in RESTORES_TO_THE_FIRST_STATE:
            require_step(operator, step)
        print(timeline.describe_run(history))
