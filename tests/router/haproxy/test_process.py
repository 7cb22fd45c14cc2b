"""Tests against a real HAProxy: routing, changes without downtime, crashes and port conflicts."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from buildpack.receive import proxyheader
from discovery.types import Instance
from discovery.wire.errors import Internal, Unavailable
from discovery.wire.http.client import HttpClient
from router.haproxy import spares
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import EdgeSettings, Route
from tests.router.helpers import backend, create_certificate_and_key, get, port_route, route
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession


async def test_requests_are_routed_by_host_then_longest_path_then_wildcard(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    async with backend("root") as root, backend("api") as api, backend("wild") as wild:
        routes = [
            route("root", "a.test"),
            route("api", "a.test", "/api/"),
            route("wild", "*.b.test"),
        ]
        await haproxy.apply(build_table(routes, {"root": [root], "api": [api], "wild": [wild]}))
        assert (await get(settings, "a.test"))[1] == "root http"
        assert (await get(settings, "A.TEST:80", "/apix"))[1] == "root http"
        assert (await get(settings, "a.test", "/api"))[1] == "api http"
        assert (await get(settings, "a.test", "/api/v1?x=/"))[1] == "api http"
        assert (await get(settings, "x.b.test"))[1] == "wild http"
        assert (await get(settings, "y.x.b.test", "/deep"))[1] == "wild http"
        assert (await get(settings, "b.test"))[0] == 404
        assert (await get(settings, "a.test.evil"))[0] == 404


async def test_instances_change_without_a_reload_and_without_a_failed_request(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    async with backend("one") as first, backend("two") as second:
        web_route = [route("web", "a.test")]
        await haproxy.apply(build_table(web_route, {"web": [first]}))
        pid = haproxy.pid
        statuses: list[int] = []
        stop = asyncio.Event()

        async def client() -> None:
            while not stop.is_set():
                statuses.append((await get(settings, "a.test"))[0])

        async with asyncio.TaskGroup() as group:
            group.create_task(client())
            for number in range(10):
                await haproxy.apply(build_table(web_route, {"web": [second if number % 2 else first]}))
            await haproxy.apply(build_table(web_route, {"web": [second]}))
            stop.set()
        assert haproxy.pid == pid
        assert set(statuses) == {200}
        assert {(await get(settings, "a.test"))[1] for _ in range(4)} == {"two http"}
        await haproxy.delete_drained_servers()


async def test_connections_to_a_server_added_at_run_time_are_reused(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    connection_count = 0

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connection_count
        connection_count += 1
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(app, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await haproxy.apply(build_table([route("web", "a.test")], {}))
        pid = haproxy.pid
        new_instance = Instance(id="new", service="web", host="127.0.0.1", port=port)
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [new_instance]}))
        assert haproxy.pid == pid
        async with HttpClient(f"http://127.0.0.1:{settings.http_port}") as client:
            for _ in range(50):
                assert await client.exchange("GET", "/", headers={"Host": "a.test"}, timeout_s=20) == (200, b"")
        assert connection_count <= 2  # Usually one, but HAProxy closes an idle connection if the client is slow.
        await haproxy.stop()


async def test_reload_under_load_loses_no_request(haproxy: Haproxy, settings: HaproxySettings) -> None:
    async with backend("web") as instance:
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}))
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
                proxies = EdgeSettings(trusted_proxies=(f"192.0.2.{number}/32",))
                await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}, settings=proxies))
                assert haproxy.pid != pid
            stop.set()
        assert len(statuses) > 10
        assert set(statuses) == {200}


async def test_rules_for_known_services_change_without_a_reload(haproxy: Haproxy, settings: HaproxySettings) -> None:
    async with backend("one") as one, backend("two") as two:
        instances = {"one": [one], "two": [two]}
        initial_routes = [route("one", "a.test"), route("two", "b.test")]
        await haproxy.apply(build_table(initial_routes, instances))
        pid = haproxy.pid
        await haproxy.apply(
            build_table([*initial_routes, route("two", "a.test", "/api/"), route("one", "c.test")], instances)
        )
        assert [(await get(settings, host, path))[1] for host, path in (("a.test", "/"), ("a.test", "/api/x"))] == [
            "one http",
            "two http",
        ]
        assert (await get(settings, "c.test"))[1] == "one http"
        await haproxy.apply(build_table([route("two", "a.test"), route("one", "b.test")], instances))
        assert [(await get(settings, host))[1] for host in ("a.test", "b.test")] == ["two http", "one http"]
        assert (await get(settings, "c.test"))[0] == 404
        assert (await get(settings, "a.test", "/api/x"))[1] == "two http"
        assert haproxy.pid == pid
        unsafe_routes = [route("two", "a.test"), route("one", "b.test"), route("one", "a.test", "/x;set server/")]
        await haproxy.apply(build_table(unsafe_routes, instances))
        assert haproxy.pid != pid


async def test_new_routes_need_no_reload_while_spare_backends_remain(
    haproxy: Haproxy, settings: HaproxySettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with backend("one") as one, backend("two") as two:
        await haproxy.apply(build_table([], {}))
        pid, instances = haproxy.pid, {"one": [one], "two": [two]}
        routes = [route("one", f"n{number}.test") for number in range(spares.DEFAULT_SPARE_COUNT)]
        await haproxy.apply(build_table([*routes, route("two", "sticky.test", is_sticky=True)], instances))
        assert {(await get(settings, r.domain))[1] for r in routes} == {"one http"}
        assert (await get(settings, "sticky.test"))[1] == "two http"
        spare_name = next(name for name, b in haproxy.running_backends().items() if b.route_id == routes[0].id)

        await haproxy.apply(build_table(routes[1:], instances))

        async def has_drained() -> bool:
            await haproxy.delete_drained_servers()
            return not haproxy._api.draining_backends

        await async_wait_until("the removed servers are deleted", has_drained)
        with monkeypatch.context() as patch:
            patch.setattr(spares, "REUSE_DELAY_S", 0)
            routes[0] = route("two", "recycled.test")
            await haproxy.apply(build_table(routes, instances))
        assert haproxy.running_backends()[spare_name].route_id == routes[0].id
        assert [await get(settings, "recycled.test"), (await get(settings, "n0.test"))[0]] == [(200, "two http"), 404]
        assert haproxy.pid == pid

        await haproxy.apply(build_table([*routes, route("two", "more.test")], instances))
        assert haproxy.pid != pid
        assert (await get(settings, "more.test"))[1] == "two http"


def test_backend_is_reused_only_after_a_delay_and_without_draining_servers() -> None:
    count = spares.OTHER_SPARE_COUNT + 1
    *old_backends, new_backend = build_table(
        [route("s", f"{n}.test", is_sticky=True) for n in range(count)], {}
    ).backends
    pool = spares.BackendPool(())
    assert pool.assign(old_backends, (), 0)
    pool.release_except([], 100)
    assert not pool.assign([new_backend], (), 99 + spares.REUSE_DELAY_S)
    assert not pool.assign([new_backend], set(pool.names.values()), 100 + spares.REUSE_DELAY_S)
    assert pool.assign([new_backend], (), 100 + spares.REUSE_DELAY_S)


async def test_in_flight_request_completes_after_its_server_is_removed(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    request_arrived, may_respond = asyncio.Event(), asyncio.Event()

    async def hold_response() -> None:
        request_arrived.set()
        await may_respond.wait()

    async with backend("slow", hold_response) as slow:
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [slow]}))
        async with asyncio.TaskGroup() as group:
            request = group.create_task(get(settings, "a.test"))
            await asyncio.wait_for(request_arrived.wait(), 5)
            await haproxy.apply(build_table([route("web", "a.test")], {}))
            assert (await get(settings, "a.test"))[0] == 503
            may_respond.set()
        assert request.result()[0] == 200


async def test_apply_restarts_a_killed_haproxy(haproxy: Haproxy, settings: HaproxySettings) -> None:
    async with backend("web") as instance:
        table = build_table([route("web", "a.test")], {"web": [instance]})
        await haproxy.apply(table)
        os.kill(haproxy.pid, signal.SIGKILL)
        assert await asyncio.wait_for(haproxy.wait_exited(), 5) == -signal.SIGKILL
        await haproxy.apply(table)
        assert (await get(settings, "a.test"))[0] == 200


async def test_port_in_use_is_reported_and_bound_once_free(haproxy: Haproxy, settings: HaproxySettings) -> None:
    with socket.socket() as port_holder:
        port_holder.bind(("127.0.0.1", settings.http_port))
        port_holder.listen()
        with pytest.raises(Unavailable, match=str(settings.http_port)):
            await haproxy.apply(build_table([], {}))
    await haproxy.apply(build_table([], {}))
    assert (await get(settings, "a.test"))[0] == 404


async def test_haproxy_starts_with_high_descriptor_numbers(settings: HaproxySettings) -> None:
    """HAProxy rejects an inherited socket whose descriptor number exceeds its computed descriptor limit."""
    haproxy = Haproxy(replace(settings, connections_max=100))
    with ExitStack() as stack:
        for _ in range(1000):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        try:
            await haproxy.apply(build_table([], {}))
            assert (await get(settings, "a.test"))[0] == 404
        finally:
            await haproxy.stop()


async def test_tls_follows_mozilla_intermediate_profile(
    haproxy: Haproxy, settings: HaproxySettings, tmp_path: Path
) -> None:
    """Checks guideline version 6.0 with an RSA key, which would also allow old ciphers without forward secrecy."""
    certificate, key = create_certificate_and_key(tmp_path, "-newkey", "rsa:2048", "-nodes")
    tls_route = route("web", "a.test", certificate=certificate, private_key=key)
    haproxy.certificates.selection.replace_route(None, tls_route)
    await haproxy.apply(build_table([tls_route], {}))

    def accepts_ciphers(*ciphers: str) -> bool:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(":".join((*ciphers, "@SECLEVEL=0")))
        try:
            with socket.create_connection(("127.0.0.1", settings.https_port), 5) as tcp_socket:
                context.wrap_socket(tcp_socket, server_hostname="a.test").close()
                return True
        except (ssl.SSLError, ConnectionError):
            return False

    async def accepts_handshake(*options: str) -> bool:
        client = await asyncio.create_subprocess_exec(
            "openssl",
            "s_client",
            "-connect",
            f"127.0.0.1:{settings.https_port}",
            "-servername",
            "a.test",
            *options,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        return await asyncio.wait_for(client.wait(), 20) == 0

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ciphers("ALL:@SECLEVEL=0")
    known_ciphers = {cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] != "TLSv1.3"}
    allowed_ciphers = {"ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-AES256-GCM-SHA384", "ECDHE-RSA-CHACHA20-POLY1305"}
    # `known_ciphers` also includes DHE ciphers if OpenSSL supports them.
    assert {"AES128-SHA", "ECDHE-RSA-AES128-SHA", *allowed_ciphers} < known_ciphers
    assert all([await asyncio.to_thread(accepts_ciphers, name) for name in allowed_ciphers])
    assert not await asyncio.to_thread(accepts_ciphers, *(known_ciphers - allowed_ciphers))
    assert not await accepts_handshake("-tls1_1", "-cipher", "ALL:@SECLEVEL=0")
    groups = {"X25519": True, "P-256": True, "P-384": True, "P-521": False}
    assert {name: await accepts_handshake("-tls1_3", "-groups", name) for name in groups} == groups


async def test_client_cannot_strip_proxy_headers_with_the_connection_header(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    """A proxy inside the app would remove the headers that `Connection` names (RFC 9110, §7.6.1)."""

    async def echo_headers(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Respond with the request's headers. Unlike `backend`, treat an upgrade as an ordinary request."""
        with closing(writer):
            lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()[1:]
            body = json.dumps([line.split(": ", 1) for line in lines]).encode()
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    async with await asyncio.start_server(echo_headers, "127.0.0.1", 0) as server:
        instance = Instance(id="web", service="web", host="127.0.0.1", port=server.sockets[0].getsockname()[1])
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}))
        url = f"http://127.0.0.1:{settings.http_port}/headers"
        for connection in ("x-forwarded-for, x-forwarded-proto", "close, X-Forwarded-For", "upgrade, x-forwarded-for"):
            headers = {"Host": "a.test", "Connection": connection}
            if "upgrade" in connection:
                headers |= {"Upgrade": "websocket", "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ=="}
            async with HttpSession().get(url, headers=headers) as response:
                received = dict(await response.json())
            hops = {name.strip().lower() for name in received.pop("connection", "").split(",")}
            assert hops <= {"", "close", "keep-alive", "upgrade"}
            assert ("upgrade" in hops) == ("upgrade" in connection)
            assert received["x-forwarded-for"] == "127.0.0.1"


