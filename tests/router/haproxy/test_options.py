"""Tests for the options of HTTP routes, against a real HAProxy."""

from __future__ import annotations

import asyncio
import base64
import http.client
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec.structs import replace as replace_fields

from buildpack.receive import proxyheader
from discovery.types import Instance
from discovery.wire.tls.certificates import create_self_signed
from router.haproxy import process, spares
from router.haproxy.config import HEADERS_MAX_BYTES, HaproxySettings
from router.haproxy.process import Haproxy
from router.settings import basic_auth_digest
from router.table import build_table
from router.types import (
    RESPONSE_TIMEOUT_S,
    AppPolicy,
    BasicAuthUser,
    CertificateRecord,
    CertificateSource,
    EdgeSettings,
    Route,
)
from tests.router.haproxy.conftest import EdgeResponse, EdgeUnderTest
from tests.router.helpers import backend, port_route, route
from tests.support import machine
from tests.support.ports import free_port
from tests.support.web import HttpSession

LOGIN = "Authorization: Basic " + base64.b64encode("ann:pä ss:word".encode()).decode()
CHALLENGE = "/.well-known/acme-challenge/"


def with_password(domain: str, path: str = "/", **fields: object) -> Route:
    user = BasicAuthUser(username="ann", digest=basic_auth_digest(domain + path, "ann", "pä ss:word"))
    return route("web", domain, path, basic_auth=(user,), **fields)


def records(sources: dict[str, CertificateSource]) -> dict[str, CertificateRecord]:
    return {
        name: CertificateRecord(
            name=name, source=source, certificate="", private_key="", issuer="", issued_at=0, expires_at=0
        )
        for name, source in sources.items()
    }


async def test_host_names_are_compared_as_in_rfc_3986(edge: EdgeUnderTest) -> None:
    names = ("A.test.", "Bücher.test", "[2001:DB8:0::1]", "*.w.test", "my_app.a.test")
    await edge.serve(*(route("web", name) for name in names))
    expected = dict.fromkeys(("A.TEST", "a.test.", "a.test.:80", "a.test:", "%61.test", "X.W.test.:1"), 200)
    expected |= {"xn--bcher-kva.test": 200, "[2001:DB8::1]:80": 200, "[2001:db8::1]": 200, "my_app.a.test": 200}
    expected |= {"a.test..": 404, "w.test": 404, "[2001:db8::2]": 404}
    expected |= dict.fromkeys(("evil.test/x.w.test", "a.test%2fx", "a.test%3a80", "a.test:x", "%zz.w.test"), 400)
    expected |= dict.fromkeys(("a.test, evil.test", "a.test/evil.test"), 400)
    assert {host: await edge.status(host) for host in expected} == expected
    assert [await edge.status("A.test:80", url) for url in ("http://A.test:80/x", "http://A.test:80")] == [200, 200]


async def test_route_wins_over_an_alias_for_the_whole_host_name(edge: EdgeUnderTest) -> None:
    settings = EdgeSettings(domain="c.test", alias_domains=("localhost", "d.test", "bad name"))
    await edge.serve()
    pid = edge.haproxy.pid
    await edge.serve(with_password("a.c.test"), route("web", "a.d.test", "/x/", owner="other"), settings=settings)
    assert [await edge.status(host) for host in ("a.c.test", "a.localhost", "a.d.test")] == [401, 401, 404]
    assert await edge.status("a.localhost", "/", LOGIN) == 200
    assert edge.haproxy.pid == pid


