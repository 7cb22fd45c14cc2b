"""The real HAProxy under a table that changes: routing, hitless changes, its death, taken ports."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, PlainTextResponse, Response

from buildpack.receive import proxyheader
from discovery.types import Instance
from discovery.wire.errors import Unavailable
from discovery.wire.http import protocol
from discovery.wire.http.client import HttpClient
from router.haproxy.config import SPARES, Settings
from router.haproxy.process import Haproxy
from router.table import build
from router.types import Route
from tests.router.test_client import make_pair
from tests.support.web import Session, serving

pytestmark = pytest.mark.skipif(shutil.which("haproxy") is None, reason="needs haproxy (Debian package)")


def free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return Settings(directory=tmp_path, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1")


@pytest.fixture
async def haproxy(settings: Settings) -> AsyncIterator[Haproxy]:
    proxy = Haproxy(settings)
    yield proxy
    await proxy.stop()


@asynccontextmanager
async def backend(answer: str, gate: Callable[[], Awaitable[None]] | None = None) -> AsyncIterator[Instance]:
    async def handler(request: HTTPConnection) -> Response:
        if gate is not None:
            await gate()
        if request.scope["path"] == "/headers":
            return JSONResponse([list(pair) for pair in request.headers.items()])
        return PlainTextResponse(f"{answer} {request.headers.get('X-Forwarded-Proto')}")

    async with serving(handler) as port:
        yield Instance(id=str(port), service=answer, host="127.0.0.1", port=port)


def route(service: str, domain: str, path: str = "/", **more: object) -> Route:
    return Route(id=domain + path, kind="http", service=service, domain=domain, path=path, **more)  # type: ignore[arg-type]


async def get(settings: Settings, host: str, path: str = "/") -> tuple[int, str]:
    url = f"http://127.0.0.1:{settings.http_port}{path}"
    async with Session().get(url, headers={"Host": host}) as response:
        return response.status, await response.text()


async def test_requests_go_by_host_then_longest_path_then_wildcard(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("root") as root, backend("api") as api, backend("wild") as wild:
        routes = [
            route("root", "a.test"),
            route("api", "a.test", "/api/"),
            route("wild", "*.b.test"),
        ]
        await haproxy.apply(build(routes, {"root": [root], "api": [api], "wild": [wild]}))
        assert (await get(settings, "a.test"))[1] == "root http"
        assert (await get(settings, "A.TEST:80", "/apix"))[1] == "root http"
        assert (await get(settings, "a.test", "/api"))[1] == "api http"
        assert (await get(settings, "a.test", "/api/v1?x=/"))[1] == "api http"
        assert (await get(settings, "x.b.test"))[1] == "wild http"
        assert (await get(settings, "y.x.b.test", "/deep"))[1] == "wild http"
        assert (await get(settings, "b.test"))[0] == 404
        assert (await get(settings, "a.test.evil"))[0] == 404


async def test_an_unknown_host_and_an_app_without_instances_say_what_to_do(
    haproxy: Haproxy, settings: Settings
) -> None:
    await haproxy.apply(build([route("none", "a.test")], {}))
    status, text = await get(settings, "nobody.test")
    assert (status, "flynn route add http" in text) == (404, True)
    status, text = await get(settings, "a.test")
    assert (status, "flynn ps" in text) == (503, True)


async def test_instances_change_without_a_reload_and_without_a_failed_request(
    haproxy: Haproxy, settings: Settings
) -> None:
    async with backend("one") as first, backend("two") as second:
        web_route = [route("web", "a.test")]
        await haproxy.apply(build(web_route, {"web": [first]}))
        pid = haproxy.pid
        statuses: list[int] = []
        stop = asyncio.Event()

        async def client() -> None:
            while not stop.is_set():
                statuses.append((await get(settings, "a.test"))[0])

        async with asyncio.TaskGroup() as group:
            group.create_task(client())
            for turn in range(10):
                await haproxy.apply(build(web_route, {"web": [second if turn % 2 else first]}))
            await haproxy.apply(build(web_route, {"web": [second]}))
            stop.set()
        assert haproxy.pid == pid
        assert set(statuses) == {200}
        assert {(await get(settings, "a.test"))[1] for _ in range(4)} == {"two http"}
        await haproxy.forget_removed()


async def test_an_app_keeps_its_connection_also_where_it_came_at_run_time(haproxy: Haproxy, settings: Settings) -> None:
    connections = 0

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(app, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await haproxy.apply(build([route("web", "a.test")], {}))
        pid = haproxy.pid
        new = Instance(id="new", service="web", host="127.0.0.1", port=port)
        await haproxy.apply(build([route("web", "a.test")], {"web": [new]}))
        assert haproxy.pid == pid
        async with HttpClient(f"http://127.0.0.1:{settings.http_port}") as caller:
            for _ in range(50):
                assert await caller.exchange("GET", "/", headers={"Host": "a.test"}, timeout_s=20) == (200, b"")
        assert connections <= 2  # one, but for a client so slow that HAProxy gave it up
        await haproxy.stop()


async def test_a_reload_under_load_loses_no_request(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test")], {"web": [instance]}))
        statuses: list[int] = []
        stop = asyncio.Event()

        async def client() -> None:
            while not stop.is_set():
                statuses.append((await get(settings, "a.test"))[0])

        async with asyncio.TaskGroup() as group:
            for _ in range(4):
                group.create_task(client())
            for number in range(4):
                pid = haproxy.pid
                routes = [route("web", "a.test"), route(f"other{number}", f"n{number}.test", is_sticky=True)]
                await haproxy.apply(build(routes, {"web": [instance]}))
                assert haproxy.pid != pid
            stop.set()
        assert len(statuses) > 10
        assert set(statuses) == {200}


async def test_rules_for_known_services_come_and_go_without_a_reload(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("one") as one, backend("two") as two:
        instances = {"one": [one], "two": [two]}
        first = [route("one", "a.test"), route("two", "b.test")]
        await haproxy.apply(build(first, instances))
        pid = haproxy.pid
        await haproxy.apply(build([*first, route("two", "a.test", "/api/"), route("one", "c.test")], instances))
        assert [(await get(settings, host, path))[1] for host, path in (("a.test", "/"), ("a.test", "/api/x"))] == [
            "one http",
            "two http",
        ]
        assert (await get(settings, "c.test"))[1] == "one http"
        await haproxy.apply(build([route("two", "a.test"), route("one", "b.test")], instances))
        assert [(await get(settings, host))[1] for host in ("a.test", "b.test")] == ["two http", "one http"]
        assert (await get(settings, "c.test"))[0] == 404
        assert (await get(settings, "a.test", "/api/x"))[1] == "two http"
        assert haproxy.pid == pid
        odd = [route("two", "a.test"), route("one", "b.test"), route("one", "a.test", "/x;set server/")]
        await haproxy.apply(build(odd, instances))
        assert haproxy.pid != pid


async def test_new_services_come_without_a_reload_while_there_is_room(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("one") as one, backend("two") as two:
        await haproxy.apply(build([route("s", "s.test", is_sticky=True)], {}))
        pid = haproxy.pid
        routes = [route("s", "s.test", is_sticky=True)]
        for number in range(len(SPARES)):
            routes.append(route(f"new{number}", f"n{number}.test"))
            await haproxy.apply(build(routes, {f"new{number}": [one if number % 2 else two]}))
            assert (await get(settings, f"n{number}.test"))[1] == ("one http" if number % 2 else "two http")
        await haproxy.apply(build(routes[:1], {}))
        assert (await get(settings, "n3.test"))[0] == 404
        await haproxy.apply(build(routes, {"new3": [two]}))
        assert (await get(settings, "n3.test"))[1] == "two http"
        assert haproxy.pid == pid
        routes.append(route("more", "more.test"))
        await haproxy.apply(build(routes, {"more": [one], "new3": [two]}))
        assert haproxy.pid != pid
        assert [(await get(settings, f"{name}.test"))[1] for name in ("more", "n3")] == ["one http", "two http"]


async def test_a_request_in_flight_ends_after_its_server_was_removed(haproxy: Haproxy, settings: Settings) -> None:
    arrived, release = asyncio.Event(), asyncio.Event()

    async def gate() -> None:
        arrived.set()
        await release.wait()

    async with backend("slow", gate) as slow:
        await haproxy.apply(build([route("web", "a.test")], {"web": [slow]}))
        async with asyncio.TaskGroup() as group:
            answer = group.create_task(get(settings, "a.test"))
            await asyncio.wait_for(arrived.wait(), 5)
            await haproxy.apply(build([route("web", "a.test")], {}))
            assert (await get(settings, "a.test"))[0] == 503
            release.set()
        assert answer.result()[0] == 200


async def test_after_a_kill_the_next_apply_serves_again(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("web") as instance:
        table = build([route("web", "a.test")], {"web": [instance]})
        await haproxy.apply(table)
        os.kill(haproxy.pid, signal.SIGKILL)
        assert await asyncio.wait_for(haproxy.wait_ended(), 5) == -signal.SIGKILL
        await haproxy.apply(table)
        assert (await get(settings, "a.test"))[0] == 200


async def test_a_taken_port_is_named_and_taken_once_it_is_free(haproxy: Haproxy, settings: Settings) -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", settings.http_port))
        holder.listen()
        with pytest.raises(Unavailable, match=str(settings.http_port)):
            await haproxy.apply(build([], {}))
    await haproxy.apply(build([], {}))
    assert (await get(settings, "a.test"))[0] == 404


async def test_it_starts_however_many_files_the_router_has_open(settings: Settings) -> None:
    """HAProxy refuses an inherited socket whose number is higher than the number of files that it expects to need."""
    haproxy = Haproxy(replace(settings, connections_max=100))
    with ExitStack() as stack:
        for _ in range(1000):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        try:
            await haproxy.apply(build([], {}))
            assert (await get(settings, "a.test"))[0] == 404
        finally:
            await haproxy.stop()


async def test_tls_shows_the_certificate_of_the_route_by_sni(
    haproxy: Haproxy, settings: Settings, tmp_path: Path
) -> None:
    from router.certs import make_self_signed

    pem_file = tmp_path / "mine.pem"
    make_self_signed(pem_file)
    pem = pem_file.read_text()
    certificate, key = pem.split("-----BEGIN PRIVATE KEY-----")
    async with backend("web") as instance:
        secure = route("web", "a.test", certificate=certificate, private_key="-----BEGIN PRIVATE KEY-----" + key)
        await haproxy.apply(build([secure], {"web": [instance]}))

        def shown(name: str) -> str:
            context = ssl.create_default_context()
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            with socket.create_connection(("127.0.0.1", settings.https_port), 5) as plain:
                with context.wrap_socket(plain, server_hostname=name) as wrapped:
                    return ssl.DER_cert_to_PEM_cert(wrapped.getpeercert(binary_form=True) or b"")

        assert await asyncio.to_thread(shown, "a.test") == certificate
        assert await asyncio.to_thread(shown, "other.test") != certificate
    assert all(path.stat().st_mode & 0o077 == 0 for path in (tmp_path / "certs").iterdir())


async def test_tls_is_mozillas_intermediate_profile(haproxy: Haproxy, settings: Settings, tmp_path: Path) -> None:
    """Guideline 6.0, with an RSA key, for which old ciphers without forward secrecy would do."""
    certificate, key = make_pair(tmp_path, "-newkey", "rsa:2048", "-nodes")
    await haproxy.apply(build([route("web", "a.test", certificate=certificate, private_key=key)], {}))

    def agrees_to(*ciphers: str) -> bool:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(":".join((*ciphers, "@SECLEVEL=0")))
        try:
            with socket.create_connection(("127.0.0.1", settings.https_port), 5) as plain:
                context.wrap_socket(plain, server_hostname="a.test").close()
                return True
        except (ssl.SSLError, ConnectionError):
            return False

    async def agrees(*options: str) -> bool:
        client = await asyncio.create_subprocess_exec(
            *("openssl", "s_client", "-connect", f"127.0.0.1:{settings.https_port}", "-servername", "a.test", *options),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        return await asyncio.wait_for(client.wait(), 20) == 0

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ciphers("ALL:@SECLEVEL=0")
    known = {cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] != "TLSv1.3"}
    good = {"ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-AES256-GCM-SHA384", "ECDHE-RSA-CHACHA20-POLY1305"}
    assert {"AES128-SHA", "ECDHE-RSA-AES128-SHA", *good} < known  # DHE, too, where this OpenSSL has it
    assert all([await asyncio.to_thread(agrees_to, name) for name in good])
    assert not await asyncio.to_thread(agrees_to, *(known - good))
    assert not await agrees("-tls1_1", "-cipher", "ALL:@SECLEVEL=0")
    groups = {"X25519": True, "P-256": True, "P-384": True, "P-521": False}
    assert {name: await agrees("-tls1_3", "-groups", name) for name in groups} == groups


async def test_a_client_cannot_have_our_headers_removed(
    haproxy: Haproxy, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The app is behind a proxy of its own, which removes what `Connection` names, as RFC 9110 (7.6.1) wants it."""
    monkeypatch.setattr(protocol, "_websocket", None)  # the app answers an upgrade as any other request
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test")], {"web": [instance]}))
        url = f"http://127.0.0.1:{settings.http_port}/headers"
        for connection in ("x-forwarded-for, x-forwarded-proto", "close, X-Forwarded-For", "upgrade, x-forwarded-for"):
            asked = {"Host": "a.test", "Connection": connection}
            if "upgrade" in connection:
                asked |= {"Upgrade": "websocket", "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ=="}
            async with Session().get(url, headers=asked) as response:
                seen = dict(await response.json())
            hops = {name.strip().lower() for name in seen.pop("connection", "").split(",")}
            assert hops <= {"", "close", "keep-alive", "upgrade"}
            assert ("upgrade" in hops) == ("upgrade" in connection)
            assert seen["x-forwarded-for"] == "127.0.0.1"


