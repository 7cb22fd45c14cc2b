"""The PROXY protocol on the HTTP ports, behind a second HAProxy in TCP mode."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy, kill_process, start_process
from router.types import AppPolicy, EdgeSettings
from tests.router.haproxy.conftest import EdgeUnderTest
from tests.router.helpers import route
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

BALANCER, HTTP_PROXY, VISITOR = "127.0.0.2", "127.0.0.3", "127.0.0.9"
TRUST = EdgeSettings(trusted_proxies=(HTTP_PROXY,), proxy_protocol_senders=(BALANCER,))
FORGED = "X-Forwarded-For: 192.0.2.1"


@pytest.fixture(params=["send-proxy", "send-proxy-v2"])
async def balanced(edge: EdgeUnderTest, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[EdgeUnderTest]:
    """The load balancer's side of `edge`. It can only send requests."""
    router, front = edge.haproxy.settings, HaproxySettings(tmp_path / "balancer", free_port(), free_port())
    front.directory.mkdir()
    lines = ["global", f"stats socket {front.socket}", "maxconn 100", "defaults", "mode tcp"]
    for port, target in ((front.http_port, router.http_port), (front.https_port, router.https_port)):
        server = f"server router 127.0.0.1:{target} source {BALANCER} {request.param}"
        lines += [f"listen {port}", f"bind 127.0.0.1:{port}", server]
    front.config_file.write_text("\n".join([*lines, ""]))
    process = await start_process(front, ())
    yield EdgeUnderTest(Haproxy(front), edge.app)
    await kill_process(process)


async def exchange(settings: HaproxySettings, source: str, proxy_header: str, target: str = "a.test/") -> bytes:
    host, _, path = target.partition("/")
    reader, writer = await asyncio.open_connection("127.0.0.1", settings.http_port, local_addr=(source, 0))
    try:
        writer.write(f"{proxy_header}GET /{path} HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        return await asyncio.wait_for(reader.read(), 20)
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def test_visitors_address_reaches_the_app_the_allow_list_and_the_log(
    edge: EdgeUnderTest, balanced: EdgeUnderTest, capfd: pytest.CaptureFixture[str]
) -> None:
    routes = route("web", "a.test", owner="shop"), route("web", "b.test", allowed_networks=(VISITOR, "192.0.2.1"))
    for trust in (EdgeSettings(proxy_protocol_senders=(BALANCER,)), TRUST):
        await edge.serve(*routes, settings=trust, policies={"shop": AppPolicy(has_access_log=True)})
        for scheme in ("http", "https"):
            forwarded = (await balanced.send("a.test", "/", FORGED, source=VISITOR, is_tls=scheme == "https")).forwarded
            assert (forwarded["x-forwarded-for"], forwarded["x-forwarded-proto"]) == (VISITOR, scheme)
        assert [await balanced.status("b.test", "/", FORGED, source=s) for s in (VISITOR, "127.0.0.8")] == [200, 403]
    await async_wait_until("the address is logged", lambda: f" client={VISITOR} " in capfd.readouterr().out)
    for entrance in (edge, balanced):
        forwarded = (await entrance.send("a.test", "/", FORGED, source=HTTP_PROXY)).forwarded
        assert forwarded["x-forwarded-for"] == "192.0.2.1"


async def test_only_a_balancer_can_send_the_header_and_it_must(edge: EdgeUnderTest, settings: HaproxySettings) -> None:
    trust = EdgeSettings(trusted_proxies=(HTTP_PROXY,), proxy_protocol_senders=("127.0.0.1", BALANCER))
    await edge.serve(route("web", "a.test"), settings=trust)
    header = "PROXY TCP6 ::ffff:192.0.2.1 ::1 1 80\r\n"
    assert b'["x-forwarded-for", "192.0.2.1"]' in await exchange(settings, BALANCER, header)
    for source in (VISITOR, HTTP_PROXY):
        assert (await exchange(settings, source, header)).startswith(b"HTTP/1.1 400")
    assert await exchange(settings, BALANCER, "") == b""
    assert b" 200 " in await exchange(settings, BALANCER, "PROXY UNKNOWN\r\n")
    assert b" 200 " in await exchange(settings, "127.0.0.1", "", "127.0.0.1/ping")
    local_header = "PROXY TCP4 127.0.0.1 127.0.0.1 1 80\r\n"
    assert b" 404 " in await exchange(settings, BALANCER, local_header, "127.0.0.1/ping")


async def test_connections_are_limited_per_visitor(edge: EdgeUnderTest, balanced: EdgeUnderTest) -> None:
    edge.haproxy.settings = replace(edge.haproxy.settings, source_connections_max=2)
    await edge.serve(route("web", "a.test"), settings=TRUST)
    front = balanced.haproxy.settings
    with ExitStack() as stack:
        for _ in range(2):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", front.http_port), 20, (VISITOR, 0)))
            client.sendall(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")
            assert b" 200 " in await asyncio.to_thread(client.recv, 1000)
        assert await exchange(front, VISITOR, "") == b""
        assert b" 200 " in await exchange(front, "127.0.0.8", "")
