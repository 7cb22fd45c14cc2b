"""A short run of `make corruption-test`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.discovery.crash import corruption

pytestmark = [pytest.mark.slow, pytest.mark.campaign]


async def test_corrupt_files_and_failing_disks_never_produce_wrong_data(tmp_path: Path) -> None:
    counts = await corruption.run(tmp_path, seed=1, flip_count=8, truncation_count=5, disk_error_count=2)
    assert counts["recovered"] > 0
    assert counts["rebuilt"] > 0
    assert counts["new incarnation"] > 0
    assert counts["disk errors"] > 0
