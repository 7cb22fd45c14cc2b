"""A small run of `tests.discovery.scale`, which checks that an idle store writes nothing and survives SIGKILL."""

from __future__ import annotations

from pathlib import Path

from tests.discovery.scale import FULL_SIZE, measure_store


async def test_idle_store_writes_nothing(tmp_path: Path) -> None:
    measurements = await measure_store(FULL_SIZE.scaled(0.005), tmp_path, 4.0)
    assert measurements.renewals_per_s > 0
    assert measurements.idle_writes_per_s == 0
    assert measurements.idle_bytes_per_s == 0
