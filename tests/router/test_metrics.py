"""The traffic of each route, from a real HAProxy's statistics."""

from __future__ import annotations

import asyncio
import random
import stat
import time
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from controller.model.names import service_name
from discovery.types import Instance
from discovery.wire import histogram
from hostd.types.stats import RouteStats
from router import metrics
from router.haproxy import latency, spares
from router.haproxy.process import Haproxy
from router.haproxy.runtime_api import RuntimeApi
from router.metrics import RouteMetrics, app_name
from router.table import build_table
from router.types import Route
from tests.router.helpers import backend, get, route
from tests.support.latencies import exact_percentile
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

SHOP, SHOP_API, BLOG = (
    route("shop-web", "shop.test"),
    route("shop-web", "shop.test", "/api/"),
    route("blog-web", "b.test"),
)


class MeteredProxy:
    def __init__(self, haproxy: Haproxy, instance: Instance) -> None:
        self.haproxy = haproxy
        self.instance = instance
        self.routes: list[Route] = []
        self.metrics = RouteMetrics(haproxy, self.routes)

    async def serve(self, *routes: Route) -> None:
        self.routes[:] = routes
        async with self.metrics.changing_backends():
            await self.haproxy.apply(build_table(routes, {"shop-web": [self.instance]}))

    async def send(self, target: Route, count: int) -> None:
        for _ in range(count):
            await get(self.haproxy.settings, target.domain, target.path)

    async def stats(self) -> dict[str, RouteStats]:
        """Return the statistics by route, once no request is in progress."""

        async def settled_stats() -> dict[str, RouteStats] | None:
            report = await self.metrics.report()
            return None if any(stats.active_count for stats in report) else {stats.route: stats for stats in report}

        stats: dict[str, RouteStats] = await async_wait_until("all requests have ended", settled_stats)
        return stats

    async def counts(self) -> dict[str, int]:
        return {name: stats.request_count for name, stats in (await self.stats()).items()}


@pytest.fixture
async def proxy(haproxy: Haproxy) -> AsyncIterator[MeteredProxy]:
    async with backend("shop", lambda: asyncio.sleep(0.02)) as instance:
        yield MeteredProxy(haproxy, instance)


@pytest.mark.parametrize("app", ["shop", "shop-web", "web"])
@pytest.mark.parametrize("type", ["web", "admin-web", "a--b"])
def test_app_name_is_derived_from_the_service(app: str, type: str) -> None:
    assert app_name(service_name(app, type)) == app


async def test_each_route_has_its_own_requests_errors_latency_and_bytes(proxy: MeteredProxy) -> None:
    await proxy.serve(SHOP, BLOG)
    await proxy.serve(SHOP, SHOP_API, BLOG)
    for target, count in ((SHOP, 3), (SHOP_API, 1), (BLOG, 2)):
        await proxy.send(target, count)
    assert await proxy.counts() == await proxy.counts() == {"shop.test": 3, "shop.test/api": 1, "b.test": 2}
    shop, api, blog = (await proxy.stats()).values()
    assert (shop.app, api.app, blog.app) == ("shop", "shop", "blog")
    assert [(stats.response_counts["2xx"], stats.response_counts["5xx"]) for stats in (shop, blog)] == [(3, 0), (0, 2)]
    assert (shop.error_counts["connect"], blog.error_counts["connect"]) == (0, 2)
    assert shop.sent_bytes == 3 * api.sent_bytes > 0
    assert shop.received_bytes > api.received_bytes > 0
    assert shop.response_time_s is not None
    assert shop.response_time_s >= 0.015


@pytest.mark.usefixtures("no_spare_ports")
async def test_counters_continue_across_a_reload_and_a_crash(proxy: MeteredProxy) -> None:
    await proxy.serve(SHOP)
    await proxy.serve(SHOP, BLOG)
    await proxy.send(BLOG, 1)
    assert await proxy.counts() == {"shop.test": 0, "b.test": 1}
    await proxy.send(BLOG, 2)
    old_pid, tcp_route = proxy.haproxy.pid, Route(id="tcp", kind="tcp", service="shop-web", port=free_port())
    await proxy.serve(SHOP, BLOG, tcp_route)
    await proxy.serve(SHOP, BLOG, tcp_route, SHOP_API)  # This takes the spare that BLOG had in the old process.
    assert proxy.haproxy.pid != old_pid
    await proxy.send(BLOG, 4)
    expected_counts = {"shop.test": 0, "b.test": 7, f"TCP port {tcp_route.port}": 0, "shop.test/api": 0}
    assert await proxy.counts() == expected_counts
    await proxy.haproxy.stop()
    await proxy.serve(*proxy.routes)
    await proxy.send(BLOG, 1)
    assert await proxy.counts() == expected_counts | {"b.test": 8}


