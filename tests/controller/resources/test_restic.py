"""Retention of restic snapshots, and the cleanup after an interrupted `restic init`."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from controller.resources.providers.restic import ResticSnapshot, _delete_unused_s3_keys, expired_snapshots
from tests.support.s3 import s3_server


@pytest.mark.parametrize(
    ("days", "expired_days"),
    [
        pytest.param([], [], id="empty"),
        pytest.param([1, 100, 200], [], id="newest are always kept"),
        pytest.param(list(range(1, 13)), [1, 2], id="nightly"),
        pytest.param([1, 2, 3, 4, 9000, 9001], [], id="clock jumps ahead"),
        pytest.param([100, 101, 102, 103, 1], [], id="clock jumps back"),
    ],
)
def test_old_snapshots_expire_except_the_newest_and_after_clock_jumps(days: list[int], expired_days: list[int]) -> None:
    snapshots = [ResticSnapshot(str(day), datetime.fromtimestamp(day * 86400, UTC)) for day in days]
    assert [int(snapshot.id) for snapshot in expired_snapshots(snapshots)] == expired_days


@pytest.mark.real_time
@pytest.mark.slow
async def test_keys_in_s3_are_deleted_only_if_their_repository_has_no_content(tmp_path: Path) -> None:
    with s3_server(tmp_path) as server:
        kept = {"used/keys/1", "used/snapshots/1", "unused-2/keys/1", "unused/keys-2"}
        for name in (*kept, "unused/keys/1"):
            server.put(name, b"content")
        for prefix in ("used", "unused"):
            await _delete_unused_s3_keys(server.access(prefix=prefix))
        assert server.objects().keys() == kept
