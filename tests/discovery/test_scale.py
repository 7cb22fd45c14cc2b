"""A small run of `tests.discovery.scale`: lease renewals stay out of the log, and a kill loses nothing."""

from __future__ import annotations

from pathlib import Path

from tests.discovery.scale import FULL, measure


async def test_idle_store_writes_nothing(tmp_path: Path) -> None:
    measurements = await measure(FULL.scaled(0.005), tmp_path, 4.0)
    assert measurements.renewals_per_s > 0
    assert measurements.writes_per_s_at_rest == 0
    assert measurements.bytes_per_s_at_rest == 0
