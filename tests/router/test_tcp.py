"""Tests for the options of TCP routes, with a real discovery daemon, HAProxy and PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import msgspec
import psycopg
import pytest

from discovery.types import Instance
from router.certificates import certificate_record
from router.haproxy.ports import SPARE_PORTS
from router.haproxy.process import Haproxy
from router.haproxy.spares import TCP_SPARE_COUNT
from router.routes import Routes, route_key
from router.settings import update_settings
from router.table import build_table
from router.tables import CERTIFICATES, ROUTES
from router.types import EdgeSettings, Route
from tests.router.helpers import EC_KEY_OPTIONS, RouterHarness, create_certificate_and_key, port_route, router_harness
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until, wait_until

TIMEOUT_S = 30
GREETING = b"hello END"
PROXY_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
POSTGRES_BIN_DIR = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=Path("/missing/initdb")).parent


@pytest.fixture
async def harness() -> AsyncIterator[RouterHarness]:
    async with router_harness(user="haproxy" if os.getuid() == 0 else "") as harness:
        yield harness


def create_certificate(directory: Path, domain: str) -> tuple[str, str]:
    directory.mkdir()
    return create_certificate_and_key(directory, *EC_KEY_OPTIONS, "-addext", f"subjectAltName=DNS:{domain}")


async def add_certificate(harness: RouterHarness, directory: Path, domain: str) -> Path:
    """Give the router a self-signed certificate for `domain`, and return its file."""
    certificate, private_key = create_certificate(directory / domain, domain)
    record = certificate_record(domain, "custom", certificate, private_key, now_s=None)
    await harness.store.put(CERTIFICATES.key(domain), msgspec.json.encode(record))
    return directory / domain / "crt"


def sni_route(port: int, domain: str, tls_mode: str, **fields: object) -> Route:
    return port_route("tcp", port, domain.strip("*.").replace(".", "-"), domain=domain, tls_mode=tls_mode, **fields)


@contextlib.asynccontextmanager
async def echo_server(name: bytes, context: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Answer with `name` and everything that was received, up to `END`. A `GREETING` is returned at once."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while (received := await reader.readuntil(b"END")) == GREETING:
                writer.write(GREETING)
            writer.write(name + received.removesuffix(b"END"))
            await writer.drain()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        yield server.sockets[0].getsockname()[1]


async def exchange(port: int, source: str = "127.0.0.1", *, sni: str = "", ca_file: Path | None = None) -> bytes:
    """Return the answer of an `echo_server`, or nothing if the connection fails. With `ca_file`, use TLS."""

    def run() -> bytes:
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            address = ("::1" if ":" in source else "127.0.0.1", port)
            sock = stack.enter_context(socket.create_connection(address, TIMEOUT_S, (source, 0)))
            if ca_file:
                context = ssl.create_default_context(cafile=ca_file)
                context.check_hostname = bool(sni)
                sock = stack.enter_context(context.wrap_socket(sock, server_hostname=sni or None))
            sock.sendall(b"END")
            return sock.recv(1000)
        return b""

    return await asyncio.to_thread(run)


@pytest.mark.parametrize(("source", "family"), [("127.0.0.3", "TCP4"), ("::1", "TCP6")])
async def test_proxy_header_has_the_address_of_the_client(
    harness: RouterHarness, tmp_path: Path, source: str, family: str
) -> None:
    v1, v2 = (port_route("tcp", free_port(), proxy_protocol=version) for version in ("v1", "v2"))
    terminated = sni_route(free_port(), "a.test", "terminate", proxy_protocol="v1")
    ca_file = await add_certificate(harness, tmp_path, "a.test")
    destination = "::1" if family == "TCP6" else "127.0.0.1"
    async with echo_server(b"") as server_port:
        for each in (v1, v2, terminated):
            await harness.add(each, server_port)
        for each, file in ((v1, None), (terminated, ca_file)):
            header = await async_wait_until(
                "the route answers",
                partial(exchange, each.port, source, sni="a.test", ca_file=file),
            )
            fields = header.decode().split()
            assert fields[:4] + fields[5:] == ["PROXY", family, source, destination, str(each.port)]
        header = await exchange(v2.port, source)
    address_family = socket.AF_INET6 if family == "TCP6" else socket.AF_INET
    addresses = socket.inet_pton(address_family, source) + socket.inet_pton(address_family, destination)
    prefix = PROXY_V2_SIGNATURE + struct.pack("!BBH", 0x21, 0x21 if family == "TCP6" else 0x11, len(addresses) + 4)
    assert header[:-4] == prefix + addresses


async def test_sni_selects_among_terminated_and_passed_through_routes(harness: RouterHarness, tmp_path: Path) -> None:
    port = free_port()
    exact_ca, wildcard_ca, unrouted_ca = [
        await add_certificate(harness, tmp_path, domain) for domain in ("db.a.test", "*.a.test", "other.test")
    ]
    create_certificate(tmp_path / "app", "b.test")
    app_ca, app_context = tmp_path / "app/crt", ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    app_context.load_cert_chain(app_ca, tmp_path / "app/key")
    async with (
        echo_server(b"wildcard") as wildcard_port,
        echo_server(b"exact") as exact_port,
        echo_server(b"passthrough", app_context) as passthrough_port,
    ):
        await harness.add(sni_route(port, "*.a.test", "terminate"), wildcard_port)
        await harness.add(exact := sni_route(port, "db.a.test", "terminate"), exact_port)
        await harness.add(sni_route(port, "b.test", "passthrough", owner="other"), passthrough_port)
        await async_wait_until("the last route answers", lambda: exchange(port, sni="b.test", ca_file=app_ca))
        assert await exchange(port, sni="B.Test", ca_file=app_ca) == b"passthrough"
        assert await exchange(port, sni="db.a.test", ca_file=exact_ca) == b"exact"
        assert await exchange(port, sni="x.a.test", ca_file=wildcard_ca) == b"wildcard"
        assert await exchange(port, sni="other.test", ca_file=unrouted_ca) == b""
        assert await exchange(port, ca_file=exact_ca) == b""

        await Routes(harness.store).remove(exact.id)

        async def has_fallen_back() -> bool:
            return await exchange(port, sni="db.a.test", ca_file=exact_ca) == b"wildcard"

        await async_wait_until("the wildcard takes over", has_fallen_back)


async def test_sni_route_serves_its_aliases_and_new_certificates(harness: RouterHarness, tmp_path: Path) -> None:
    port = free_port()
    await update_settings(harness.store, lambda _: EdgeSettings(domain="flynn.test", alias_domains=("localhost",)))
    async with echo_server(b"ok") as server_port:
        await harness.add(sni_route(port, "db.flynn.test", "terminate"), server_port)
        for name in ("db.flynn.test", "db.localhost"):
            ca_file = await add_certificate(harness, tmp_path, name)
            await async_wait_until(f"{name} is served", partial(exchange, port, sni=name, ca_file=ca_file))


async def test_only_allowed_networks_can_connect(harness: RouterHarness, tmp_path: Path) -> None:
    networks = (*(f"192.0.2.{number}" for number in range(98)), "127.0.0.2/31", "::1")
    plain, sni_port = port_route("tcp", free_port(), allowed_networks=networks), free_port()
    private_ca, open_ca = [await add_certificate(harness, tmp_path, domain) for domain in ("db.a.test", "*.a.test")]
    async with echo_server(b"ok") as server_port:
        await harness.add(plain, server_port)
        await harness.add(sni_route(sni_port, "db.a.test", "terminate", allowed_networks=networks), server_port)
        await harness.add(sni_route(sni_port, "*.a.test", "terminate"), server_port)
        await async_wait_until("the open route answers", lambda: exchange(sni_port, sni="x.a.test", ca_file=open_ca))
        for source, expected in (("127.0.0.3", b"ok"), ("::1", b"ok"), ("127.0.0.4", b"")):
            assert await exchange(plain.port, source) == expected, source
            assert await exchange(sni_port, source, sni="db.a.test", ca_file=private_ca) == expected, source


async def test_least_connections_avoids_the_busy_instance(harness: RouterHarness) -> None:
    balanced = port_route("tcp", free_port(), balance="least_connections")
    async with echo_server(b"a") as first_port, echo_server(b"b") as second_port:
        await harness.add(balanced, first_port, second_port)
        await async_wait_until("the route answers", lambda: exchange(balanced.port))

        async def avoids_one_instance() -> bool:
            return len({await exchange(balanced.port) for _ in range(10)}) == 1

        with socket.create_connection(("127.0.0.1", balanced.port)):
            await async_wait_until("new connections go to the idle instance", avoids_one_instance)


async def test_client_that_stops_sending_before_the_app_accepts_gets_its_reply(harness: RouterHarness) -> None:
    """See traefik/traefik#5366. A full accept queue delays the router's connection, as a network would."""
    port = free_port()

    def talk(listener: socket.socket) -> None:
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
            client.sendall(b"question")
            client.shutdown(socket.SHUT_WR)
            select.select([client], [], [], 0.3)  # The router would close the connection within this time.
            listener.accept()[0].close()
            with listener.accept()[0] as app, app.makefile("rb") as request:
                app.sendall(request.read().upper())
            assert client.recv(100) == b"QUESTION"

    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        listener.settimeout(TIMEOUT_S)
        await harness.add(port_route("tcp", port), listener.getsockname()[1])
        async with echo_server(b"ok") as server_port:
            await harness.add(later := port_route("tcp", free_port(), "later"), server_port)
            await async_wait_until("the routes are served", lambda: exchange(later.port))
        with socket.create_connection(listener.getsockname()):
            await asyncio.to_thread(talk, listener)


