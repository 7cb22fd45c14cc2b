"""The pages with which a real HAProxy answers instead of an app."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

from discovery.types import Instance
from router.haproxy.pages import Refusal
from router.table import build_table
from router.tables import PAGES
from router.types import PAGE_MAX_BYTES, AppPages, AppPolicy, BasicAuthUser
from tests.router.haproxy.conftest import EdgeUnderTest
from tests.router.helpers import get, route, router_harness
from tests.support.waiting import async_wait_until

HOSTILE = "\r\n\r\nHTTP/1.1 200 OK\r\n%[env(PATH)] %ci ${PATH} \\x00 \"'#;\n\nshutdown frontend http\n<<\n\tä€"


def as_sent(html: str) -> str:
    return re.sub(r"\s", " ", html)


def test_default_pages_name_no_command_and_are_documented() -> None:
    guide = (Path(__file__).parents[3] / "docs/routing.md").read_text()
    for refusal in Refusal:
        assert not re.search("flynn|hostd|haproxy|`", refusal.html, re.IGNORECASE)
        assert f"`{refusal.reason}`" in guide


async def test_own_pages_replace_only_their_apps_errors_and_maintenance(edge: EdgeUnderTest) -> None:
    async def close(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"not HTTP\r\n\r\n")
        writer.close()

    routes = [
        route("none", "down.test", owner="shop"),
        route("broken", "broken.test", owner="shop"),
        route("none", "private.test", owner="shop", basic_auth=(BasicAuthUser(username="u", digest="0" * 64),)),
        route("none", "closed.test", owner="blog"),
        route("none", "other.test", owner="other"),
    ]
    refusals = {
        "down.test": Refusal.NO_INSTANCE,
        "broken.test": Refusal.BAD_RESPONSE,
        "private.test": Refusal.PASSWORD_REQUIRED,
        "closed.test": Refusal.MAINTENANCE,
        "other.test": Refusal.NO_INSTANCE,
        "unknown.test": Refusal.NO_ROUTE,
    }
    largest = HOSTILE + "x" * (PAGE_MAX_BYTES - len(HOSTILE.encode()))
    async with await asyncio.start_server(close, "127.0.0.1", 0) as server:
        broken = Instance(id="b", service="broken", host="127.0.0.1", port=server.sockets[0].getsockname()[1])
        pids = set()
        for html in (largest, "<p>Sorry", "", largest):  # The first is read from a file, and the others are commands.
            pages = {"shop": AppPages(error=html, maintenance="unused"), "blog": AppPages(maintenance=html.upper())}
            policies = {"blog": AppPolicy(is_in_maintenance=True)}
            await edge.haproxy.apply(build_table(routes, {"broken": [broken]}, policies=policies, pages=pages))
            pids.add(edge.haproxy.pid)
            own = {"down.test": html, "broken.test": html, "closed.test": html.upper()}
            for host, refusal in refusals.items():
                response = await edge.send(host, "/", "Cookie: " + "x" * 30_000)
                assert (response.status, response.headers["x-router-reason"]) == (refusal.status, refusal.reason)
                assert response.text == as_sent(own.get(host) or refusal.html), host
                assert response.headers["content-type"] == "text/html; charset=utf-8"
                assert response.headers["cache-control"] == "no-store"
        assert len(pids) == 1


async def test_router_follows_stored_pages_and_skips_an_oversized_one() -> None:
    async with router_harness() as harness:
        settings = harness.router._haproxy.settings
        await harness.store.put(PAGES.key("blog"), b'{"error": "%b"}' % (b"x" * 100_000))
        for name in ("blog", "shop"):
            await harness.add(route("none", f"{name}.test", owner=name))
        await PAGES.put(harness.store, "shop", AppPages(error="<p>Sorry"))
        await async_wait_until("HAProxy runs", lambda: harness.router._haproxy.is_alive)

        async def has_own_page() -> bool:
            return await get(settings, "shop.test") == (503, "<p>Sorry")

        await async_wait_until("the page is served", has_own_page)
        assert await get(settings, "blog.test") == (503, as_sent(Refusal.NO_INSTANCE.html))
