"""Merging the nodes' metrics, and exposing them to Prometheus."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from controller import tables
from controller.cli.metrics import sparkline
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.alerts import Problem
from controller.model.apps import NewApp
from controller.model.deployments import RenamePlan, RestartPlan
from controller.model.endpoints.metrics import GET_APP_METRICS, GET_NODE_METRICS, GET_USAGE, SCRAPE_METRICS
from controller.model.metrics import RANGES_S, ClusterUsage, CurrentUsage, MetricSeries, PercentileSeries
from controller.model.metrics_summary import summarize
from controller.server.deployment_cache import DeploymentCache
from controller.server.metrics.prometheus import ClusterCollector
from controller.server.metrics.service import CACHE_TTL_S, MetricsService, UsageSnapshot, merge
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Invalid, NotFound
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from hostd.types.limits import MIB
from hostd.types.stats import NODE_SERIES, NodeStats, UsageReport, UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import tracking
from tests.controller.state.support import APP, DEPLOYMENT, RELEASE
from tests.support.latencies import histogram_of
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

GRAFANA_DASHBOARD = Path(__file__).parents[4] / "docs/grafana-dashboard.json"
BUSY = UsageSums(
    duration_ms=10_000,
    request_count=90,
    error_count=5,
    timed_request_count=90,
    latency_ms=900,
    cpu_us=5_000_000,
    memory_byte_s=640 * MIB,
)


@pytest.fixture
async def api(controller: ControllerDaemon) -> AsyncIterator[ControllerClient]:
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as api:
        yield api


async def test_nodes_are_merged_and_lost_or_frozen_ones_are_named(
    api: ControllerClient,
    client: FullControllerClient,
    host: FakeHost,
    discovery: MemoryDiscovery,
    store: ControllerStore,
) -> None:
    app = await running_app(client, host, 1)
    await NodeRecords(store.raw).add(Node(id="lost", address="10.0.0.3"))
    second = FakeHost("two", discovery.directory, discovery.address)
    second.socket = second.socket.with_name("two.sock")
    host.usage = {app.id: BUSY}
    second.usage = {app.id: UsageSums(duration_ms=5000, request_count=10, timed_request_count=10, latency_ms=1100)}

    async def has_both_nodes() -> bool:
        return (await api.send(GET_APP_METRICS("example"))).requests_per_s[-1] == 11

    async with second.serve(), second.register():
        await async_wait_until("both nodes report", has_both_nodes)
        merged = CurrentUsage(requests_per_s=11, errors_per_s=0.5, latency_ms=20, cpu_cores=0.5, memory_bytes=64 * MIB)
        expected = ClusterUsage(apps={app.id: merged}, missing_nodes=("lost",))
        assert await api.send(GET_USAGE()) == expected
        async with second.history_lock:
            series = await api.send(GET_APP_METRICS("example"))
    assert series.missing_nodes == ("lost", "two")
    assert [summary.overall for summary in summarize(series)] == ["9/s", "0.5/s", "-", "-", "-", "50%", "64 MiB"]
    assert [mark.release_number for mark in series.deploys] == [1]


async def test_percentiles_are_those_of_all_nodes_responses(
    api: ControllerClient, client: FullControllerClient, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    app = await running_app(client, host, 1)
    second = FakeHost("two", discovery.directory, discovery.address)
    second.socket = second.socket.with_name("two.sock")
    host.usage = {app.id: replace(BUSY, latency_counts=histogram_of([10.5] * 97))}
    second.usage = {app.id: replace(BUSY, latency_counts=histogram_of([1050] * 3))}

    async def has_both_nodes() -> bool:
        return (await api.send(GET_APP_METRICS("example"))).requests_per_s[-1] == 18

    async with second.serve(), second.register():
        await async_wait_until("both nodes report", has_both_nodes)
        series, usage = await api.send(GET_APP_METRICS("example")), await api.send(GET_USAGE())
    expected = pytest.approx({"p50": 10.5, "p95": 10.5, "p99": 1050}, rel=0.05)
    assert series.latency_percentiles
    assert {name: each.overall_ms for name, each in series.latency_percentiles.items()} == expected
    assert {name: each.values_ms[-1] for name, each in series.latency_percentiles.items()} == expected
    assert usage.apps[app.id].latency_percentiles_ms == expected


async def test_app_has_no_values_before_its_creation(
    api: ControllerClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    host.usage = {app.id: UsageSums(duration_ms=10_000)}
    series = await api.send(GET_APP_METRICS("example"))
    assert (series.missing_nodes, series.memory_bytes[0]) == ((), None)


async def test_each_range_is_covered_and_unknown_names_are_refused(
    api: ControllerClient, store: ControllerStore
) -> None:
    await NodeRecords(store.raw).add(Node(id="one", address="10.0.0.1"))
    for name, range_s in RANGES_S.items():
        series = await api.send(GET_NODE_METRICS("one", query={"range": name}))
        assert series.cpu_cores == [None] * (range_s // series.step_s)
    with pytest.raises(Invalid):
        await api.send(GET_NODE_METRICS("one", query={"range": "1y"}))
    with pytest.raises(NotFound):
        await api.send(GET_NODE_METRICS("two"))


async def test_grafana_dashboard_uses_exactly_the_exposed_metrics(
    api: ControllerClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    host.usage = dict.fromkeys((NODE_SERIES, app.id), replace(BUSY, latency_counts=histogram_of([13, 130])))

    async def scrape() -> dict[str, float] | None:
        families = text_string_to_metric_families((await api.send(SCRAPE_METRICS())).decode())
        values = {sample.name: sample.value for family in families for sample in family.samples}
        return values if values.get("flynn_node_up") else None

    values = await async_wait_until("the node reports", scrape)
    assert (values["flynn_app_cpu_seconds_total"], values["flynn_app_memory_bytes"]) == (5, 64 * MIB)
    panels = json.loads(GRAFANA_DASHBOARD.read_text())["panels"]
    queries = " ".join(target["expr"] for panel in panels for target in panel.get("targets", ()))
    assert values["flynn_app_response_duration_seconds_sum"] == 0.143
    parts_of_means = ("_seconds_sum", "_seconds_count", "_latency_seconds_total", "_timed_requests_total")
    assert set(re.findall(r"flynn_\w+", queries)) == {name for name in values if not name.endswith(parts_of_means)}


def test_sparkline_distinguishes_no_data_zero_and_a_little() -> None:
    assert sparkline([None, 0, 0.1, 100]) == "·▁▂█"


def test_each_exposed_metric_has_its_own_value_and_tenants_see_only_their_apps() -> None:
    sizes = {"cpus": 2, "memory_bytes": 3, "disk_bytes": 5, "disk_free_bytes": 4}
    node = msgspec.convert(
        {field.name: sizes.get(field.name, 0) for field in msgspec.structs.fields(NodeStats) if field.required},
        NodeStats,
    )
    totals = dict.fromkeys((APP.id, "other", NODE_SERIES), replace(BUSY, timed_request_count=80))
    report = UsageReport(node=node, latest={APP.id: UsageSums(duration_ms=1000, memory_byte_s=7)}, totals=totals)
    job = ObservedJob("a", JobGroup(APP.id, "r1", "web"), "one", "up")
    problems = [
        Problem(id="1", kind="", severity="warning", message="", app_id=APP.id),
        Problem(id="2", kind="", severity="critical", message=""),
    ]

    def scrape(*, includes_nodes: bool) -> dict[str, float]:
        collector = ClusterCollector(
            snapshot=UsageSnapshot({"one": report}, ("two", "three"), [], {}),
            apps=[APP],
            jobs=[job, job, job._replace(state="starting")],
            problems=problems,
            includes_nodes=includes_nodes,
        )
        return {
            " ".join([sample.name.removeprefix("flynn_"), *sample.labels.values()]): sample.value
            for family in text_string_to_metric_families(collector.render().decode())
            for sample in family.samples
        }

    counters = {"requests": 90, "errors": 5, "timed_requests": 80, "latency_seconds": 0.9, "cpu_seconds": 5}
    tenant: dict[str, float] = {
        "missing_nodes": 2,
        "problems critical": 0,
        "problems warning": 1,
        "app_jobs_up shop": 2,
        "app_memory_bytes shop one": 7,
        **{f"app_{name}_total shop one": value for name, value in counters.items()},
    }
    assert scrape(includes_nodes=False) == tenant
    assert scrape(includes_nodes=True) == {
        **tenant,
        **{f"node_{name}_total one": value for name, value in counters.items()},
        "problems critical": 1,
        "node_memory_bytes one": 0,
        "node_up one": 1,
        "node_up two": 0,
        "node_up three": 0,
        "node_cpus one": 2,
        "node_memory_capacity_bytes one": 3,
        "node_disk_capacity_bytes one": 5,
        "node_disk_free_bytes one": 4,
    }


def test_summary_skips_gaps_and_does_not_average_percentiles() -> None:
    series = MetricSeries(
        start_at=0,
        step_s=10,
        requests_per_s=[9, 0, 3],
        errors_per_s=[0.01, None, 0],
        latency_ms=[None] * 3,
        latency_percentiles={
            "p50": PercentileSeries(values_ms=[10, 2000, 50], overall_ms=20),
            "p99": PercentileSeries(values_ms=[2100, 2100, 2100], overall_ms=2167),  # all in one bucket
        },
        cpu_cores=[None] * 3,
        memory_bytes=[MIB, 2 * MIB, None],
    )
    assert [(item.latest, item.overall, item.peak) for item in summarize(series)] == [
        ("3/s", "4/s", "9/s"),
        ("0/s", "<0.01/s", "0.01/s"),
        ("50 ms", "20 ms", "2,000 ms"),
        ("2,100 ms", "2,167 ms", "2,167 ms"),
        ("-", "-", "-"),
        ("-", "1.5 MiB", "2 MiB"),
    ]


def test_empty_periods_and_untimed_requests_do_not_count() -> None:
    assert merge([None, UsageSums()]) is None
    assert merge([UsageSums(duration_ms=1000, request_count=4, timed_request_count=1, latency_ms=8)]) == CurrentUsage(
        requests_per_s=4, latency_ms=8
    )


async def test_usage_is_cached_briefly_and_history_marks_the_deploys_in_its_range(
    store: ControllerStore, host: FakeHost
) -> None:
    await store.create_app(APP)
    await store.raw.put(tables.RELEASES.key(f"{APP.id}/r2"), encode(replace(RELEASE, id="r2", number=2, reason="push")))
    now_s = clock.now_s()
    for age_s, deployment in {
        7200: DEPLOYMENT,
        400: DEPLOYMENT,
        300: replace(DEPLOYMENT, restart=RestartPlan(job_ids=())),
        200: replace(DEPLOYMENT, rename=RenamePlan(old_name="a", new_name="b")),
        100: replace(DEPLOYMENT, new_release_id="deleted", status="failed"),
    }.items():
        await store.raw.put(tables.DEPLOYMENTS.key(str(age_s)), encode(replace(deployment, created_at=now_s - age_s)))
    async with tracking(store, host) as (_, hosts):
        metrics = MetricsService(store, hosts, DeploymentCache(store))
        await metrics.snapshot()
        host.usage = {APP.id: UsageSums(duration_ms=1000), NODE_SERIES: replace(BUSY, error_count=20)}
        assert not (await metrics.snapshot()).app_usage
        await asyncio.sleep(CACHE_TTL_S + 1)
        assert (await metrics.snapshot()).app_usage == {APP.id: CurrentUsage()}
        series = await metrics.app_series(replace(APP, created_at=now_s - 600), "1h")
        node = await metrics.node_series("one", "1h")
    assert (node.missing_nodes, node.step_s, node.errors_per_s[0], node.cpu_cores[0]) == ((), 10, 2, 0.5)
    assert 0 < clock.now_s() - (series.start_at + 3600) < 15, "the last period is complete and recent"
    assert series.cpu_cores.index(0) == (now_s - 600 - series.start_at) // series.step_s
    assert [
        (round(now_s - mark.timestamp), mark.release_number, mark.reason, mark.status) for mark in series.deploys
    ] == [
        (400, 2, "push", "pending"),
        (300, 2, "restart", "pending"),
        (200, 2, "rename", "pending"),
        (100, 0, "", "failed"),
    ]
