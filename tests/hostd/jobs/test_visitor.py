"""Health checks that visit a job under its routed URLs, with real connections on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from typing import Any

import pytest

from discovery.types import Instance
from hostd.jobs.health import HealthChecker
from hostd.node.registry import Registry
from hostd.types.health import HealthCheck
from hostd.types.network import RoutedUrl
from hostd.visits import visit
from tests.support.virtual_time import VirtualTimeLoop

URLS = (
    RoutedUrl(service="s", url="https://shop.test/"),
    RoutedUrl(service="s", url="https://a.cluster.test/", is_alias=True),
    RoutedUrl(service="s", url="https://a.localhost/", is_alias=True),
)
DEFAULT_CHECK, PATH_CHECK = HealthCheck(kind="http-any"), HealthCheck(kind="http", path="/health")
Site = Callable[[str, int], Awaitable[str]]
"""Takes a requested URL and the second of the test. Returns a status, which may be followed by a location."""


def site(status: str = "200", *, hosts: Sequence[str] = ("shop.test",), refusal: str = "400", **pages: str) -> Site:
    """Return an app that checks its host name and forces HTTPS. `pages` has the status of other paths than `/`."""

    async def respond(url: str, _: int) -> str:
        scheme, _slash, host, path = url.split("/", 3)
        if hosts and host not in hosts:
            return refusal
        return pages.get(path, status) if scheme == "https:" else f"301 https://{host}/{path}"

    return respond


class PeerRegistry(Registry):
    def __init__(self, peers: list[Instance]) -> None:
        self._peers = peers

    async def instances(self, service: str) -> list[Instance]:
        return self._peers


def timeline(job: Site, peer: Site | None = None, *, duration_s: int = 9, **options: Any) -> list[tuple[int, str]]:
    """Return the second of each change of a job's state, which is `up`, `failing`, `down` or `killed`."""
    changes = [(0, "down")]

    async def run() -> None:
        loop = asyncio.get_running_loop()
        started_s, stack = loop.time(), AsyncExitStack()

        def record(state: str) -> None:
            if changes[-1][1] not in (state, "killed"):
                changes.append((int(loop.time() - started_s), state))

        async def serve(app: Site, id: str) -> Instance:
            async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                with closing(writer), suppress(EOFError, asyncio.CancelledError):
                    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                    headers = dict(line.split(": ") for line in lines)
                    url = f"{headers.get('X-Forwarded-Proto', 'http')}://{headers['Host']}{first.split()[1]}"
                    status, _, location = (await app(url, int(loop.time() - started_s))).partition(" ")
                    if status:
                        writer.write(f"HTTP/1.1 {status} x\r\nLocation: {location}\r\n\r\n".encode())

            server = await stack.enter_async_context(await asyncio.start_server(handle, "127.0.0.1", 0))
            return Instance(id=id, service="s", host="127.0.0.1", port=server.sockets[0].getsockname()[1])

        async with stack:
            instance = await serve(job, "new")
            checker = HealthChecker(
                host=instance.host,
                port=instance.port,
                instance=instance,
                registry=PeerRegistry([await serve(peer, "old")] if peer else []),
                on_change=lambda is_up, problem: record("down" if not is_up else "failing" if problem else "up"),
                on_timeout=lambda _: record("killed"),
                **{"check": DEFAULT_CHECK, "urls": URLS, **options},
            )
            with suppress(TimeoutError):
                await asyncio.wait_for(checker.run(), duration_s)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(run())
    return changes[1:]


def states(job: Site, peer: Site | None = None, **options: Any) -> list[str]:
    return [state for _, state in timeline(job, peer, **options)]


@pytest.mark.parametrize("refusal", ["400", "403", "404", "500", "301 https://other.test/", ""])
@pytest.mark.parametrize("host", ["shop.test", "a.localhost"])
def test_refusal_of_one_name_does_not_hide_an_error_under_another(host: str, refusal: str) -> None:
    old = site(hosts=[host], refusal=refusal)
    assert states(site("500", hosts=[host], refusal=refusal), old) == ["killed"]
    assert states(old, old) == ["up"]


@pytest.mark.parametrize("new", [site("302 /login", login="500"), site("302 /"), site(hosts=["other.test"])])
def test_broken_redirect_or_refused_name_does_not_take_over(new: Site) -> None:
    assert states(new, site()) == ["killed"]


