"""The metrics history: its bounds, its faults, and what a real node records."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import Invalid, Unavailable
from hostd.host import route_stats
from hostd.host.history import database, recorder
from hostd.host.history.database import HistoryDatabase
from hostd.host.history.sampling import JobSampler, TrafficSampler
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.types.limits import MIB
from hostd.types.stats import HISTORY_POINT_COUNTS, NODE_SERIES, UsageReport, UsageSums
from tests.hostd.daemon_support import open_host, write_cgroup
from tests.hostd.host.support import NODE_STATS, router_job, routes
from tests.hostd.stand_in import StandInNode, make_job
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import wait_until
from vagrant.lab.node import up_node

NOW = 1_800_000_000
IDLE = UsageSums(duration_ms=10_000)
BUSY = UsageSums(duration_ms=10_000, request_count=50, cpu_us=7, latency_counts=(0, 49, 1))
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
        review = replace(IDLE, cpu_us=index, latency_counts=(1,))
        history.add(NOW + 10 * index, SAMPLE | {f"review-{index}-{app}": review for app in range(20)})
    assert history.read("shop", 3600, 1, NOW) == [sum([BUSY] * 360, UsageSums())]
    history.close()
    assert (tmp_path / "db").stat().st_size <= 32 * 1024


def test_period_without_a_histogram_stays_readable(history: HistoryDatabase) -> None:
    untimed = replace(BUSY, latency_counts=())
    history.add(NOW, SAMPLE | {"shop": untimed})
    history.add(NOW + 10, SAMPLE)
    assert history.read("shop", 10, 2, NOW + 10) == [untimed, BUSY]
    assert history.read("shop", 3600, 1, NOW) == [untimed + BUSY]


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


def test_replaced_or_silent_router_causes_no_spike() -> None:
    sampler = TrafficSampler()
    ten = [("id", UsageSums(request_count=10, error_count=1, timed_request_count=10, latency_ms=200))]
    reports = [(1, 900), (1, 910), (2, 10), (1, 950), (1, 0), (1, 5000), (1, 5010)]
    samples = [sampler.sample(router, routes(count) if count else None) for router, count in reports]
    assert samples == [[], ten, ten, [], [], [], ten]


def test_responses_are_sampled_once_across_a_router_restart() -> None:
    sampler = TrafficSampler()
    reports = [(1, (5, 5)), (1, (6, 5)), (1, (6, 5, 2)), (2, (0, 3))]
    samples = [sampler.sample(router, [replace(routes(20)[0], latency_counts=counts)]) for router, counts in reports]
    assert [sums.latency_counts for sample in samples for _, sums in sample] == [(1,), (0, 0, 2), (0, 3)]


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


async def test_memory_of_an_idle_job_is_read_every_twelfth_sample(stand_in: StandInNode) -> None:
    sampler = JobSampler(CgroupV2(stand_in.directory / "cgroup", "jobs"))

    def sample(cpu_s: float, memory_bytes: int) -> tuple[str, int, int]:
        write_cgroup(
            stand_in, "jobs/job", {"cpu.stat": f"usage_usec {cpu_s * 1e6:.0f}", "memory.current": memory_bytes}
        )
        ((app_id, sums),) = sampler.sample({"job": "shop"}, 2000)
        return app_id, sums.cpu_us, sums.memory_byte_s

    assert sample(0, 10) == ("shop", 0, 20)
    assert sample(0.005, 20) == ("shop", 5000, 40)
    assert sample(0, 30) == ("shop", 0, 40), "an unreadable cgroup must not reset the counter"
    assert sample(0.006, 30) == ("shop", 1000, 40)
    assert [sample(0.006, 30)[2] for _ in range(8)] == [40] * 7 + [60]


def test_only_growing_counters_of_app_routes_count_as_traffic() -> None:
    sampler = TrafficSampler()
    sampler.sample(1, routes(20))
    assert sampler.sample(1, [*routes(20), replace(routes(5)[0], app_id="", route_id="platform")]) == []
    assert sampler.sample(1, [replace(routes(25)[0], response_time_s=None)]) == [("id", UsageSums(request_count=5))]
    assert sampler.sample(1, routes(1)) == [("id", UsageSums())]


def test_newest_router_that_is_up_on_the_host_network_is_asked() -> None:
    others = [
        router_job("app", 5, "shop"),
        router_job("impostor", 5, has_host_network=False),
        replace(router_job("starting", 5), is_up=False),
    ]
    assert route_stats.find_router(others) is None
    assert route_stats.find_router([router_job("old", 1), router_job("new", 2), *others]) == router_job("new", 2)


async def test_recorder_sums_traffic_and_jobs_by_app_and_period(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = await open_host(stand_in)
    records, counts, path = context.records, iter((100, 110, 120, 120, 120)), stand_in.directory / "router"

    def report_routes(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(msgspec.json.encode(routes(next(counts))))
        writer.close()

    monkeypatch.setattr(route_stats, "ROUTER_STATS_SOCKET", str(path))
    assert await route_stats.fetch_route_stats([router_job("router", 1)]) is None
    await stand_in.enter(await asyncio.start_unix_server(report_routes, path))
    monkeypatch.setattr(recorder, "node_stats", lambda _: replace(NODE_STATS, cpu_s=clock.monotonic_s() / 2))
    for job in (router_job("router", 1), make_job("web", labels={"app": "id"}), make_job("cron", labels={"app": "x"})):
        await records.add(job)
    write_cgroup(stand_in, "jobs/web", {"cpu.stat": "usage_usec 1000000", "memory.current": 1000})
    step_wall_clock(NOW - clock.now_s())
    usage = recorder.UsageRecorder(context)
    stand_in.supervise(usage.start)
    await asyncio.sleep(25)
    latest = usage.report().latest
    assert latest.keys() == {NODE_SERIES, "id", "x"}
    assert latest["id"].scalars() == pytest.approx((10_000, 10, 1, 10, 200, 0, 10_000), rel=0.01)
    assert latest[NODE_SERIES].scalars() == pytest.approx((10_000, 10, 1, 10, 200, 5e6, 20 << 30), rel=0.01)
    await records.remove(["web", "cron"])
    await asyncio.sleep(6.7)
    assert {name: sums.request_count for name, sums in usage.report().totals.items()} == {NODE_SERIES: 20, "id": 20}
    for caller_now_s, expected in ((NOW + 32.2, [10, 10, 0]), (NOW + 33, [None, 10, 10]), (1, [None, 10, 10])):
        assert [
            point.request_count if point else None for point in await usage.history("id", 10, 3, caller_now_s)
        ] == expected
    assert len(await usage.history("id", 300, 289, NOW)) == 289
    for count in (0, 290):
        with pytest.raises(Invalid):
            await usage.history("id", 300, count, NOW)