async def test_https_redirect_follows_public_certificates(edge: EdgeUnderTest, settings: HaproxySettings) -> None:
    routes = [route("web", name) for name in ("acme.test", "own.test", "a.wild.test", "*.any.test", "*.some.test")]
    routes += [route("web", "on.test", https_redirect="on"), route("web", "off.wild.test", https_redirect="off")]
    await edge.serve(*routes)
    pid = edge.haproxy.pid
    assert await edge.status("acme.test") == 200
    sources: dict[str, CertificateSource] = {"acme.test": "acme", "own.test": "cluster_ca", "*.wild.test": "custom"}
    await edge.serve(*routes, certificates=records(sources | {"*.any.test": "acme", "a.some.test": "acme"}))
    expected = dict.fromkeys(("acme.test", "a.wild.test", "a.any.test", "a.some.test", "on.test"), 308)
    expected |= dict.fromkeys(("own.test", "off.wild.test", "b.a.any.test", "b.some.test"), 200)
    assert {host: await edge.status(host) for host in expected} == expected
    location = (await edge.send("ACME.test:80", "//a%20b/?q=1&r")).headers["location"]
    assert location == f"https://acme.test:{settings.https_port}//a%20b/?q=1&r"
    assert {(await edge.send(host, is_tls=True)).status for host in expected} == {200}
    assert await edge.status("acme.test", CHALLENGE + "token") == 200
    assert await edge.status("acme.test", "/", "X-Forwarded-Proto: https") == 308
    assert edge.haproxy.pid == pid


async def test_public_wildcard_does_not_redirect_to_a_pinned_certificate(edge: EdgeUnderTest) -> None:
    """`hostd bootstrap` and `hostd restore` check the controller's route over HTTP."""
    pair = create_self_signed("controller.c.test", ["controller.c.test"])
    pem = {"certificate": pair.certificate_pem.decode(), "private_key": pair.key_pem.decode()}
    routes = route("web", "controller.c.test", **pem), route("web", "shop.c.test")
    await edge.serve(*routes, certificates=records({"*.c.test": "acme"}))
    assert [await edge.status(host) for host in ("controller.c.test", "shop.c.test")] == [200, 308]


async def test_host_redirect_and_hsts(edge: EdgeUnderTest) -> None:
    await edge.serve(
        route("web", "www.a.test", redirect_host="A.test", hsts_max_age_s=60),
        route("web", "a.test", hsts_max_age_s=99),
        route("web", "b.test"),
    )
    plain, secure = [await edge.send("www.a.test", "/p?q", is_tls=is_tls) for is_tls in (False, True)]
    assert (plain.status, plain.headers["location"]) == (308, "http://a.test/p?q")
    assert secure.headers["location"] == "https://a.test/p?q"
    responses = [plain, secure, await edge.send("a.test", is_tls=True), await edge.send("b.test", is_tls=True)]
    hsts = [response.headers.get("strict-transport-security") for response in responses]
    assert hsts == [None, "max-age=60", "max-age=99", None]


async def test_copied_logins_work_only_on_the_route_that_has_them(edge: EdgeUnderTest) -> None:
    logins = with_password("a.test").basic_auth
    other_user = BasicAuthUser(username="bob", digest=basic_auth_digest("a.test/", "bob", "password"))
    await edge.serve(
        route("web", "a.test", basic_auth=(other_user,)),
        route("web", "copy.test", basic_auth=logins, inherited_salt="a.test/"),
    )
    assert await edge.status("copy.test", "/") == 401
    assert await edge.status("copy.test", "/", LOGIN) == 200
    assert await edge.status("a.test", "/", LOGIN) == 401


async def test_basic_auth_admits_only_the_routes_users_and_hides_the_credentials(edge: EdgeUnderTest) -> None:
    other_user = BasicAuthUser(username="bob", digest=basic_auth_digest("b.test/", "bob", "password"))
    await edge.serve(route("web", "a.test"))
    pid = edge.haproxy.pid
    await edge.serve(with_password("a.test"), route("web", "b.test", basic_auth=(other_user,)), route("web", "c.test"))
    assert (await edge.send("a.test")).headers["www-authenticate"].startswith('Basic realm="')
    for wrong in (LOGIN[:-4], LOGIN.replace("Basic", "Bearer"), "Authorization: Basic", "Authorization:"):
        assert await edge.status("a.test", "/", wrong) == 401
    assert await edge.status("b.test", "/", LOGIN) == 401
    assert "authorization" not in (await edge.send("a.test", "//a/../b", LOGIN.replace("Basic", "bASIC"))).forwarded
    assert "authorization" in (await edge.send("c.test", "/", LOGIN)).forwarded
    await edge.serve(route("web", "a.test", basic_auth=(other_user,)))
    assert await edge.status("a.test", "/", LOGIN) == 401
    assert edge.haproxy.pid == pid