async def test_large_client_hello_in_small_segments_selects_its_route(harness: RouterHarness, tmp_path: Path) -> None:
    """See kubernetes/ingress-nginx#11424. Unknown ALPN names are ignored, see traefik/traefik#8376."""
    port, ca_file = free_port(), await add_certificate(harness, tmp_path, "a.test")
    context, incoming, outgoing = ssl.create_default_context(cafile=ca_file), ssl.MemoryBIO(), ssl.MemoryBIO()
    context.set_alpn_protocols(["h2", "mqtt", *(str(number) * 100 for number in range(50))])
    tls = context.wrap_bio(incoming, outgoing, server_hostname="a.test")

    def is_established() -> bool:
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            return True
        return False

    async with echo_server(b"ok") as server_port:
        await harness.add(sni_route(port, "a.test", "terminate"), server_port)
        await async_wait_until("the route answers", lambda: exchange(port, sni="a.test", ca_file=ca_file))
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            assert not is_established()
            for size_bytes in (1, 1, 5, 100, 1400, -1):
                writer.write(outgoing.read(size_bytes))
                await asyncio.sleep(0.02)  # Separate the segments.
            while not is_established():
                assert incoming.write(await asyncio.wait_for(reader.read(65536), TIMEOUT_S))
    assert tls.selected_alpn_protocol() is None