async def test_forged_proxy_headers_are_removed(haproxy: Haproxy, settings: HaproxySettings) -> None:
    forged_headers = {
        "X-Forwarded-For": "6.6.6.6",
        "X-FORWARDED-HOST": "evil.test",
        "x-forwarded-proto": "https",
        "X-Forwarded-Prefix": "/evil",
        "Forwarded": "for=6.6.6.6",
        "X-Real-IP": "6.6.6.6",
        "Proxy": "evil.test",
        "X_Forwarded_For": "6.6.6.6",
        "X_Forwarded-Proto": "evil",
        "x_real_ip": "6.6.6.6",
        "X-Forwarded-Port": "1",
        "True-Client-IP": "6.6.6.6",
        "SCRIPT_NAME": "/evil",
        "Daphne-Root-Path": "/evil",
        "Path_Info": "/evil",
    }
    async with backend("web") as instance:
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}))
        url = f"http://127.0.0.1:{settings.http_port}/headers"
        async with HttpSession().get(
            url, headers={"Host": "a.test", "X_Custom": "preserved", **forged_headers}
        ) as response:
            received = await response.json()
    assert not [pair for pair in received if "6.6.6.6" in pair[1] or "evil" in pair[1]]
    forwarded = {name: value for name, value in received if name.startswith("x-forwarded") or name == "x_custom"}
    assert forwarded == {
        "x-forwarded-for": "127.0.0.1",
        "x-forwarded-host": "a.test",
        "x-forwarded-proto": "http",
        "x-forwarded-port": str(settings.http_port),
        "x_custom": "preserved",
    }
    assert [value for name, value in received if name in ("x-forwarded-for", "x-real-ip")] == ["127.0.0.1"] * 2


