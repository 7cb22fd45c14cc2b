"""The short version of `make crash-rounds`."""

from __future__ import annotations

import os

import pytest

from tests.hostd import rounds

pytestmark = [pytest.mark.needs_root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


def test_random_kills_lose_no_jobs_and_leak_nothing() -> None:
    assert rounds.run(hostd_rounds=15, spawner_rounds=15, combined_rounds=5, seed=1) == []