def test_release_may_begin_to_refuse_an_alias_but_not_its_own_domain() -> None:
    assert states(site(), site(hosts=())) == ["up"]
    assert states(site(hosts=["a.localhost"]), site(hosts=())) == ["killed"]
    assert states(site(), site(hosts=()), urls=URLS[1:]) == ["killed"]


@pytest.mark.parametrize("status", ["401", "403", "404", "302 https://login.test/", "302 /login"])
def test_client_error_or_redirect_deploys(status: str) -> None:
    assert states(site(status, login="401"), site()) == ["up"]
    assert states(site("500"), site(status, login="401")) == ["killed"]


def test_release_of_an_app_that_is_down_deploys() -> None:
    assert states(site(), site("500")) == ["up"]
    assert states(site("500"), site("500")) == states(site("500")) == ["failing"]


def test_job_that_is_still_starting_is_awaited() -> None:
    assert states(site("503"), site()) == []


def test_path_is_checked_as_a_visitor_and_does_not_excuse_a_broken_page() -> None:
    assert states(site(), site(), check=PATH_CHECK) == ["up"]
    assert states(site("500"), check=PATH_CHECK) == states(site(health="404"), check=PATH_CHECK) == []
    assert states(site("500", hosts=()), check=PATH_CHECK) == []
    assert states(site("500", health="200"), site(), check=PATH_CHECK) == ["killed"]
    assert states(site("500", health="200"), site("500"), check=PATH_CHECK) == ["up"]
    own_host = HealthCheck(kind="http", host="other.test", status=401)
    assert states(site("401", hosts=["other.test"]), check=own_host) == ["up"]


def test_path_may_be_hidden_from_visitors() -> None:
    async def respond(url: str, _: int) -> str:
        return "200" if url.startswith("http://127.0.0.1") else "404"

    assert states(respond, check=PATH_CHECK) == ["up"]


async def fails_for_a_while(_: str, second: int) -> str:
    return "500" if 5 <= second < 30 else "200"


def test_failing_job_loses_its_traffic_only_to_one_that_works() -> None:
    assert timeline(fails_for_a_while, site(), duration_s=40)[:2] == [(0, "up"), (14, "down")]
    assert timeline(fails_for_a_while, fails_for_a_while, duration_s=40) == [(0, "up"), (14, "failing"), (34, "up")]


def test_slow_errors_are_reported_without_waiting_for_three() -> None:
    async def respond(_: str, second: int) -> str:
        return await asyncio.sleep(4, "500") if second else "200"

    assert timeline(respond, duration_s=30, urls=URLS[:1]) == [(0, "up"), (18, "failing")]


def blocked_until(end_s: int, *, only_home_page: bool = False) -> Site:
    async def respond(url: str, second: int) -> str:
        if second >= 5 and (url.endswith("/") or not only_home_page):
            await asyncio.sleep(end_s - second)
        return "200"

    return respond


def test_busy_job_keeps_its_traffic() -> None:
    assert timeline(blocked_until(65), site(), duration_s=80) == [(0, "up"), (25, "failing"), (65, "up")]
    assert states(blocked_until(999, only_home_page=True), duration_s=200) == ["up", "failing"]


def test_hung_job_loses_its_traffic() -> None:
    assert timeline(blocked_until(90), duration_s=95) == [(0, "up"), (25, "failing"), (70, "down"), (90, "up")]
    for urls in (URLS, ()):
        assert timeline(blocked_until(999), duration_s=30, urls=urls, is_suspended=lambda: True)[1:] == [(15, "down")]


@pytest.mark.parametrize(("urls", "count"), [(URLS, 3), ((), 1)])
def test_refused_names_are_not_requested_again(urls: Sequence[RoutedUrl], count: int) -> None:
    requests = []

    async def refuse(url: str, _: int) -> str:
        requests.append(url)
        return "400"

    assert (states(refuse, urls=urls, duration_s=60), len(requests)) == (["up"], count)


def test_peer_that_hangs_delays_a_failing_job_only_once() -> None:
    async def hang(*_: object) -> str:
        return await asyncio.sleep(1000, "")

    assert timeline(site("500", hosts=()), hang, duration_s=100) == [(30, "failing")]


async def test_page_in_tiny_chunks_is_read_only_in_part() -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 2000 + b"0\r\n\r\n")

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        seen = await visit("127.0.0.1", server.sockets[0].getsockname()[1], "https://shop.test/", "/", timeout_s=30)
    assert seen.status == 200
    assert 0 < len(seen.page) <= 500