async def test_request_id_is_generated_unless_the_client_sends_a_safe_one(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    safe_id, unsafe_id = "a-client_may-choose-20", "<script>alert(1)</script>"
    async with backend("web") as instance:
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}))
        request_ids = []
        for extra_headers in ({}, {"X-Request-Id": safe_id}, {"X-Request-Id": unsafe_id}):
            url = f"http://127.0.0.1:{settings.http_port}/headers"
            async with HttpSession().get(url, headers={"Host": "a.test", **extra_headers}) as response:
                request_ids += [value for name, value in await response.json() if name == "x-request-id"]
    assert request_ids[1] == safe_id
    assert [len(request_ids[0]), len(request_ids[2])] == [36, 36]
    assert request_ids[0] != request_ids[2]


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
async def test_request_smuggling_attempts_are_rejected(
    haproxy: Haproxy, settings: HaproxySettings, request_text: str
) -> None:
    async with backend("web") as instance:
        await haproxy.apply(build_table([route("web", "a.test"), route("web", "b.test")], {"web": [instance]}))
        reader, writer = await asyncio.open_connection("127.0.0.1", settings.http_port)
        writer.write(request_text.encode())
        assert (await asyncio.wait_for(reader.readline(), 5)).split()[1] in (b"400", b"422", b"501")
        writer.close()


