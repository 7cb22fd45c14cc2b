"""The traffic of each route, from a real HAProxy's statistics."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from controller.model.names import service_name
from discovery.types import Instance
from hostd.types import RouteStats
from router.haproxy import spares
from router.haproxy.process import Haproxy
from router.metrics import RouteMetrics, app_name
from router.table import build_table
from router.types import Route
from tests.router.helpers import backend, get, route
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
