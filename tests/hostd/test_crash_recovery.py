"""The short version of `make crash-recovery-test`."""

from __future__ import annotations

import pytest

from tests.hostd import crash_recovery

pytestmark = [pytest.mark.slow, pytest.mark.needs_root]


def test_random_kills_lose_no_jobs_and_leak_nothing() -> None:
    assert crash_recovery.run(hostd_round_count=15, spawner_round_count=15, combined_round_count=5, seed=1) == []