async def test_tcp_route_forwards_bytes(haproxy: Haproxy, settings: HaproxySettings) -> None:
    async with backend("raw") as instance:
        port = free_port()
        await haproxy.apply(build_table([Route(id="t", kind="tcp", service="raw", port=port)], {"raw": [instance]}))
        async with HttpSession().get(f"http://127.0.0.1:{port}/") as response:
            assert await response.text() == "raw None"


async def test_tcp_route_with_token_sends_a_signed_proxy_header(haproxy: Haproxy) -> None:
    """The second server is added at run time."""
    token, port = "0123456789abcdef" * 2, free_port()
    route = Route(id="t", kind="tcp", service="raw", port=port, proxy_token=token)
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        for listener in (first, second):
            backend_port = listener.getsockname()[1]
            instance = Instance(id=str(backend_port), service="raw", host="127.0.0.1", port=backend_port)
            await haproxy.apply(build_table([route], {"raw": [instance]}))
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


async def get_with_cookies(settings: HaproxySettings, headers: dict[str, str]) -> str:
    """Send a request as a browser would, saving any returned cookie in `headers`."""
    async with HttpSession().get(f"http://127.0.0.1:{settings.http_port}/", headers=headers) as response:
        if "set-cookie" in response.headers:
            headers["Cookie"] = response.headers["set-cookie"].partition(";")[0]
        return await response.text()


