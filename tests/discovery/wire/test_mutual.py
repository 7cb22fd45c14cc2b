"""A door for holders of a certificate: strangers of every kind start nothing, hold nothing, and are in nobody's way."""

from __future__ import annotations

import asyncio
import resource
import socket
import ssl
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from discovery.wire import acceptor
from discovery.wire.acceptor import Acceptor
from discovery.wire.errors import Forbidden, ServiceError, Unauthorized, Unavailable
from discovery.wire.http import server as serve
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls import identity as roles
from discovery.wire.tls.contexts import client_context, server_context
from hostd.node.ca import Authority
from hostd.node.tls_listener import authorize_with

DEADLINE_S = 5.0


class Server:
    """A server in a thread; counts what got through."""

    def __init__(self, folder: Path, authority: Authority) -> None:
        self.authority = authority
        self.folder = folder
        self.names: list[str] = []
        self.port = 0
        (folder / "ca.pem").write_bytes(authority.certificate.public_bytes(_PEM))
        (folder / "server.pem").write_bytes(authority.server(["127.0.0.1"]))
        self.context = server_context(folder / "ca.pem", folder / "server.pem")
        self.connections = lambda: 0

    async def _answer(self, call: serve.RequestContext) -> None:
        self.names.append(roles.common_name(roles.peer_certificate(call.transport) or {}))

    async def run(self, ready: threading.Event, stop: asyncio.Event) -> None:
        endpoints = [
            serve.Endpoint(method=method, path="/thing", handler=self._answer, summary="Count", request=None)
            for method in ("GET", "PUT")
        ]
        endpoints.append(replace(endpoints[0], path="/shell", kind="websocket"))
        app = serve.application("test", "1", endpoints, authorize_with(lambda _: False), api_version=1)
        async with serve.listen_tcp(app, "127.0.0.1", 0, context=lambda: self.context) as self.port:
            ready.set()
            await stop.wait()

    def bundle(self, name: str = "alice", **more: Any) -> Path:
        path = self.folder / f"{name}.pem"
        path.write_bytes(self.authority.client(name, **more))
        return path

    def caller(self, bundle: Path, authority: Authority | None = None, host: str = "127.0.0.1") -> SyncHttpClient:
        trusted = (authority or self.authority).certificate.public_bytes(_PEM).decode()
        context = client_context(str(bundle), str(bundle), trusted)
        return SyncHttpClient(f"https://{host}:{self.port}", timeout_s=10, tls=context, prefix="/v1")

    def ask(self, bundle: Path, **more: Any) -> None:
        self.caller(bundle, **more).request("GET", "/thing")


def _encoding() -> Any:
    from cryptography.hazmat.primitives.serialization import Encoding

    return Encoding.PEM


_PEM = _encoding()


@contextmanager
def serving(folder: Path) -> Iterator[Server]:
    server = Server(folder, Authority.make())
    ready, loop, stop = threading.Event(), asyncio.new_event_loop(), asyncio.Event()
    thread = threading.Thread(target=lambda: loop.run_until_complete(server.run(ready, stop)))
    thread.start()
    try:
        assert ready.wait(DEADLINE_S)
        yield server
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
        loop.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with serving(tmp_path) as made:
        yield made


def test_a_certificate_of_the_authority_gets_in_and_its_name_is_known(server: Server) -> None:
    server.ask(server.bundle("alice"))
    assert server.names == ["alice"]


def test_a_read_only_one_may_look_and_nothing_else(server: Server) -> None:
    caller = server.caller(server.bundle("bob", is_read_only=True))
    caller.request("GET", "/thing")
    with pytest.raises(Forbidden, match="read-only"):
        caller.request("PUT", "/thing")
    assert len(server.names) == 1


