"""Merging the nodes' metrics, and exposing them to Prometheus."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from controller.cli.metrics import sparkline
from controller.daemon import ControllerDaemon
from controller.metrics.summary import summarize
from controller.metrics.types import RANGES_S, ClusterUsage, CurrentUsage, MetricSeries
from controller.state.store import ControllerStore
from controller.types import NewApp
from discovery.wire.errors import Invalid, NotFound
from discovery.wire.http.client import HttpClient
from hostd.client import NodeRecords
from hostd.types import MIB, NODE_SERIES, Node, UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

GRAFANA_DASHBOARD = Path(__file__).parents[3] / "docs/grafana-dashboard.json"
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
async def api(controller: ControllerDaemon) -> AsyncIterator[HttpClient]:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as api:
        yield api


async def test_nodes_are_merged_and_lost_or_frozen_ones_are_named(
    api: HttpClient, client: FullControllerClient, host: FakeHost, discovery: MemoryDiscovery, store: ControllerStore
) -> None:
    app = await running_app(client, host, 1)
    await NodeRecords(store.raw).add(Node(id="lost", address="10.0.0.3"))
    second = FakeHost("two", discovery.directory, discovery.address)
    second.socket = second.socket.with_name("two.sock")
    host.usage = {app.id: BUSY}
    second.usage = {app.id: UsageSums(duration_ms=5000, request_count=10, timed_request_count=10, latency_ms=1100)}

    async def has_both_nodes() -> bool:
        return (await api.request("GET", "/apps/example/metrics", into=MetricSeries)).requests_per_s[-1] == 11

    async with second.serve(), second.register():
        await async_wait_until("both nodes report", has_both_nodes)
        merged = CurrentUsage(requests_per_s=11, errors_per_s=0.5, latency_ms=20, cpu_cores=0.5, memory_bytes=64 * MIB)
        expected = ClusterUsage(apps={app.id: merged}, missing_nodes=("lost",))
        assert await api.request("GET", "/usage", into=ClusterUsage) == expected
        async with second.history_lock:
            series = await api.request("GET", "/apps/example/metrics", into=MetricSeries)
    assert series.missing_nodes == ("lost", "two")
    assert [summary.average for summary in summarize(series)] == ["9/s", "0.5/s", "10 ms", "50%", "64 MiB"]
    assert [mark.release_number for mark in series.deploys] == [1]


async def test_app_has_no_values_before_its_creation(
    api: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    host.usage = {app.id: UsageSums(duration_ms=10_000)}
    series = await api.request("GET", "/apps/example/metrics", into=MetricSeries)
    assert (series.missing_nodes, series.memory_bytes[0]) == ((), None)


async def test_each_range_is_covered_and_unknown_names_are_refused(api: HttpClient, store: ControllerStore) -> None:
    await NodeRecords(store.raw).add(Node(id="one", address="10.0.0.1"))
    for name, range_s in RANGES_S.items():
        series = await api.request("GET", "/nodes/one/metrics", query={"range": name}, into=MetricSeries)
        assert series.cpu_cores == [None] * (range_s // series.step_s)
    with pytest.raises(Invalid):
        await api.request("GET", "/nodes/one/metrics", query={"range": "1y"})
    with pytest.raises(NotFound):
        await api.request("GET", "/nodes/two/metrics")


async def test_grafana_dashboard_uses_exactly_the_exposed_metrics(
    api: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    host.usage = {NODE_SERIES: BUSY, app.id: BUSY}

    async def scrape() -> dict[str, float] | None:
        families = text_string_to_metric_families((await api.request("GET", "/metrics")).decode())
        values = {sample.name: sample.value for family in families for sample in family.samples}
        return values if values.get("flynn_node_up") else None

    values = await async_wait_until("the node reports", scrape)
    assert (values["flynn_app_cpu_seconds_total"], values["flynn_app_memory_bytes"]) == (5, 64 * MIB)
    panels = json.loads(GRAFANA_DASHBOARD.read_text())["panels"]
    queries = " ".join(target["expr"] for panel in panels for target in panel.get("targets", ()))
    assert set(re.findall(r"flynn_\w+", queries)) == values.keys()


def test_sparkline_distinguishes_no_data_zero_and_a_little() -> None:
    assert sparkline([None, 0, 0.1, 100]) == "·▁▂█"