async def test_sticky_client_stays_on_its_server(haproxy: Haproxy, settings: HaproxySettings) -> None:
    async with backend("one") as first, backend("two") as second:
        await haproxy.apply(build_table([route("web", "a.test", is_sticky=True)], {"web": [first, second]}))
        headers = {"Host": "a.test"}
        received = {await get_with_cookies(settings, headers) for _ in range(6)}
        assert len(received) == 1


async def test_sticky_client_stays_on_its_server_while_others_change(
    haproxy: Haproxy, settings: HaproxySettings
) -> None:
    async with backend("one") as one, backend("two") as two:
        sticky_routes = [route("web", "a.test", is_sticky=True)]
        await haproxy.apply(build_table(sticky_routes, {}))
        pid = haproxy.pid
        headers = {"Host": "a.test"}
        for instances, expected in (([one], "one"), ([one, two], "one"), ([two], "two"), ([one, two], "two")):
            await haproxy.apply(build_table(sticky_routes, {"web": instances}))
            for _ in range(4):
                assert await get_with_cookies(settings, headers) == f"{expected} http"
        assert haproxy.pid == pid


@pytest.mark.usefixtures("no_spare_ports")
async def test_rejected_reload_applies_only_the_changes_that_need_none(haproxy: Haproxy) -> None:
    old, new = port_route("tcp", free_port()), port_route("tcp", free_port())
    restricted, web = port_route("tcp", old.port, allowed_networks=("10.0.0.0/8",)), route("web", "a.test")
    await haproxy.apply(build_table([old], {}))
    assert [haproxy.serves(candidate) for candidate in (old, restricted, web)] == [True, False, False]
    pid = haproxy.pid
    with pytest.raises(Internal, match=r"cluster-ca\.crt"):
        await haproxy.apply(build_table([old, new, web], {}, ca_pem="not a certificate"))
    assert (haproxy.pid, haproxy.tcp_ports(), haproxy.has_old_processes) == (pid, [old.port], False)
    assert [haproxy.serves(candidate) for candidate in (old, new, web)] == [True, False, True]
    await haproxy.apply(build_table([new], {}))
    assert haproxy.tcp_ports() == [new.port]
    await haproxy.drain(60)
    assert (haproxy.is_alive, haproxy.has_old_processes, haproxy.tcp_ports()) == (False, False, [])


async def test_tcp_route_cannot_take_an_http_port_and_stop_releases_the_others(haproxy: Haproxy) -> None:
    https_port, port = haproxy.settings.https_port, free_port()
    await haproxy.apply(build_table([port_route("tcp", https_port), port_route("tcp", port)], {}))
    assert haproxy.port_errors == {https_port: "reserved for HTTP routes"}
    assert [rule.port for rule in haproxy.running_table.tcp] == [port]
    await haproxy.stop()
    assert (haproxy.pid, haproxy.tcp_ports()) == (0, [])