ADMIN_PATH_TRICKS = (
    *("/ADMIN/", "/%61dmin", "//admin/", "/./admin/", "/x/../admin/", "/x/%2e%2E/admin", "/x/..;/admin", "/admin;x/"),
    *("/admin%2fx", "/admin\\x", "/%5cadmin", "/%2561dmin", "/admin%00", "//a.test/admin", "/;/admin", "/admin#"),
    *("/admin/open/../x", "/admin/open/%2e%2e/x", "/admin/open/..%2fx", "/%61dmin/%", "admin/x", "/admin/OPEN/"),
    *("/%25%36%31dmin", "/%252561dmin", "/%2561dmin/%25", "/x/%252e%252e/admin", "/admin%252fx", "/admin%2500"),
    *("/%252fa.test/admin", "/admin%253bx", "/admin/open/..%252fx", "/;x%2fy/admin", "/;x%252fy/%2561dmin"),
)


@pytest.mark.parametrize(("open_domain", "admin_domain"), [("a.test",) * 2, ("*.test",) * 2, ("*.test", "a.test")])
async def test_path_tricks_do_not_reach_a_protected_path_through_another_route(
    edge: EdgeUnderTest, open_domain: str, admin_domain: str
) -> None:
    await edge.serve(route("web", open_domain))
    pid = edge.haproxy.pid
    open_routes = route("web", open_domain), route("web", admin_domain, "/admin/open/")
    await edge.serve(*open_routes, with_password(admin_domain, "/admin/"), route("web", "other.example"))
    statuses = {path: await edge.status("a.test", path) for path in ADMIN_PATH_TRICKS}
    assert {path: status for path, status in statuses.items() if status not in (400, 401)} == {}
    assert await edge.status("a.test/admin/open", "/../x") == 400
    assert [await edge.status("a.test", path) for path in ("/admin", "/admin/x", "/admin?x")] == [401] * 3
    assert await edge.status("a.test", "/admin/X%20y", LOGIN) == 200
    for path in ("/", "/Administrator", "/admin/open/X", "/a%20b//%C3%A4;v=1?next=/../admin", "/100%25", "/.a/b.."):
        assert await edge.status("a.test", path) == 200, path
    for path in ("/files/my%2520file.pdf", "/files/a%252Fb", "/%25C3%25A4", "/admin/open/a%2520b", "/admin/a%2520b"):
        assert await edge.status("a.test", path, LOGIN) == 200, path
    assert await edge.status("other.example", "/x/../y") == 200
    assert edge.haproxy.pid == pid


async def test_allow_list_matches_exactly_its_networks(edge: EdgeUnderTest) -> None:
    await edge.serve(route("web", "a.test"))
    pid = edge.haproxy.pid
    await edge.serve(route("web", "a.test", allowed_networks=("127.0.0.4/31", "127.0.2.0/23", "7f00::/16")))
    expected = {"127.0.0.3": 403, "127.0.0.4": 200, "127.0.0.5": 200, "127.0.0.6": 403, "127.0.3.9": 200}
    assert {source: await edge.status("a.test", source=source) for source in expected} == expected
    assert await edge.status("a.test", "/", "X-Forwarded-For: 127.0.0.4") == 403
    await edge.serve(route("web", "a.test", allowed_networks=("0.0.0.0/0",)))
    assert await edge.status("a.test") == 200
    assert edge.haproxy.pid == pid


async def test_challenges_are_answered_before_every_option(edge: EdgeUnderTest) -> None:
    """A CDN may forward a challenge over HTTPS. See coollabsio/coolify#6271."""
    locked = with_password("a.test", allowed_networks=("192.0.2.0/24",), https_redirect="on", owner="app")
    policies = {"app": AppPolicy(is_in_maintenance=True)}
    await edge.serve(locked, route("web", "b.test", owner="app"), policies=policies)
    pid = edge.haproxy.pid
    assert await edge.status("a.test", CHALLENGE + "t") == 403
    response = await edge.send("b.test")
    assert (response.status, "maintenance" in response.text) == (503, True)
    await edge.serve(locked, route("web", "b.test"), policies=policies, settings=EdgeSettings(acme_thumbprint="Th-_1"))
    for host, is_tls in (("a.test", False), ("b.test", False), ("b.test", True), ("unrouted.test", False)):
        response = await edge.send(host, CHALLENGE + "To-k_3n", is_tls=is_tls)
        assert (response.text, response.headers["content-type"]) == ("To-k_3n.Th-_1", "text/plain")
    assert {await edge.status("a.test", CHALLENGE + token) for token in ("", "<b>", "a/b", "a.b", "%41")} == {403}
    assert edge.haproxy.pid == pid