async def test_an_app_learns_of_its_client_from_the_edge_alone(haproxy: Haproxy, settings: Settings) -> None:
    forged = {
        **{"X-Forwarded-For": "6.6.6.6", "X-FORWARDED-HOST": "evil.test", "x-forwarded-proto": "https"},
        **{"X-Forwarded-Prefix": "/evil", "Forwarded": "for=6.6.6.6", "X-Real-IP": "6.6.6.6", "Proxy": "evil.test"},
        **{
            "X_Forwarded_For": "6.6.6.6",
            "X_Forwarded-Proto": "evil",
            "x_real_ip": "6.6.6.6",
            "X-Forwarded-Port": "1",
            "True-Client-IP": "6.6.6.6",
        },
    }
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test")], {"web": [instance]}))
        url = f"http://127.0.0.1:{settings.http_port}/headers"
        async with Session().get(url, headers={"Host": "a.test", "X_Mine": "kept", **forged}) as response:
            seen = await response.json()
    assert not [pair for pair in seen if "6.6.6.6" in pair[1] or "evil" in pair[1]]
    told = {name: value for name, value in seen if name.startswith("x-forwarded") or name == "x_mine"}
    assert told == {
        **{"x-forwarded-for": "127.0.0.1", "x-forwarded-host": "a.test", "x-forwarded-proto": "http"},
        **{"x-forwarded-port": str(settings.http_port), "x_mine": "kept"},
    }
    assert len([name for name, _ in seen if name == "x-forwarded-for"]) == 1