@pytest.mark.parametrize("was_scraped", [False, True])
async def test_reused_backend_passes_nothing_on_to_its_next_route(
    proxy: MeteredProxy, monkeypatch: pytest.MonkeyPatch, was_scraped: bool
) -> None:
    monkeypatch.setattr(spares, "DEFAULT_SPARE_COUNT", 1)
    monkeypatch.setattr(spares, "REUSE_DELAY_S", 0)
    await proxy.serve()
    await proxy.serve(BLOG)
    names, pid = proxy.haproxy.running_backends().keys(), proxy.haproxy.pid
    if was_scraped:
        await proxy.stats()
    await proxy.send(BLOG, 5)
    await proxy.serve()
    await proxy.serve(SHOP)
    assert (proxy.haproxy.running_backends().keys(), proxy.haproxy.pid) == (names, pid)
    await proxy.send(SHOP, 2)
    (stats,) = (await proxy.stats()).values()
    assert (stats.app, stats.request_count, stats.response_counts["5xx"]) == ("shop", 2, 0)
    assert stats.response_time_s is None


async def test_report_is_served_on_a_private_socket(proxy: MeteredProxy, tmp_path: Path) -> None:
    await proxy.serve(SHOP)
    socket = tmp_path / "s"
    async with asyncio.TaskGroup() as group:
        server = group.create_task(proxy.metrics.serve(socket))
        reader, writer = await async_wait_until("the socket accepts", lambda: asyncio.open_unix_connection(socket))
        assert msgspec.json.decode(await reader.read(), type=list[RouteStats]) == await proxy.metrics.report()
        assert stat.S_IMODE(socket.stat().st_mode) == 0o600
        writer.close()
        server.cancel()


