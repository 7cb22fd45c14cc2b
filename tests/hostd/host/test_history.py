"""The metrics history: its bounds, its faults, and what a real node records."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.wire.errors import Invalid, Unavailable
from hostd.host.history import database
from hostd.host.history.database import HistoryDatabase
from hostd.host.history.sampling import TrafficSampler
from hostd.types import HISTORY_POINT_COUNTS, MIB, NODE_SERIES, RouteStats, UsageReport, UsageSums
from tests.support.waiting import wait_until
from vagrant.lab.node import up_node

NOW = 1_800_000_000
IDLE, BUSY = UsageSums(duration_ms=10_000), UsageSums(duration_ms=10_000, request_count=50, cpu_us=7)
SAMPLE = {NODE_SERIES: BUSY, "shop": BUSY}


@pytest.fixture
def history(tmp_path: Path) -> Iterator[HistoryDatabase]:
    with closing(HistoryDatabase(tmp_path / "db")) as history:
        yield history


def test_absent_app_is_zero_and_absent_node_is_a_gap_after_reopening(history: HistoryDatabase) -> None:
    history.add(NOW, SAMPLE)
    history.add(NOW + 20, {NODE_SERIES: BUSY})
    history.close()
    assert history.read("shop", 10, 3, NOW + 20) == [BUSY, None, IDLE]
    assert history.read("shop", 300, 2, NOW) == history.read("shop", 3600, 2, NOW) == [None, BUSY + IDLE]
    assert not any(history.read("shop", 10, 360, NOW + 3700))


@pytest.mark.parametrize("jump_s", [-(10**9), 10**9])
def test_wrong_clock_costs_only_the_slot_that_it_writes(history: HistoryDatabase, jump_s: int) -> None:
    count = HISTORY_POINT_COUNTS[3600]
    for hour in range(count):
        history.add(NOW - 3600 * hour, SAMPLE)
    history.add(NOW + jump_s, SAMPLE)
    assert history.read("shop", 3600, count, NOW).count(BUSY) == count - 1


def test_app_churn_neither_grows_the_file_nor_displaces_a_busy_app(
    history: HistoryDatabase, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "SERIES_PER_SLOT_MAX", 10)
    monkeypatch.setattr(database, "HISTORY_POINT_COUNTS", {10: 5, 3600: 5})
    for index in range(360):
        history.add(NOW + 10 * index, SAMPLE | {f"review-{index}-{app}": IDLE for app in range(20)})
    assert history.read("shop", 3600, 1, NOW) == [sum([BUSY] * 360, UsageSums())]
    history.close()
    assert (tmp_path / "db").stat().st_size <= 32 * 1024


@pytest.mark.parametrize("intact_bytes", [0, 4096])
def test_corrupt_file_is_replaced(history: HistoryDatabase, tmp_path: Path, intact_bytes: int) -> None:
    history.add(NOW, SAMPLE)
    history.close()
    (tmp_path / "db").write_bytes((tmp_path / "db").read_bytes()[:intact_bytes] + b"x" * 4096)
    with pytest.raises(Unavailable):
        history.add(NOW, SAMPLE)
    history.add(NOW + 10, SAMPLE)
    assert history.read("shop", 10, 2, NOW + 10) == [None, BUSY]


@pytest.mark.needs_root
def test_full_disk_leaves_a_gap_and_the_history_readable(history: HistoryDatabase, tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", tmp_path], check=True)
    try:
        history.add(NOW, SAMPLE)
        with pytest.raises(OSError, match="No space"):
            (tmp_path / "filler").write_bytes(bytes(MIB))
        with pytest.raises(Unavailable, match="full"):
            history.add(NOW + 10, SAMPLE)
        assert history.read("shop", 10, 1, NOW) == [BUSY]
        (tmp_path / "filler").unlink()
        history.add(NOW + 20, SAMPLE)
        assert history.read("shop", 10, 3, NOW + 20) == [BUSY, None, BUSY]
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


def routes(count: int) -> list[RouteStats]:
    route = RouteStats(
        app="shop",
        app_id="id",
        route=f"renamed-{count}.test",
        route_id="route",
        request_count=count,
        active_count=0,
        response_counts={"5xx": count // 10},
        error_counts={},
        received_bytes=0,
        sent_bytes=0,
        response_time_s=0.02,
    )
    return [route]


def test_replaced_or_silent_router_causes_no_spike() -> None:
    sampler = TrafficSampler()
    ten = [("id", UsageSums(request_count=10, error_count=1, timed_request_count=10, latency_ms=200))]
    reports = [(1, 900), (1, 910), (2, 10), (1, 950), (1, 0), (1, 5000), (1, 5010)]
    samples = [sampler.sample(router, routes(count) if count else None) for router, count in reports]
    assert samples == [[], ten, ten, [], [], [], ten]


@pytest.mark.needs_root
def test_node_records_an_app_for_a_caller_with_another_clock() -> None:
    with up_node(has_discovery=False) as node:
        node.start(node.spec("sleeper", "/bin/sleep", "600", labels={"app": "shop"}))

        def is_recorded(step_s: str = "300") -> bool:
            query = {"app": "shop", "step_s": step_s, "count": "2", "now_ms": "1"}
            points = node.client().request("GET", "/usage/history", query=query, into=list[UsageSums | None])
            return any(point and point.memory_byte_s for point in points)

        wait_until("the app's memory is in the history", is_recorded, 60)
        totals = node.client().request("GET", "/usage", into=UsageReport).totals
        assert totals[NODE_SERIES].memory_byte_s > totals["shop"].memory_byte_s > 0
        with pytest.raises(Invalid):
            is_recorded("7")