@contextlib.asynccontextmanager
async def open_session(port: int, name: bytes, ca_file: Path | None = None, sni: str = "") -> AsyncIterator[None]:
    """Keep a connection to an `echo_server` open during the block, and check that it still works afterwards."""
    context = ssl.create_default_context(cafile=ca_file) if ca_file else None
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=sni or None)
    with contextlib.closing(writer):
        writer.write(GREETING)
        assert await asyncio.wait_for(reader.readuntil(b"END"), TIMEOUT_S) == GREETING
        yield
        writer.write(b"END")
        assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == name


async def test_routes_change_without_a_reload_while_sessions_stay_open(harness: RouterHarness, tmp_path: Path) -> None:
    haproxy, port, ca_file = harness.router._haproxy, free_port(), await add_certificate(harness, tmp_path, "a.test")
    pid = await async_wait_until("HAProxy has started", lambda: haproxy.pid)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca_file, ca_file.with_name("key"))

    async def store(route: Route, server_port: int, answer: bytes, ca: Path | None = None) -> None:
        async def has_answer() -> bool:
            return await exchange(port, sni="a.test", ca_file=ca) == answer

        await harness.register(route, server_port)
        await harness.store.put(route_key(route), ROUTES.encode(route))
        await async_wait_until(f"the route answers {answer!r}", has_answer)
        if answer:
            await sessions.enter_async_context(open_session(port, answer, ca, "a.test" if ca else ""))

    async def remove(route: Route) -> None:
        await Routes(harness.store).remove(route.id)
        await async_wait_until("another program can have the port", lambda: can_listen(port))

    async with (
        echo_server(b"one") as one,
        echo_server(b"two") as two,
        echo_server(b"passed", context) as passed,
        contextlib.AsyncExitStack() as sessions,
    ):
        await store(port_route("tcp", port, "one"), one, b"one")
        await store(port_route("tcp", port, "two", balance="random"), two, b"two")
        await store(plain := port_route("tcp", port, "two", allowed_networks=("::1/128",)), two, b"")
        assert await exchange(port, "::1") == b"two"
        await remove(plain)
        await store(wildcard := sni_route(port, "*.test", "terminate"), one, b"one", ca_file)
        await store(sni_route(port, "a.test", "passthrough"), passed, b"passed", ca_file)
        await store(
            exact := port_route("tcp", port, "two", domain="a.test", tls_mode="terminate"), two, b"two", ca_file
        )
        await Routes(harness.store).remove(wildcard.id)
        await remove(exact)
    assert (haproxy.pid, haproxy.has_old_processes) == (pid, False)


