"""What a listing of MariaDB's dumps and logs can restore, and what expires."""

from __future__ import annotations

import math
from datetime import UTC, datetime

import pytest

from controller.appliances.providers.mariadb import MariadbProvider
from controller.appliances.providers.mariadb_chain import LogName, dumps_in, spans_in, unneeded_logs
from controller.appliances.providers.restic import ResticSnapshot, ResticSummary
from controller.model.errors import EngineFailed
from controller.model.resources import RecoveryWindow


def dump(time_at: int, log: str = "") -> ResticSnapshot:
    """Return a dump that took 10 s."""
    start, end = datetime.fromtimestamp(time_at, UTC), datetime.fromtimestamp(time_at + 10, UTC)
    return ResticSnapshot(f"d{time_at}", start, (f"log={log}",), ResticSummary(end))


def batch(first: int, last: int, until_at: int, chain: str = "a", generation: int = 0) -> ResticSnapshot:
    tags = ("kind=log", f"first={LogName(chain, first)}", f"last={LogName(chain, last)}", f"until={until_at}")
    return ResticSnapshot(f"b{until_at}", datetime.fromtimestamp(until_at, UTC), tags, generation=generation)


def test_windows_end_at_a_gap_and_with_their_chain() -> None:
    logs = [batch(1, 3, 200), batch(4, 6, 300), batch(8, 9, 500), batch(1, 2, 700, "b")]
    spans = spans_in(
        [*logs, dump(10), dump(20), dump(100, "a.2"), dump(250, "a.5"), dump(400, "a.8"), dump(600, "b.1")]
    )
    assert [span.window("r") for span in spans] == [
        RecoveryWindow("r", *times) for times in ((20, 0), (110, 300), (410, 500), (610, 700))
    ]
    assert [span.has_gap for span in spans] == [False, True, False, False]
    with pytest.raises(EngineFailed, match=r"a\.000007 is missing") as caught:
        spans[1].plan(301)
    assert caught.value.hint.endswith("1970-01-01T00:05:00Z")


@pytest.mark.parametrize(
    ("target_at", "ids"),
    [(110, "d100"), (111, "d100 b200"), (255, "d100 b200 b300"), (261, "d250 b300"), (math.inf, "d250 b300 b400")],
)
def test_plan_starts_from_the_newest_dump_that_was_complete(target_at: float, ids: str) -> None:
    (span,) = spans_in([batch(1, 3, 200), batch(4, 6, 300), batch(6, 9, 400), dump(100, "a.2"), dump(250, "a.5")])
    snapshot, batches = span.plan(target_at)
    assert " ".join([snapshot.id, *(item.snapshot.id for item in batches)]) == ids


def test_batch_is_replaced_only_within_its_generation() -> None:
    """A recovery kit from before a rotation cannot read the next one."""
    snapshots = [batch(1, 2, 200), batch(1, 3, 300), dump(100, "a.1"), batch(1, 4, 400, generation=1)]
    assert [item.id for item in unneeded_logs(snapshots)] == ["b200"]


def test_logs_expire_with_their_dumps() -> None:
    snapshots = [batch(hour * 120, hour * 120 + 119, (hour + 1) * 3600) for hour in range(14 * 24)]
    snapshots += [dump(day * 86400 + 60, f"a.{day * 2880 + 2}") for day in range(14)]
    expired = MariadbProvider().expired(snapshots)
    kept = [item for item in snapshots if item not in expired]
    (span,) = spans_in(kept)
    assert (len(dumps_in(kept)), len(span.batches), len(kept), span.until_at) == (10, 240, 250, 14 * 86400)