async def test_only_the_rightmost_untrusted_hop_is_believed(edge: EdgeUnderTest) -> None:
    """See kubernetes/ingress-nginx#1000, and the redirect loop in caprover/caprover#546."""
    settings = EdgeSettings(trusted_proxies=("127.0.0.2/32", "10.0.0.0/8", "fd00::/8", "not\na network"))
    office = route("web", "office.test", allowed_networks=("192.0.2.0/24", "2001:db8::/33"))
    await edge.serve(route("web", "a.test"), route("web", "s.test", https_redirect="on"), office, settings=settings)

    async def via_proxy(host: str, *headers: str) -> EdgeResponse:
        return await edge.send(host, "/", *headers, source="127.0.0.2")

    for chain, client in {
        "6.6.6.6, 192.0.2.1": "192.0.2.1",
        "6.6.6.6, 192.0.2.1, fd00::1, 10.0.0.1": "192.0.2.1",
        "6.6.6.6\r\nX-Forwarded-For: 2001:db8::1": "2001:db8::1",
        "10.0.0.1, 192.0.2.1": "192.0.2.1",
        "6.6.6.6, unknown": "127.0.0.2",
    }.items():
        assert (await via_proxy("a.test", f"X-Forwarded-For: {chain}")).forwarded["x-forwarded-for"] == client
    expected = {"192.0.2.1": 200, "2001:db8::1": 200, "2001:db8:8000::1": 403, "192.0.2.1, 6.6.6.6": 403}
    expected |= {'192.0.2.1, ", 6.6.6.6': 400}
    assert {c: (await via_proxy("office.test", f"X-Forwarded-For: {c}")).status for c in expected} == expected
    forwarded = (await via_proxy("s.test", "X-Forwarded-Proto: https")).forwarded
    assert (forwarded["x-forwarded-proto"], forwarded["x-forwarded-port"]) == ("https", "443")
    assert (await via_proxy("s.test", "X-Forwarded-Proto: http")).status == 308
    forged = "X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https"
    assert [await edge.status(host, "/", *forged) for host in ("office.test", "s.test")] == [403, 308]


async def test_proxies_may_write_ports_brackets_and_mapped_addresses(edge: EdgeUnderTest) -> None:
    """See traefik/traefik#11508 and traefik/traefik#6384."""
    clients = dict.fromkeys(("192.0.2.1:4711", "::ffff:192.0.2.1", "[::ffff:c000:201]"), "192.0.2.1")
    clients |= dict.fromkeys(("[2001:db8::1]", "[2001:db8::1]:4711", "[2001:db8::1]:1, [fd00::1]:2"), "2001:db8::1")
    clients["2002:c000:201::1"] = "2002:c000:201::1"
    office = route("web", "a.test", allowed_networks=("192.0.2.0/24", "2001:db8::/32", "2002::/16", "127.0.0.0/8"))
    await edge.serve(office, settings=EdgeSettings(trusted_proxies=("127.0.0.1/32", "fd00::/8")))
    for hops, client in clients.items():
        response = await edge.send("a.test", "/", f"X-Forwarded-For: 6.6.6.6, {hops}")
        assert response.forwarded["x-forwarded-for"] == client, hops
    assert await edge.status("a.test", "/", "X-Forwarded-For: [2001:db9::1]:4711") == 403


async def test_redirects_keep_an_ipv6_host_and_secure_a_name_before_leaving_it(edge: EdgeUnderTest) -> None:
    """See traefik/traefik#5197 and kubernetes/ingress-nginx#11591."""
    apex = route("web", "a.test", https_redirect="on", redirect_host="www.a.test")
    await edge.serve(apex, route("web", "[2001:db8::1]", https_redirect="on"))
    for host in ("a.test", "[2001:db8::1]"):
        location = (await edge.send(f"{host}:80", "/p")).headers["location"]
        assert location == f"https://{host}:{edge.haproxy.settings.https_port}/p"