def test_a_read_only_one_cannot_open_a_websocket(server: Server) -> None:
    bundle = server.bundle("bob", is_read_only=True)
    with server.caller(bundle).connect() as connection:
        connection.sendall(
            b"GET /shell HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nupgrade: websocket\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        )
        assert b"403" in connection.recv(4096).splitlines()[0]
    assert server.names == []


NOW = datetime.now(UTC)


def stranger(server: Server, kind: str) -> Path:
    """Make the certificate that somebody shows who has no business here."""
    path = server.folder / "stranger.pem"
    if kind == "of another authority":
        path.write_bytes(Authority.make().client("alice"))
    elif kind == "expired":
        path.write_bytes(server.authority.client("alice", days=1, begin=NOW - timedelta(days=2)))
    elif kind == "not yet valid":
        path.write_bytes(server.authority.client("alice", begin=NOW + timedelta(days=1)))
    else:  # a server's certificate is not one for clients
        path.write_bytes(server.authority.server(["127.0.0.1"]))
    return path


@pytest.mark.parametrize("kind", ["of another authority", "expired", "not yet valid", "a server's"])
def test_a_wrong_certificate_is_refused(server: Server, kind: str) -> None:
    with pytest.raises((Unauthorized, Unavailable)) as refusal:
        server.ask(stranger(server, kind))
    assert "certificate" in refusal.value.hint
    assert server.names == []
    server.ask(server.bundle())


def test_no_certificate_is_refused(server: Server) -> None:
    context = ssl.create_default_context(cadata=server.authority.certificate.public_bytes(_PEM).decode())
    with pytest.raises((Unauthorized, Unavailable)):
        SyncHttpClient(f"https://127.0.0.1:{server.port}", timeout_s=10, tls=context).request("GET", "/thing")
    assert server.names == []


def test_old_protocols_are_refused(server: Server) -> None:
    context = client_context(
        str(bundle := server.bundle()), str(bundle), server.authority.certificate.public_bytes(_PEM).decode()
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    with socket.create_connection(("127.0.0.1", server.port)) as plain, pytest.raises(ssl.SSLError):
        context.wrap_socket(plain, server_hostname="127.0.0.1")


def test_the_client_refuses_a_server_of_another_name_or_authority(server: Server) -> None:
    bundle = server.bundle()
    with pytest.raises(Unauthorized, match="localhost"):
        server.ask(bundle, host="localhost")
    with pytest.raises(Unauthorized):
        server.ask(bundle, authority=Authority.make())
    assert server.names == []


@pytest.mark.parametrize(
    "data", [b"GET /thing HTTP/1.1\r\nHost: x\r\n\r\n", b"\x16\x03\x01\xff\xff" + b"\0" * 70000, bytes(range(256)) * 40]
)
def test_what_is_no_handshake_is_closed(server: Server, data: bytes) -> None:
    with socket.create_connection(("127.0.0.1", server.port), timeout=10) as plain:
        try:
            plain.sendall(data)
            while plain.recv(65536):
                pass
        except ConnectionError:
            pass
    assert server.names == []
    server.ask(server.bundle())


def test_hundreds_who_stand_at_the_door_are_in_nobodys_way(server: Server) -> None:
    bundle = server.bundle()
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with ExitStack() as stack:
        crowd = [
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10)) for _ in range(400)
        ]
        for one in crowd[::2]:
            one.sendall(b"\x16\x03\x01")  # begins a handshake and never goes on
        for _ in range(20):
            server.ask(bundle)
        closed = 0
        for one in crowd:
            one.settimeout(acceptor.HANDSHAKE_TIMEOUT_S + 5)
            try:
                closed += one.recv(1) == b""
            except ConnectionError:
                closed += 1
        assert closed == len(crowd)  # the oldest at once, the others after HANDSHAKE_TIMEOUT_S
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 64 * 1024  # KiB, both ends
    assert len(server.names) == 20


async def test_no_more_stand_at_a_door_than_may_however_many_come_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 600.0)
    authority = Authority.make()
    (tmp_path / "ca.pem").write_bytes(authority.certificate.public_bytes(_PEM))
    (tmp_path / "server.pem").write_bytes(authority.server(["127.0.0.1"]))
    context = server_context(tmp_path / "ca.pem", tmp_path / "server.pem")
    with socket.create_server(("127.0.0.1", 0), backlog=64) as listening, ExitStack() as stack:
        listening.setblocking(False)
        crowd = [stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(40)]
        for one in crowd:
            one.setblocking(False)
        async with asyncio.timeout(10 * DEADLINE_S), asyncio.TaskGroup() as group:
            serving = group.create_task(Acceptor(listening, lambda: context, asyncio.Protocol, 8).serve())
            loop = asyncio.get_running_loop()
            for one in crowd[:32]:
                with suppress(ConnectionError):
                    assert await loop.sock_recv(one, 1) == b""  # the oldest, and at once
            for one in crowd[32:]:
                with pytest.raises(BlockingIOError):
                    one.recv(1)
            serving.cancel()
        for one in crowd[32:]:
            one.setblocking(True)
            one.settimeout(DEADLINE_S)
            with suppress(ConnectionError):
                assert one.recv(1) == b""