async def test_a_request_has_an_id_its_own_if_that_is_safe(haproxy: Haproxy, settings: Settings) -> None:
    own, unsafe = "a-client_may-choose-20", "<script>alert(1)</script>"
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test")], {"web": [instance]}))
        found = []
        for more in ({}, {"X-Request-Id": own}, {"X-Request-Id": unsafe}):
            url = f"http://127.0.0.1:{settings.http_port}/headers"
            async with Session().get(url, headers={"Host": "a.test", **more}) as response:
                found += [value for name, value in await response.json() if name == "x-request-id"]
    assert found[1] == own
    assert [len(found[0]), len(found[2])] == [36, 36]
    assert found[0] != found[2]


@pytest.mark.parametrize(
    "request_text",
    [
        "GET / HTTP/1.1\r\nHost: a.test\r\nHost: b.test\r\n\r\n",
        "GET http://b.test/ HTTP/1.1\r\nHost: a.test\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 4\r\nContent-Length: 5\r\n\r\nabcde",
        "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked, x\r\n\r\n0\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a.test\r\n: x\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a.test\r\nX: a\0b\r\n\r\n",
    ],
)
async def test_a_request_that_two_servers_could_read_differently_is_refused(
    haproxy: Haproxy, settings: Settings, request_text: str
) -> None:
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test"), route("web", "b.test")], {"web": [instance]}))
        reader, writer = await asyncio.open_connection("127.0.0.1", settings.http_port)
        writer.write(request_text.encode())
        assert (await asyncio.wait_for(reader.readline(), 5)).split()[1] in (b"400", b"422", b"501")
        writer.close()


