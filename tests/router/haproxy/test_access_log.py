"""Access log lines, as a real HAProxy writes them to its standard output."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shlex
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from discovery.types import Instance
from hostd.types.logs import access_log_prefix
from router.haproxy.process import Haproxy
from router.settings import basic_auth_digest
from router.table import build_table
from router.types import AppPolicy, BasicAuthUser
from tests.router.helpers import backend, get, route
from tests.support.waiting import async_wait_until

LOGIN = BasicAuthUser(username="u", digest=basic_auth_digest("private.test/", "u", "secret"))
ROUTES = [
    route("web", "shop.test", owner="shop"),
    route("web", "private.test", owner="shop", basic_auth=(LOGIN,)),
    route("down", "down.test", owner="shop"),
    route("web", "blog.test", owner="blog"),
    route("web", "forged.test", owner="x|,log,;set map"),
]


@dataclass
class LoggingProxy:
    """HAProxy with its standard output on a pipe, as in the router's job."""

    haproxy: Haproxy
    instance: Instance
    pipe: int = -1
    output: bytearray = field(default_factory=bytearray)

    async def log(self, *app_ids: str) -> None:
        policies = {id: AppPolicy(has_access_log=True) for id in app_ids}
        await self.haproxy.apply(build_table(ROUTES, {"web": [self.instance]}, policies=policies))

    async def send(self, head: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.haproxy.settings.http_port)
        try:
            writer.write(head + b"\r\nConnection: close\r\n\r\n")
            return await reader.read()
        finally:
            writer.close()

    def _lines(self) -> list[str]:
        try:
            self.output += os.read(self.pipe, 1 << 20)
        except BlockingIOError:
            pass
        return [line for line in self.output.decode("ascii").splitlines() if line.startswith("access ")]

    async def lines(self, count: int) -> list[str]:
        await async_wait_until(f"{count} lines are logged", lambda: len(self._lines()) >= count)
        return self._lines()


@pytest.fixture
async def proxy(haproxy: Haproxy) -> AsyncIterator[LoggingProxy]:
    async with backend("web") as instance:
        (read_end, write_end), stdout = os.pipe(), os.dup(1)
        proxy = LoggingProxy(haproxy, instance, read_end)
        os.set_blocking(read_end, False)
        os.dup2(write_end, 1)
        try:
            await proxy.log()
        finally:
            os.dup2(stdout, 1)
            os.close(stdout)
            os.close(write_end)
        yield proxy
        os.close(read_end)


def fields_of(line: str, app_id: str = "shop") -> dict[str, str]:
    assert line.startswith(access_log_prefix(app_id))
    return dict(item.split("=", 1) for item in shlex.split(line.removeprefix(access_log_prefix(app_id))))


async def test_only_apps_that_ask_are_logged_and_switching_needs_no_reload(proxy: LoggingProxy) -> None:
    settings, pid = proxy.haproxy.settings, proxy.haproxy.pid
    await get(settings, "shop.test", "/before")
    await proxy.log("shop")
    for host in ("blog.test", "unknown.test"):
        await get(settings, host, "/other")
    await proxy.send(b"GET /\0 HTTP/1.1\r\nHost: shop.test")
    response = await proxy.send(b"GET /cart HTTP/1.1\r\nHost: Shop.test:80\r\nX-Request-Id: " + b"a" * 20)
    fields = fields_of((await proxy.lines(1))[0])
    assert all(int(fields.pop(name)) >= 0 for name in ("connect_ms", "service_ms", "total_ms"))
    assert int(fields.pop("bytes")) == pytest.approx(len(response), abs=50)
    assert fields == {
        "method": "GET",
        "host": "shop.test",
        "path": "/cart",
        "client": "127.0.0.1",
        "request_id": "a" * 20,
        "status": "200",
        "instance": f"127.0.0.1:{proxy.instance.port}",
        "termination": "--",
    }
    await proxy.log("blog")
    await get(settings, "shop.test", "/after")
    await get(settings, "blog.test", "/post")
    _, second_line = await proxy.lines(2)
    assert fields_of(second_line, "blog")["path"] == "/post"
    assert proxy.haproxy.pid == pid


async def test_responses_of_the_router_are_logged_without_credentials_or_queries(proxy: LoggingProxy) -> None:
    await proxy.log("shop")
    await proxy.send(b"GET /a?token=secret HTTP/1.1\r\nHost: private.test\r\nCookie: id=secret")
    await proxy.send(b"GET /b?token=secret HTTP/1.1\r\nHost: private.test\r\nAuthorization: Basic dTpzZWNyZXQ=")
    await proxy.send(b"GET http://u:secret@down.test/c?secret HTTP/1.1\r\nHost: down.test")
    lines = await proxy.lines(3)
    statuses = {fields["path"]: fields["status"] for fields in map(fields_of, lines)}
    assert statuses == {"/a": "401", "/b": "200", "/c": "503"}
    assert not [line for line in lines if "secret" in line or "dTpzZWNyZXQ" in line]


async def test_client_cannot_forge_fields_or_lines(proxy: LoggingProxy) -> None:
    await proxy.log("shop", ROUTES[-1].owner)
    assert (await get(proxy.haproxy.settings, "forged.test"))[0] == 200
    heads = [
        b'GET /"status=500\\%0aaccess%20blog%1b[2J HTTP/1.1\r\nHost: shop.test',
        b"GET /" + b"x" * 5000 + b" HTTP/1.1\r\nHost: shop.test",
        b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Request-Id: a status=500 \x1b[2J\x9b" + b"a" * 20,
        b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Request-Id: " + b"a" * 20 + b"\r\nX-Request-Id: \x1b[2J status=500",
        b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Request-Id: \x1b[2J status=500," + b"a" * 20,
        b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Forwarded-For: 192.0.2.1",
    ]
    for head in heads:
        await proxy.send(head)
    lines = await proxy.lines(len(heads))
    assert len(lines) == len(heads)
    for line in lines:
        assert line.isprintable()
        assert len(line.split()) == len(fields_of(line)) + 2
        assert fields_of(line)["client"] == "127.0.0.1"
    paths = {fields_of(line)["path"] for line in lines}
    assert paths == {"/", "/" + "x" * 511, "/_status=500_%0aaccess%20blog%1b[2J"}


async def test_full_pipe_drops_whole_lines_and_does_not_block_requests(proxy: LoggingProxy) -> None:
    await proxy.log("shop")
    fcntl.fcntl(proxy.pipe, fcntl.F_SETPIPE_SZ, 4096)
    for _ in range(100):
        assert (await get(proxy.haproxy.settings, "shop.test"))[0] == 200
    lines = await proxy.lines(1)
    assert len(lines) < 100
    assert all(fields_of(line)["termination"] == "--" for line in lines)
    await get(proxy.haproxy.settings, "shop.test", "/later")

    async def has_later_line() -> bool:
        return any("/later" in line for line in await proxy.lines(1))

    await async_wait_until("logging resumes", has_later_line)


async def test_stopping_process_does_not_log_a_line_for_each_backend(proxy: LoggingProxy) -> None:
    await proxy.haproxy.drain(timeout_s=30)
    output = os.read(proxy.pipe, 1 << 20).decode()
    assert 0 < output.count(" stopped ") < 15, output