async def test_offer_to_upgrade_to_h2c_does_not_reach_the_app(edge: EdgeUnderTest) -> None:
    """After such an upgrade, the router would not see further requests. See traefik/traefik#13797."""
    await edge.serve(route("web", "a.test"))
    offer = "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk"
    assert not {"upgrade", "http2-settings"} & (await edge.send("a.test", "/", *offer)).forwarded.keys()


async def test_backend_connection_is_not_reused_after_an_http2_request_with_a_body(edge: EdgeUnderTest) -> None:
    connections: list[list[bytes]] = []

    async def keep_alive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(methods := [])
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                methods.append(head.split()[0])
                await reader.readexactly(len("body") if head.startswith(b"POST") else 0)
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with await asyncio.start_server(keep_alive, "127.0.0.1", 0) as server:
        edge.app = replace_fields(edge.app, port=server.sockets[0].getsockname()[1])
        await edge.serve(route("web", "a.test"))
        url = f"https://127.0.0.1:{edge.haproxy.settings.https_port}/"
        get = ("-sk", "--http2", "-H", "Host: a.test", "-w", "%{http_version} %{http_code} %{num_connects},", url)
        post = (*get, "-d", "body")
        command = ("curl", *get, "--next", *post, "--next", *post, "--next", *get)
        output = await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=20)
        await edge.haproxy.stop()
    assert output == "2 204 1,2 204 0,2 204 0,2 204 0,"
    assert connections == [[b"GET", b"POST"], [b"POST"], [b"GET"]]


async def test_upgrades_and_unanswered_challenges_are_routed_like_other_requests(edge: EdgeUnderTest) -> None:
    await edge.serve(route("web", "a.test"), route("web", "b.test", https_redirect="on"), with_password("c.test"))
    upgrade = "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Key: " + "A" * 22 + "=="
    for host, is_tls in (("a.test", False), ("a.test", True), ("b.test", True)):
        forwarded = (await edge.send(host, "/", *upgrade, is_tls=is_tls)).forwarded
        assert (forwarded["connection"], forwarded["upgrade"]) == ("upgrade", "websocket")
        assert (await edge.send(host, CHALLENGE + "t", is_tls=is_tls)).status == 200
    assert [await edge.status(host, "/", *upgrade) for host in ("b.test", "c.test", "d.test")] == [308, 401, 404]


async def test_websocket_reaches_an_h2c_app_over_http1(edge: EdgeUnderTest) -> None:
    """Few servers accept WebSockets over HTTP/2. See traefik/traefik#7465."""
    await edge.serve()
    await edge.serve(route("web", "a.test", backend_protocol="h2c"))
    handshake = "Connection: keep-alive, Upgrade", "Upgrade: websocket", "Sec-WebSocket-Key: " + "A" * 22 + "=="
    assert (await edge.send("a.test", "/", *handshake)).forwarded["upgrade"] == "websocket"


async def test_sticky_routes_of_one_host_keep_separate_cookies(edge: EdgeUnderTest, tmp_path: Path) -> None:
    """See traefik/traefik#6023."""
    paths = "/", "/a/", "/a/b/"
    async with AsyncExitStack() as stack:
        instances = {
            f"s{number}": [await stack.enter_async_context(backend(f"{number}{letter}")) for letter in "xy"]
            for number in range(len(paths))
        }
        routes = [route(f"s{number}", "a.test", path, is_sticky=True) for number, path in enumerate(paths)]
        await edge.haproxy.apply(build_table(routes, instances))
        urls = [f"http://127.0.0.1:{edge.haproxy.settings.http_port}{path}" for path in ("/", "/a", "/a/b/x")] * 4
        command = ["curl", "-sS", "--noproxy", "*", "-HHost: a.test", "-c", str(tmp_path / "jar"), "-w", r"\n", *urls]
        texts = (await asyncio.to_thread(subprocess.check_output, command, text=True)).splitlines()
    assert sorted(text[0] for text in set(texts)) == ["0", "1", "2"]