async def test_a_tcp_route_passes_bytes(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("raw") as instance:
        port = free_port()
        await haproxy.apply(build([Route(id="t", kind="tcp", service="raw", port=port)], {"raw": [instance]}))
        async with Session().get(f"http://127.0.0.1:{port}/") as response:
            assert await response.text() == "raw None"


async def test_a_tcp_route_tells_the_clients_address_to_who_knows_its_token(haproxy: Haproxy) -> None:
    """Also by servers that came at run time."""
    token, port = "0123456789abcdef" * 2, free_port()
    route = Route(id="t", kind="tcp", service="raw", port=port, proxy_token=token)
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        for listener in (first, second):
            number = listener.getsockname()[1]
            instance = Instance(id=str(number), service="raw", host="127.0.0.1", port=number)
            await haproxy.apply(build([route], {"raw": [instance]}))
            pid = haproxy.pid
            with socket.create_connection(("127.0.0.1", port), source_address=("127.0.0.3", 0)) as client:
                client.sendall(b"SSH-")
                listener.settimeout(10)
                connection, _ = await asyncio.to_thread(listener.accept)
                with connection:
                    connection.settimeout(10)
                    received = b""
                    while not received.endswith(b"SSH-"):
                        received += await asyncio.to_thread(connection.recv, 1000)
            assert proxyheader.read(received, token) == ("127.0.0.3", b"SSH-")
            assert token.encode() not in received
        assert haproxy.pid == pid


async def visit(settings: Settings, headers: dict[str, str]) -> str:
    """Ask as a browser does: a cookie that comes back goes into `headers`."""
    async with Session().get(f"http://127.0.0.1:{settings.http_port}/", headers=headers) as response:
        if "set-cookie" in response.headers:
            headers["Cookie"] = response.headers["set-cookie"].partition(";")[0]
        return await response.text()


async def test_a_sticky_client_stays_with_its_server(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("one") as first, backend("two") as second:
        await haproxy.apply(build([route("web", "a.test", is_sticky=True)], {"web": [first, second]}))
        headers = {"Host": "a.test"}
        seen = {await visit(settings, headers) for _ in range(6)}
        assert len(seen) == 1


async def test_a_sticky_client_stays_also_while_servers_come_and_go(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("one") as one, backend("two") as two:
        sticky = [route("web", "a.test", is_sticky=True)]
        await haproxy.apply(build(sticky, {}))
        pid = haproxy.pid
        headers = {"Host": "a.test"}
        for instances, wanted in (([one], "one"), ([one, two], "one"), ([two], "two"), ([one, two], "two")):
            await haproxy.apply(build(sticky, {"web": instances}))
            for _ in range(4):
                assert await visit(settings, headers) == f"{wanted} http"
        assert haproxy.pid == pid