def can_listen(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True):
        return True
    return False


async def test_ports_from_spares_survive_a_reload_and_a_crash(haproxy: Haproxy) -> None:
    routes = [port_route("tcp", free_port()) for _ in range(len(SPARE_PORTS) + 2)]
    async with echo_server(b"ok") as server_port:
        instances = {"web": [Instance(id="web", service="web", host="127.0.0.1", port=server_port)]}

        async def serve(route_count: int) -> int:
            await haproxy.apply(build_table(routes[:route_count], instances))
            assert [await exchange(route.port) for route in routes[:route_count]] == [b"ok"] * route_count
            return haproxy.pid

        first_pid = await serve(0)
        listeners = await asyncio.to_thread(subprocess.check_output, ["ss", "-Hltnp"], text=True)
        assert listeners.count(f"pid={first_pid},") == 2, "an unused spare has a port"
        assert await serve(len(SPARE_PORTS)) == first_pid
        async with open_session(routes[0].port, b"ok"):
            assert first_pid != await serve(len(SPARE_PORTS) + 1) == await serve(len(routes))
        os.kill(haproxy.pid, signal.SIGKILL)
        await haproxy.wait_exited()
        assert await serve(len(routes)) == await serve(0)
        assert all(can_listen(route.port) for route in routes)


@pytest.mark.parametrize("changed", ["port", "service"])
async def test_every_session_survives_the_reload_that_renews_the_spares(haproxy: Haproxy, changed: str) -> None:
    """A new port takes only a spare listener, and a new service only a spare backend."""
    spare_count, route = len(SPARE_PORTS) if changed == "port" else TCP_SPARE_COUNT, port_route("tcp", free_port())
    await haproxy.apply(build_table([], {}))
    first_pid = haproxy.pid
    async with echo_server(b"ok") as server_port, contextlib.AsyncExitStack() as sessions:
        for number in range(spare_count + 2):
            route = msgspec.structs.replace(route, **{changed: free_port() if changed == "port" else f"web{number}"})
            instance = Instance(id="web", service=route.service, host="127.0.0.1", port=server_port)
            await haproxy.apply(build_table([route], {route.service: [instance]}))
            await sessions.enter_async_context(open_session(route.port, b"ok"))
            assert (haproxy.pid == first_pid) == (number < spare_count)
        assert haproxy.old_process_count == 1


