"""A short run of `make crash-test`. The crash test must also detect injected bugs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.discovery.crash import rounds
from tests.discovery.crash.rounds import CrashTestReport
from tests.discovery.crash.targets import DiscoveryTarget

pytestmark = [pytest.mark.slow, pytest.mark.needs_root]


async def test_cluster_stays_consistent_and_recovers_from_faults(tmp_path: Path) -> None:
    report = await rounds.run(DiscoveryTarget(), 6, 1, tmp_path / "out", CrashTestReport())
    assert report.verdict.passed, report.verdict.lines()
    assert report.counts["rounds"] == 6


@pytest.mark.parametrize(
    ("bug", "scenario"), [("no-sync", "kill all"), ("early-ack", "late leader"), ("local-reads", "isolate one")]
)
async def test_injected_bug_is_detected(tmp_path: Path, bug: str, scenario: str) -> None:
    report = await rounds.run(
        DiscoveryTarget(bug=bug), 20, 1, tmp_path / "out", CrashTestReport(), max_failed_rounds=1, scenario=scenario
    )
    assert not report.verdict.passed
    assert (tmp_path / "out" / f"seed-1-round-{report.failed_rounds[0]}" / "history.jsonl").exists()
