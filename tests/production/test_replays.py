"""Fixed runs of the production test: regressions, updates from earlier releases, and the known faults.

Each installs its own cluster, so they are campaigns. The release gate has test_every_operation.py instead.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.production import runner
from tests.production.known_faults import KNOWN_FAULTS

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

REGRESSIONS = {
    "interruptions-are-announced": "restore_volume drain_node:1 drain_node:2 rotate_keys update",
    "nodes-fail": "migrate+cut_all_power isolate_node:2 fill_disk:2 lose_node:1 lose_node:0 lose_cluster",
    "firewall-is-reloaded": "reload_firewall reload_saved_firewall reload_firewall_often",
    "kit-has-the-state-after-each-deploy": "set_variable " * 12 + "restore_earlier_cluster:5",
    "project-is-restored-to-one-commit": "lose_cluster_in_project_deploy deploy_project:2",
}


@pytest.mark.parametrize("name", REGRESSIONS)
def test_steps_break_no_promise(tmp_path: Path, name: str) -> None:
    runner.run(REGRESSIONS[name].split(), tmp_path)


def test_each_restore_returns_its_time_of_a_random_history(tmp_path: Path) -> None:
    runner.run(runner.history_steps(1, 30), tmp_path, servers=runner.ONE_SERVER)


def test_backups_of_a_discarded_history_do_not_displace_the_listed_ones(tmp_path: Path) -> None:
    steps = "back_up " * 2 + "set_variable " + "back_up " * 4 + "restore_earlier_cluster:2 " + "back_up " * 22
    runner.run(steps.split(), tmp_path, servers=runner.ONE_SERVER)


@pytest.mark.parametrize("past", ["1.0.0", "0.3.0 1.0.0"])
def test_cluster_of_the_last_release_updates_under_traffic(tmp_path: Path, past: str) -> None:
    steps = ["update", "push", "restore_database:1", "rotate_password"]
    runner.run(steps, tmp_path, releases=[*past.split(), runner.CHECKOUT])


def test_known_faults_still_occur(tmp_path: Path) -> None:
    for number, reproduction in enumerate(sorted({fault.reproduction for fault in KNOWN_FAULTS})):
        (tmp_path / str(number)).mkdir()
        runner.run(reproduction.split(), tmp_path / str(number))