async def test_terminator_has_only_its_own_certificates_and_follows_renewals(
    harness: RouterHarness, tmp_path: Path
) -> None:
    haproxy, port, name = harness.router._haproxy, free_port(), "a.b.c.d.e.f.g.db.test"
    await add_certificate(harness, tmp_path, "web.test")
    async with echo_server(b"ok") as server_port:
        await harness.add(sni_route(port, "*.db.test", "terminate"), server_port)
        for directory in (tmp_path / "first", tmp_path / "renewed"):
            directory.mkdir()
            ca_file = await add_certificate(harness, directory, name)
            await async_wait_until("the certificate is served", partial(exchange, port, sni=name, ca_file=ca_file))
        pid = haproxy.pid
        await update_settings(harness.store, lambda _: EdgeSettings(trusted_proxies=("192.0.2.1/32",)))
        await async_wait_until("HAProxy is reloaded", lambda: haproxy.pid != pid and not haproxy.has_old_processes)
        assert await exchange(port, sni=name, ca_file=ca_file) == b"ok"
    assert "web.test" in haproxy.settings.crt_list.read_text()
    assert "web.test" not in haproxy.settings.tcp_crt_list.read_text()


def test_older_route_decides_whether_a_port_uses_sni() -> None:
    """Routes that a controller of version 0.2.0 adds during an update are not checked against SNI routes."""
    for plain_created_at, expected in ((0, [""]), (2, ["a.test"])):
        routes = [port_route("tcp", 1, created_at=plain_created_at), sni_route(1, "a.test", "terminate", created_at=1)]
        assert [rule.domain for rule in build_table(routes, {}).tcp] == expected


@pytest.fixture
def postgres_port() -> Iterator[int]:
    """Run PostgreSQL without TLS. The user `app` has the password `secret`."""
    port, user = free_port(), "nobody" if os.getuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "password").write_text("secret")
        shutil.chown(directory, user or os.getuid())
        initdb = [f"{POSTGRES_BIN_DIR}/initdb", "--no-sync", "-Uapp", "-Ascram-sha-256", "--pwfile=password", "data"]
        subprocess.run(initdb, check=True, capture_output=True, cwd=directory, user=user)
        postgres = [f"{POSTGRES_BIN_DIR}/postgres", "-Ddata", f"-p{port}", f"-k{directory}", "-h127.0.0.1", "-F"]
        with subprocess.Popen(postgres, cwd=directory, user=user) as server:
            try:
                is_ready = [f"{POSTGRES_BIN_DIR}/pg_isready", "-q", "-h127.0.0.1", f"-p{port}"]
                wait_until("PostgreSQL is ready", lambda: subprocess.run(is_ready, check=False).returncode == 0)
                yield port
            finally:
                server.send_signal(signal.SIGINT)


async def test_postgres_clients_connect_by_sni(postgres_port: int, harness: RouterHarness, tmp_path: Path) -> None:
    port, ca_file = free_port(), await add_certificate(harness, tmp_path, "db.test")
    await harness.add(sni_route(port, "other.test", "terminate"), free_port())
    await harness.add(sni_route(port, "db.test", "terminate"), postgres_port)
    options = f"host=db.test hostaddr=127.0.0.1 port={port} user=app password=secret dbname=postgres"
    options += f" sslmode=verify-full sslrootcert={ca_file} connect_timeout={TIMEOUT_S}"

    def psql() -> bool:
        command = [f"{POSTGRES_BIN_DIR}/psql", "-At", options, "-c", "SELECT inet_server_port()"]
        return subprocess.run(command, capture_output=True, check=False).stdout == b"%d\n" % postgres_port

    await async_wait_until("psql connects", lambda: asyncio.to_thread(psql))
    for negotiation in ("direct", "postgres"):
        async with await psycopg.AsyncConnection.connect(options, sslnegotiation=negotiation) as connection:
            assert connection.pgconn.ssl_in_use
            assert await (await connection.execute("SELECT inet_server_port()")).fetchone() == (postgres_port,)