def test_a_connection_that_asks_nothing_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "FIRST_REQUEST_TIMEOUT_S", 0.3)
    with (
        serving(tmp_path) as server,
        server.caller(server.bundle()).connect() as idle,
        server.caller(server.bundle()).connect() as slow,
    ):
        slow.sendall(b"GET /thing HTTP/1.1\r\nHost:")
        for one in (idle, slow):
            try:
                assert one.recv(1) == b""
            except (ConnectionError, ssl.SSLError):
                pass
    assert server.names == []


def test_one_that_has_asked_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "FIRST_REQUEST_TIMEOUT_S", 0.1)
    request = b"GET /v1/thing HTTP/1.1\r\nHost: x\r\n\r\n"
    with serving(tmp_path) as server, server.caller(server.bundle()).connect() as connection:
        connection.sendall(request)
        assert b"204" in connection.recv(4096)
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.recv(1)
        connection.settimeout(10)
        connection.sendall(request)
        assert b"204" in connection.recv(4096)


def test_beyond_the_most_connections_the_one_idle_longest_goes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 3)
    request = b"GET /v1/thing HTTP/1.1\r\nHost: x\r\n\r\n"
    with serving(tmp_path) as server, ExitStack() as stack:
        caller = server.caller(server.bundle())
        first, second, third, fourth = (stack.enter_context(caller.connect()) for _ in range(4))
        for connection in (second, third, fourth, second):
            connection.sendall(request)
            assert b"204" in connection.recv(4096)
        with suppress(ConnectionError, ssl.SSLError):
            assert first.recv(1) == b""
        fifth = stack.enter_context(caller.connect())
        for connection in (fourth, second, fifth):
            connection.sendall(request)
            assert b"204" in connection.recv(4096)
        with suppress(ConnectionError, ssl.SSLError):
            assert third.recv(1) == b""


def test_shutdown_closes_a_tls_connection_whose_client_ignores_close_notify(tmp_path: Path) -> None:
    with ExitStack() as stack:
        with serving(tmp_path) as server:
            connection = stack.enter_context(server.caller(server.bundle()).connect())
            connection.sendall(b"GET /v1/thing HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"204" in connection.recv(4096)
        raw = stack.enter_context(socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM))
        raw.settimeout(DEADLINE_S)
        while raw.recv(4096):  # Raises TimeoutError if the server keeps the TCP connection open.
            pass


def test_headers_and_bodies_are_bounded(server: Server) -> None:
    with server.caller(server.bundle()).connect() as connection:
        connection.sendall(b"GET /thing HTTP/1.1\r\nHost: x\r\nX-Long: " + b"a" * 20000 + b"\r\n\r\n")
        assert b"400" in connection.recv(4096).splitlines()[0]
    assert server.names == []


def test_a_renewed_certificate_counts_from_the_next_handshake(server: Server) -> None:
    with server.caller(server.bundle()).connect() as before:
        assert isinstance(before, ssl.SSLSocket)
        (server.folder / "server.pem").write_bytes(server.authority.server(["127.0.0.1", "new.example"]))
        server.context.load_cert_chain(server.folder / "server.pem")
        with server.caller(server.bundle()).connect() as after:
            assert isinstance(after, ssl.SSLSocket)
            assert before.getpeercert(True) != after.getpeercert(True)


def test_every_path_is_there_with_and_without_version(server: Server) -> None:
    bundle = server.bundle()
    caller = server.caller(bundle)
    caller.prefix = ""
    caller.request("GET", "/thing")
    with pytest.raises(ServiceError, match="no endpoint GET /v2/thing"):
        caller.request("GET", "/v2/thing")
    with caller.connect() as connection:
        connection.sendall(b"GET /v1/ping HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"x-api-version: 1" in connection.recv(4096).lower()


def test_a_handshake_that_breaks_off_is_not_blamed_on_the_pin() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=lambda: listener.accept()[0].close(), daemon=True).start()
        with pytest.raises(Unavailable, match="handshake was interrupted"):
            SyncHttpClient(f"https://127.0.0.1:{listener.getsockname()[1]}", pin="any").connect()