async def test_event_stream_with_large_headers_is_not_buffered(haproxy: Haproxy, settings: HaproxySettings) -> None:
    """See basecamp/kamal-proxy#54 and basecamp/kamal-proxy#186."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        instance = Instance(id="s", service="web", host="127.0.0.1", port=listener.getsockname()[1])
        await haproxy.apply(build_table([route("web", "a.test")], {"web": [instance]}))
        with closing(http.client.HTTPConnection("127.0.0.1", settings.http_port, timeout=20)) as client:
            client.request("GET", "/", headers={"Host": "a.test"})
            with listener.accept()[0] as app:
                app.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n")
                app.sendall(b"Set-Cookie: a=%b\r\n\r\ndata: 1\n\n" % (b"x" * 30_000))
                with client.getresponse() as response:
                    assert response.readline() == b"data: 1\n"


async def test_limits_apply_to_the_clients_of_a_trusted_proxy(edge: EdgeUnderTest, settings: HaproxySettings) -> None:
    edge.haproxy.settings = replace(settings, source_connections_max=2)
    with socket.create_server(("127.0.0.1", 0)) as stalled:
        stalled.settimeout(20)
        instance = Instance(id="s", service="stalled", host="127.0.0.1", port=stalled.getsockname()[1])
        routes, instances = [route("web", "a.test"), route("stalled", "s.test")], {"web": [edge.app]}
        proxies = EdgeSettings(trusted_proxies=("127.0.0.1/32",))
        await edge.haproxy.apply(build_table(routes, instances | {"stalled": [instance]}, settings=proxies))
        sockets = []
        for _ in range(2):
            sockets.append(socket.create_connection(("127.0.0.1", settings.http_port)))
            sockets[-1].sendall(b"GET / HTTP/1.1\r\nHost: s.test\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n")
            sockets.append((await asyncio.to_thread(stalled.accept))[0])
        statuses = [await edge.status("a.test", "/", f"X-Forwarded-For: 192.0.2.{n}") for n in (1, 2)]
        for sock in sockets:
            sock.close()
    assert statuses == [429, 200]


async def test_rate_limit_applies_per_visitor_and_route(edge: EdgeUnderTest) -> None:
    settings = EdgeSettings(domain="c.test", alias_domains=("localhost",), trusted_proxies=("127.0.0.2/32",))
    others = with_password("b.test", rate_limit_per_min=1), route("web", "open.test")
    await edge.serve(route("web", "a.c.test"), *others, settings=settings)
    pid = edge.haproxy.pid
    await edge.serve(route("web", "a.c.test", rate_limit_per_min=2), *others, settings=settings)
    hosts = "a.c.test", "a.localhost", "a.c.test", "b.test", "b.test", "open.test"
    assert [await edge.status(host) for host in hosts] == [200, 200, 429, 401, 429, 200]
    headers = (await edge.send("a.c.test", "/", "X-Forwarded-For: 192.0.2.1")).headers
    assert (headers["retry-after"], headers["x-router-reason"]) == ("60", "rate-limit")
    clients = "2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8:0:1::1", "192.0.2.1", "127.0.0.1"
    statuses = [await edge.status("a.c.test", "/", f"X-Forwarded-For: {c}", source="127.0.0.2") for c in clients]
    assert statuses == [200, 200, 429, 200, 200, 429]
    await edge.serve(route("web", "a.c.test", rate_limit_per_min=3), *others, settings=settings)
    assert [await edge.status("a.c.test") for _ in range(2)] == [200, 429], "refused requests are not counted"
    assert edge.haproxy.pid == pid


async def test_response_timeout_applies_only_to_its_route(edge: EdgeUnderTest) -> None:
    may_respond = asyncio.Event()

    async def stall() -> None:
        await may_respond.wait()

    await edge.serve()
    pid = edge.haproxy.pid
    async with backend("web", stall) as edge.app, asyncio.TaskGroup() as group:
        await edge.serve(
            route("web", "default.test"),
            route("web", "long.test", response_timeout_s=900),
            route("web", "short.test", response_timeout_s=1),
        )
        patient_requests = [group.create_task(edge.status(host)) for host in ("default.test", "long.test")]
        response = await edge.send("short.test")
        may_respond.set()
    assert (response.status, response.headers["x-router-reason"]) == (504, "response-timeout")
    assert [request.result() for request in patient_requests] == [200, 200]
    assert edge.haproxy.pid == pid


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.timeout(900)
async def test_response_timeout_can_exceed_the_default(edge: EdgeUnderTest) -> None:
    async def status(host: str) -> int:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.haproxy.settings.http_port)
        with closing(writer):
            writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            return int((await reader.readline()).split()[1])

    async with backend("web", lambda: asyncio.sleep(RESPONSE_TIMEOUT_S + 15)) as edge.app:
        await edge.serve(route("web", "default.test"), route("web", "long.test", response_timeout_s=900))
        assert list(await asyncio.gather(status("default.test"), status("long.test"))) == [504, 200]


async def test_large_headers_pass_up_to_the_limit(edge: EdgeUnderTest) -> None:
    await edge.serve(route("web", "a.test"))
    cookie = "x" * (HEADERS_MAX_BYTES - 100)
    assert (await edge.send("a.test", "/", f"Cookie: {cookie}")).forwarded["cookie"] == cookie
    for size_bytes in (HEADERS_MAX_BYTES, 46 * 1024):
        assert await edge.status("a.test", "/", "Cookie: " + "x" * size_bytes) == 431


@pytest.mark.needs(machine.IPV6_LOOPBACK)
async def test_public_ports_serve_both_address_families(edge: EdgeUnderTest, settings: HaproxySettings) -> None:
    edge.haproxy = Haproxy(replace(settings, bind_address=""))
    token, port = "0123456789abcdef" * 2, free_port()
    routes = [route("web", "a.test"), route("web", "six.test", allowed_networks=("::1/128",))]
    routes.append(Route(id="t", kind="tcp", service="raw", port=port, proxy_token=token))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        raw = Instance(id="raw", service="raw", host="127.0.0.1", port=listener.getsockname()[1])
        try:
            await edge.haproxy.apply(build_table(routes, {"web": [edge.app], "raw": [raw]}))
            for source in ("127.0.0.1", "::1"):
                for is_tls in (False, True):
                    response = await edge.send("a.test", source=source, is_tls=is_tls)
                    assert response.forwarded["x-forwarded-for"] == source
                assert await edge.status("six.test", source=source) == (200 if source == "::1" else 403)
                with socket.create_connection((source, port)), listener.accept()[0] as connection:
                    connection.settimeout(20)
                    assert proxyheader.read(connection.recv(1000), token) == (source, b"")
        finally:
            await edge.haproxy.stop()


async def test_http3_is_advertised_only_if_it_is_served(edge: EdgeUnderTest, settings: HaproxySettings) -> None:
    version = await asyncio.to_thread(subprocess.check_output, ["haproxy", "-vv"], text=True)
    with socket.socket(type=socket.SOCK_DGRAM) as other_program:
        other_program.bind(("127.0.0.1", settings.https_port))
        await edge.serve(route("web", "a.test"), settings=EdgeSettings(has_http3=True))
        assert "alt-svc" not in (await edge.send("a.test", is_tls=True)).headers
    await edge.serve(route("web", "a.test"), settings=EdgeSettings(has_http3=True))
    alt_svc = (await edge.send("a.test", is_tls=True)).headers.get("alt-svc")
    assert alt_svc == (f'h3=":{settings.https_port}"; ma=3600' if "+QUIC " in version else None)


@pytest.mark.parametrize("balance", ["round_robin", "least_connections", "random"])
async def test_balance_algorithm_changes_without_a_reload(edge: EdgeUnderTest, balance: str) -> None:
    stalled_count, arrived_count = 4, 0  # With a lead of only one request, HAProxy sometimes sees a tie.
    have_arrived, may_respond = asyncio.Event(), asyncio.Event()

    async def stall_first_requests() -> None:
        nonlocal arrived_count
        arrived_count += 1
        if arrived_count == stalled_count:
            have_arrived.set()
        if arrived_count <= stalled_count:
            await may_respond.wait()

    await edge.serve(route("web", "a.test", is_sticky=True))
    pid, routes = edge.haproxy.pid, [route("web", "a.test", balance=balance)]
    async with backend("busy", stall_first_requests) as busy, backend("idle") as idle, asyncio.TaskGroup() as group:
        await edge.haproxy.apply(build_table(routes, {"web": [busy]}))
        for _ in range(stalled_count):
            group.create_task(edge.send("a.test"))
        await asyncio.wait_for(have_arrived.wait(), 20)
        await edge.haproxy.apply(build_table(routes, {"web": [busy, idle]}))
        texts = [(await edge.send("a.test")).text for _ in range(110)][10:]  # A new server joins mid-rotation.
        may_respond.set()
    busy_count, alternates = texts.count("busy http"), len(set(texts[::2])) == 1 and texts[0] != texts[1]
    assert (busy_count == 0, alternates) == (balance == "least_connections", balance == "round_robin")
    assert edge.haproxy.pid == pid


async def test_grpc_streams_and_trailers_pass_through_an_h2c_route(haproxy: Haproxy, settings: HaproxySettings) -> None:
    """The second call's response consists only of trailers. See traefik/traefik#4181."""

    async def echo(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request.upper()
        await context.abort(grpc.StatusCode.NOT_FOUND, "the end")

    server = grpc.aio.server()
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", handlers)])
    instance = Instance(id="g", service="web", host="127.0.0.1", port=server.add_insecure_port("127.0.0.1:0"))
    await server.start()
    await haproxy.apply(build_table([], {}))
    pid = haproxy.pid
    grpc_route = route("web", "a.test", backend_protocol="h2c", is_compressed=True)
    await haproxy.apply(build_table([grpc_route], {"web": [instance]}))
    options = [("grpc.default_authority", "a.test"), ("grpc.enable_http_proxy", 0)]
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{settings.http_port}", options) as channel:
            call = channel.stream_stream("/test/Echo")(timeout=30)
            for message in (b"a", b"b" * 1_000_000):
                await call.write(message)
                assert await call.read() == message.upper()
            await call.done_writing()
            assert (await call.code(), await call.details()) == (grpc.StatusCode.NOT_FOUND, "the end")
            call = channel.stream_stream("/test/Echo")(iter(()), timeout=30)
            assert (await call.code(), await call.details()) == (grpc.StatusCode.NOT_FOUND, "the end")
    finally:
        await server.stop(None)
    assert haproxy.pid == pid


@pytest.fixture
def no_room_for_a_reload(monkeypatch: pytest.MonkeyPatch) -> None:
    async def make_no_room(_haproxy: Haproxy) -> bool:
        return False

    monkeypatch.setattr(process.Haproxy, "_make_room", make_no_room)
    monkeypatch.setattr(spares, "OTHER_SPARE_COUNT", 1)


@pytest.mark.usefixtures("no_room_for_a_reload")
async def test_protected_route_stays_closed_while_its_backend_waits_for_a_reload(edge: EdgeUnderTest) -> None:
    await edge.serve(route("web", "a.test"), route("web", "a.test", "/old/"))
    routes = route("web", "a.test"), route("web", "b.test", balance="random")
    await edge.serve(*routes, route("web", "a.test", "/old/"))
    await edge.serve(*routes, *(with_password("a.test", path, balance="random") for path in ("/old/", "/new/")))
    assert edge.haproxy.is_reload_deferred
    assert [await edge.status("a.test", path) for path in ("/old/", "/new/")] == [401, 401]
    assert [await edge.status("a.test", path, LOGIN) for path in ("/old/", "/new/")] == [200, 503]


@pytest.mark.usefixtures("no_room_for_a_reload")
async def test_tcp_route_is_reported_while_its_change_waits_for_a_reload(edge: EdgeUnderTest) -> None:
    served = port_route("tcp", free_port())
    others = [port_route("tcp", free_port(), balance="random")]
    await edge.serve(served)
    await edge.serve(served, *others)
    changed = replace_fields(served, balance="random")
    await edge.serve(changed, *others)
    assert not edge.haproxy.serves(changed)
    url = f"http://127.0.0.1:{served.port}/"
    async with HttpSession().get(url) as response:
        assert response.status == 200
    for refusing in (
        replace_fields(changed, allowed_networks=("192.0.2.0/24",)),
        replace_fields(changed, proxy_protocol="v1"),
    ):
        await edge.serve(refusing, *others)
        with suppress(ConnectionResetError), socket.create_connection(("127.0.0.1", served.port), 30) as client:
            assert await asyncio.to_thread(client.recv, 1) == b""