async def test_open_tcp_connection_is_active_and_has_no_http_statistics(proxy: MeteredProxy) -> None:
    tcp_route = Route(id="tcp", kind="tcp", service="shop-web", owner="shop-id", port=free_port())
    await proxy.serve(SHOP, tcp_route, Route(id="udp", kind="udp", service="shop-web", port=free_port()))
    reader, writer = await asyncio.open_connection("127.0.0.1", tcp_route.port)
    with closing(writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await reader.readline()
        unused, tcp = await proxy.metrics.report()
    assert (tcp.app_id, tcp.route_id, tcp.active_count, tcp.response_counts) == ("shop-id", "tcp", 1, {})
    assert (unused.response_time_s, tcp.response_time_s) == (None, None)
    await proxy.send(SHOP, 1)
    assert (await proxy.stats())["shop.test"].response_time_s is not None


async def timed_counts(proxy: MeteredProxy) -> list[int]:
    return [sum(stats.latency_counts) for stats in await proxy.metrics.report()]


async def test_percentiles_lie_between_those_of_the_app_and_the_client(haproxy: Haproxy) -> None:
    generator = random.Random(1)
    app_ms: list[float] = []
    client_ms: list[float] = []

    async def work() -> None:
        started_s = time.monotonic()
        await asyncio.sleep(generator.lognormvariate(3, 1) / 1000)
        app_ms.append(1000 * (time.monotonic() - started_s))

    async def send(target: Route) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", haproxy.settings.http_port)
        with closing(writer):
            for _ in range(50):
                started_s = time.monotonic()
                writer.write(f"HEAD {target.path} HTTP/1.1\r\nHost: shop.test\r\n\r\n".encode())
                await reader.readuntil(b"\r\n\r\n")
                client_ms.append(1000 * (time.monotonic() - started_s))

    async with backend("shop", work) as instance:
        proxy = MeteredProxy(haproxy, instance)
        await proxy.serve(SHOP, SHOP_API)
        await asyncio.gather(*map(send, [SHOP, SHOP_API] * 10))
        assert await timed_counts(proxy) == [500, 500]
        counts = histogram.add(stats.latency_counts for stats in await proxy.metrics.report())
    for percent in (50, 95, 99):
        app, client = exact_percentile(app_ms, percent), exact_percentile(client_ms, percent)
        router = histogram.percentile_ms(counts, percent) or 0
        print(f"p{percent}: app {app:.1f} ms, router {router:.1f} ms, client {client:.1f} ms")
        assert app / 1.17 <= router <= client * 1.17  # The width of the widest bucket.


async def test_latencies_continue_across_a_reload_and_a_crash_and_omit_the_routers_errors(proxy: MeteredProxy) -> None:
    await proxy.serve(SHOP, BLOG)
    await proxy.send(SHOP, 1)
    await proxy.send(BLOG, 1)
    assert await timed_counts(proxy) == [1, 0]
    await proxy.send(SHOP, 2)
    old_pid, table = proxy.haproxy.pid, proxy.haproxy.running_table
    async with proxy.metrics.changing_backends():
        await proxy.haproxy.apply(replace(table, trusted_proxies=("192.0.2.0/24",)))
    assert proxy.haproxy.pid != old_pid
    await proxy.send(SHOP, 4)
    assert await timed_counts(proxy) == [7, 0]
    await proxy.haproxy.stop()
    await proxy.serve(SHOP)
    await proxy.send(SHOP, 1)
    assert await timed_counts(proxy) == [8]


async def test_reused_backend_passes_on_no_latencies(proxy: MeteredProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spares, "DEFAULT_SPARE_COUNT", 1)
    monkeypatch.setattr(spares, "REUSE_DELAY_S", 0)
    await proxy.serve()
    pid = proxy.haproxy.pid

    async def is_drained() -> bool:
        await proxy.haproxy.delete_drained_servers()
        return not proxy.haproxy.has_draining_servers

    await proxy.serve(SHOP_API)
    await proxy.send(SHOP_API, 3)
    await proxy.serve()
    await async_wait_until("the server is deleted", is_drained)
    await proxy.serve(SHOP)
    await proxy.send(SHOP, 1)
    assert (await timed_counts(proxy), proxy.haproxy.pid) == ([1], pid)


@pytest.mark.parametrize(
    "response",
    [
        "101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket",
        "103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked",
        "500 Internal Server Error\r\nContent-Length: 9",
    ],
    ids=["websocket", "stream", "error"],
)
async def test_open_response_counts_once_at_its_headers_although_the_table_is_cleared(
    proxy: MeteredProxy, monkeypatch: pytest.MonkeyPatch, response: str
) -> None:
    monkeypatch.setattr(metrics, "LATENCY_ENTRIES_KEPT_MAX", 0)
    connections = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
    async with await asyncio.start_server(lambda *streams: connections.put_nowait(streams), "127.0.0.1") as server:
        proxy.instance = msgspec.structs.replace(proxy.instance, port=server.sockets[0].getsockname()[1])
        await proxy.serve(SHOP)
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.haproxy.settings.http_port)
        writer.write(f"GET / HTTP/1.1\r\nHost: shop.test\r\n{upgrade}\r\n".encode())
        app_reader, app_writer = await asyncio.wait_for(connections.get(), 30)
        with closing(writer), closing(app_writer):
            await app_reader.readuntil(b"\r\n\r\n")
            assert await timed_counts(proxy) == [0]
            app_writer.write(
                f"HTTP/1.1 {response}\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n".encode()
            )
            await reader.readuntil(b"xOo=")
            assert await timed_counts(proxy) == await timed_counts(proxy) == [1]

    async def is_table_empty() -> bool:
        assert await timed_counts(proxy) == [1]
        return not latency.parse_table(await RuntimeApi(proxy.haproxy.settings).command("show table latency"))

    await async_wait_until("the table is empty", is_table_empty)


def test_latency_counter_may_wrap_around() -> None:
    assert latency.new_responses({1: 2**32 - 1}, {1: 2}) == {0: (0, 3)}
