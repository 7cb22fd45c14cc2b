"""The mutual TLS listener: unauthenticated clients reach no handler and cannot lock out other clients."""

from __future__ import annotations

import asyncio
import gc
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
from cryptography.hazmat.primitives.serialization import Encoding

from discovery.wire import acceptor
from discovery.wire.acceptor import Acceptor
from discovery.wire.errors import Forbidden, ServiceError, Unauthorized, Unavailable
from discovery.wire.http import server as http_server
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls import identity
from discovery.wire.tls.contexts import ReloadingContext, client_context, server_context
from hostd.node.ca import CertificateAuthority
from hostd.node.tls_listener import authorize_with
from tests.support.leaks import cancel_after, run_iterations

TIMEOUT_S = 5.0


class MutualTlsServer:
    """A server that runs in a thread and records the names of the clients that reach its handler."""

    def __init__(self, directory: Path, ca: CertificateAuthority) -> None:
        self.ca = ca
        self.directory = directory
        self.client_names: list[str] = []
        self.port = 0
        (directory / "ca.pem").write_bytes(ca.certificate.public_bytes(Encoding.PEM))
        (directory / "server.pem").write_bytes(ca.issue_server(["127.0.0.1"]))
        self.context = server_context(directory / "ca.pem", directory / "server.pem")

    async def _handle(self, ctx: http_server.RequestContext) -> None:
        self.client_names.append(identity.common_name(identity.peer_certificate(ctx.transport) or {}))

    async def run(self, ready: threading.Event, stop: asyncio.Event) -> None:
        endpoints = [
            http_server.Endpoint(method=method, path="/resource", handler=self._handle, summary="Test", request=None)
            for method in ("GET", "PUT")
        ]
        endpoints.append(replace(endpoints[0], path="/shell", kind="websocket"))
        app = http_server.application("test", "1", endpoints, authorize_with(lambda _: False), api_version=1)
        async with http_server.listen_tcp(app, "127.0.0.1", 0, context=lambda: self.context) as self.port:
            ready.set()
            await stop.wait()

    def bundle(self, name: str = "alice", **options: Any) -> Path:
        path = self.directory / f"{name}.pem"
        path.write_bytes(self.ca.issue_client(name, **options))
        return path

    def client(self, bundle: Path, ca: CertificateAuthority | None = None, host: str = "127.0.0.1") -> SyncHttpClient:
        trusted_ca_pem = (ca or self.ca).certificate.public_bytes(Encoding.PEM).decode()
        context = client_context(str(bundle), str(bundle), trusted_ca_pem)
        return SyncHttpClient(f"https://{host}:{self.port}", timeout_s=10, tls=context, prefix="/v1")

    def request(self, bundle: Path, **options: Any) -> None:
        self.client(bundle, **options).request("GET", "/resource")


@contextmanager
def running_tls_server(directory: Path) -> Iterator[MutualTlsServer]:
    server = MutualTlsServer(directory, CertificateAuthority.create())
    ready, loop, stop = threading.Event(), asyncio.new_event_loop(), asyncio.Event()
    thread = threading.Thread(target=lambda: loop.run_until_complete(server.run(ready, stop)))
    thread.start()
    try:
        assert ready.wait(TIMEOUT_S)
        yield server
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
        loop.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[MutualTlsServer]:
    with running_tls_server(tmp_path) as running_server:
        yield running_server


def test_trusted_client_is_accepted_and_identified(server: MutualTlsServer) -> None:
    server.request(server.bundle("alice"))
    assert server.client_names == ["alice"]


def test_read_only_client_can_only_read(server: MutualTlsServer) -> None:
    client = server.client(server.bundle("bob", is_read_only=True))
    client.request("GET", "/resource")
    with pytest.raises(Forbidden, match="read-only"):
        client.request("PUT", "/resource")
    assert len(server.client_names) == 1


def test_read_only_client_cannot_open_a_websocket(server: MutualTlsServer) -> None:
    bundle = server.bundle("bob", is_read_only=True)
    with server.client(bundle).connect() as connection:
        connection.sendall(
            b"GET /shell HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nupgrade: websocket\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        )
        assert b"403" in connection.recv(4096).splitlines()[0]
    assert server.client_names == []


NOW = datetime.now(UTC)


def invalid_certificate(server: MutualTlsServer, kind: str) -> Path:
    """Create a certificate that the server must reject."""
    path = server.directory / "invalid.pem"
    if kind == "other CA":
        path.write_bytes(CertificateAuthority.create().issue_client("alice"))
    elif kind == "expired":
        path.write_bytes(server.ca.issue_client("alice", days=1, not_before=NOW - timedelta(days=2)))
    elif kind == "not yet valid":
        path.write_bytes(server.ca.issue_client("alice", not_before=NOW + timedelta(days=1)))
    else:  # A server certificate is not valid for client authentication.
        path.write_bytes(server.ca.issue_server(["127.0.0.1"]))
    return path


@pytest.mark.parametrize("kind", ["other CA", "expired", "not yet valid", "server certificate"])
def test_invalid_certificate_is_rejected(server: MutualTlsServer, kind: str) -> None:
    with pytest.raises((Unauthorized, Unavailable)) as caught:
        server.request(invalid_certificate(server, kind))
    assert "certificate" in caught.value.hint
    assert server.client_names == []
    server.request(server.bundle())


def test_client_without_a_certificate_is_rejected(server: MutualTlsServer) -> None:
    context = ssl.create_default_context(cadata=server.ca.certificate.public_bytes(Encoding.PEM).decode())
    with pytest.raises((Unauthorized, Unavailable)):
        SyncHttpClient(f"https://127.0.0.1:{server.port}", timeout_s=10, tls=context).request("GET", "/resource")
    assert server.client_names == []


def test_old_tls_versions_are_rejected(server: MutualTlsServer) -> None:
    context = client_context(
        str(bundle := server.bundle()), str(bundle), server.ca.certificate.public_bytes(Encoding.PEM).decode()
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    with socket.create_connection(("127.0.0.1", server.port)) as tcp_socket, pytest.raises(ssl.SSLError):
        context.wrap_socket(tcp_socket, server_hostname="127.0.0.1")


def test_client_rejects_a_server_with_the_wrong_name_or_ca(server: MutualTlsServer) -> None:
    bundle = server.bundle()
    with pytest.raises(Unauthorized, match="localhost"):
        server.request(bundle, host="localhost")
    with pytest.raises(Unauthorized):
        server.request(bundle, ca=CertificateAuthority.create())
    assert server.client_names == []


@pytest.mark.parametrize(
    "data",
    [b"GET /resource HTTP/1.1\r\nHost: x\r\n\r\n", b"\x16\x03\x01\xff\xff" + b"\0" * 70000, bytes(range(256)) * 40],
)
def test_connection_that_sends_no_tls_handshake_is_closed(server: MutualTlsServer, data: bytes) -> None:
    with socket.create_connection(("127.0.0.1", server.port), timeout=10) as tcp_socket:
        try:
            tcp_socket.sendall(data)
            while tcp_socket.recv(65536):
                pass
        except ConnectionError:
            pass
    assert server.client_names == []
    server.request(server.bundle())


def test_hundreds_of_stalled_handshakes_do_not_block_clients(server: MutualTlsServer) -> None:
    bundle = server.bundle()
    initial_max_rss_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10)) for _ in range(400)
        ]
        for sock in sockets[::2]:
            sock.sendall(b"\x16\x03\x01")  # Start a handshake and stall.
        for _ in range(20):
            server.request(bundle)
        closed_count = 0
        for sock in sockets:
            sock.settimeout(acceptor.HANDSHAKE_TIMEOUT_S + 5)
            try:
                closed_count += sock.recv(1) == b""
            except ConnectionError:
                closed_count += 1
        assert closed_count == len(sockets)  # The oldest are evicted, the rest time out.
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - initial_max_rss_kib < 64 * 1024  # KiB, both ends
    assert len(server.client_names) == 20


async def test_handshake_limit_holds_during_a_burst(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 600.0)
    ca = CertificateAuthority.create()
    (tmp_path / "ca.pem").write_bytes(ca.certificate.public_bytes(Encoding.PEM))
    (tmp_path / "server.pem").write_bytes(ca.issue_server(["127.0.0.1"]))
    context = server_context(tmp_path / "ca.pem", tmp_path / "server.pem")
    with socket.create_server(("127.0.0.1", 0), backlog=64) as listener, ExitStack() as stack:
        listener.setblocking(False)
        sockets = [stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(40)]
        for sock in sockets:
            sock.setblocking(False)
        async with asyncio.timeout(10 * TIMEOUT_S), asyncio.TaskGroup() as group:
            acceptor_task = group.create_task(Acceptor(listener, lambda: context, asyncio.Protocol, 8).serve())
            loop = asyncio.get_running_loop()
            for sock in sockets[:32]:
                with suppress(ConnectionError):
                    assert await loop.sock_recv(sock, 1) == b""  # The oldest are evicted immediately.
            for sock in sockets[32:]:
                with pytest.raises(BlockingIOError):
                    sock.recv(1)
            acceptor_task.cancel()
        for sock in sockets[32:]:
            sock.setblocking(True)
            sock.settimeout(TIMEOUT_S)
            with suppress(ConnectionError):
                assert sock.recv(1) == b""


async def test_handshake_cancelled_as_it_completes_releases_its_transport(server: MutualTlsServer) -> None:
    connection_lost = asyncio.Event()

    class CancellingProtocol(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            acceptor_task.cancel()

        def connection_lost(self, exc: Exception | None) -> None:
            connection_lost.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        client = server.client(server.bundle())
        client.address = f"https://127.0.0.1:{listener.getsockname()[1]}"
        async with asyncio.TaskGroup() as group:
            acceptor_task = group.create_task(Acceptor(listener, lambda: server.context, CancellingProtocol, 8).serve())
            with await asyncio.to_thread(client.connect):
                await asyncio.wait_for(connection_lost.wait(), TIMEOUT_S)


@pytest.mark.parametrize("cancels_all_tasks", [False, True])
@pytest.mark.parametrize("loop_iterations", range(6))
async def test_cancelled_acceptor_leaks_no_socket(
    server: MutualTlsServer, loop_iterations: int, cancels_all_tasks: bool
) -> None:
    other_tasks = asyncio.all_tasks()
    with warnings.catch_warnings(record=True) as caught, socket.create_server(("127.0.0.1", 0)) as listener:
        warnings.simplefilter("always")
        listener.setblocking(False)
        task = asyncio.ensure_future(Acceptor(listener, lambda: server.context, asyncio.Protocol, 8).serve())
        await asyncio.sleep(0)
        with socket.create_connection(listener.getsockname()):
            for _ in range(loop_iterations):
                await asyncio.sleep(0)
            for cancelled_task in asyncio.all_tasks() - other_tasks if cancels_all_tasks else [task]:
                cancelled_task.cancel()
            await asyncio.wait([task])
        del task, cancelled_task
        await asyncio.sleep(0)  # An aborted transport closes its socket in the next iteration.
        gc.collect()
    assert [str(warning.message) for warning in caught] == []


@pytest.mark.timing
def test_connection_without_a_request_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "FIRST_REQUEST_TIMEOUT_S", 0.3)
    with (
        running_tls_server(tmp_path) as server,
        server.client(server.bundle()).connect() as idle_connection,
        server.client(server.bundle()).connect() as slow_connection,
    ):
        slow_connection.sendall(b"GET /resource HTTP/1.1\r\nHost:")
        for sock in (idle_connection, slow_connection):
            try:
                assert sock.recv(1) == b""
            except (ConnectionError, ssl.SSLError):
                pass
    assert server.client_names == []


@pytest.mark.timing
def test_connection_stays_open_after_its_first_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "FIRST_REQUEST_TIMEOUT_S", 0.1)
    request = b"GET /v1/resource HTTP/1.1\r\nHost: x\r\n\r\n"
    with running_tls_server(tmp_path) as server, server.client(server.bundle()).connect() as connection:
        connection.sendall(request)
        assert b"204" in connection.recv(4096)
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.recv(1)
        connection.settimeout(10)
        connection.sendall(request)
        assert b"204" in connection.recv(4096)


def test_longest_idle_connection_is_evicted_at_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "CONNECTIONS_MAX", 3)
    request = b"GET /v1/resource HTTP/1.1\r\nHost: x\r\n\r\n"
    with running_tls_server(tmp_path) as server, ExitStack() as stack:
        client = server.client(server.bundle())
        first, second, third, fourth = (stack.enter_context(client.connect()) for _ in range(4))
        for connection in (second, third, fourth, second):
            connection.sendall(request)
            assert b"204" in connection.recv(4096)
        with suppress(ConnectionError, ssl.SSLError):
            assert first.recv(1) == b""
        fifth = stack.enter_context(client.connect())
        for connection in (fourth, second, fifth):
            connection.sendall(request)
            assert b"204" in connection.recv(4096)
        with suppress(ConnectionError, ssl.SSLError):
            assert third.recv(1) == b""


def test_shutdown_closes_a_tls_connection_whose_client_ignores_close_notify(tmp_path: Path) -> None:
    with ExitStack() as stack:
        with running_tls_server(tmp_path) as server:
            connection = stack.enter_context(server.client(server.bundle()).connect())
            connection.sendall(b"GET /v1/resource HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"204" in connection.recv(4096)
        raw = stack.enter_context(socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM))
        raw.settimeout(TIMEOUT_S)
        while raw.recv(4096):  # Raises TimeoutError if the server keeps the TCP connection open.
            pass


def test_oversized_header_is_rejected(server: MutualTlsServer) -> None:
    with server.client(server.bundle()).connect() as connection:
        connection.sendall(b"GET /resource HTTP/1.1\r\nHost: x\r\nX-Long: " + b"a" * 20000 + b"\r\n\r\n")
        assert b"400" in connection.recv(4096).splitlines()[0]
    assert server.client_names == []


def test_renewed_certificate_is_used_for_the_next_handshake(server: MutualTlsServer) -> None:
    with server.client(server.bundle()).connect() as old_connection:
        assert isinstance(old_connection, ssl.SSLSocket)
        (server.directory / "server.pem").write_bytes(server.ca.issue_server(["127.0.0.1", "new.example"]))
        server.context.load_cert_chain(server.directory / "server.pem")
        with server.client(server.bundle()).connect() as new_connection:
            assert isinstance(new_connection, ssl.SSLSocket)
            assert old_connection.getpeercert(True) != new_connection.getpeercert(True)


def test_paths_are_served_with_and_without_the_version_prefix(server: MutualTlsServer) -> None:
    bundle = server.bundle()
    client = server.client(bundle)
    client.prefix = ""
    client.request("GET", "/resource")
    with pytest.raises(ServiceError, match="no endpoint GET /v2/resource"):
        client.request("GET", "/v2/resource")
    with client.connect() as connection:
        connection.sendall(b"GET /v1/ping HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"x-api-version: 1" in connection.recv(4096).lower()


def test_interrupted_handshake_is_not_reported_as_a_pin_mismatch() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=lambda: listener.accept()[0].close(), daemon=True).start()
        with pytest.raises(Unavailable, match="handshake was interrupted"):
            SyncHttpClient(f"https://127.0.0.1:{listener.getsockname()[1]}", pin="any").connect()


async def test_socket_evicted_before_its_handshake_starts_is_closed_immediately() -> None:
    (first, first_peer), (second, second_peer) = socket.socketpair(), socket.socketpair()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with first, first_peer, second_peer, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        task = asyncio.ensure_future(Acceptor(listener, lambda: context, asyncio.Protocol, 1).serve([first, second]))
        await run_iterations(4)
        is_closed = first.fileno() == -1
        await cancel_after(task, 0)
        assert is_closed


@pytest.mark.parametrize("step", ["context", "protocol_factory", "configure_socket", "on_connected"])
async def test_exception_ends_only_its_connection(step: str) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("a bug")

    steps: dict[str, Any] = {"context": None, "protocol_factory": asyncio.Protocol, step: fail}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with asyncio.timeout(30), asyncio.TaskGroup() as group:
            task = group.create_task(Acceptor(listener, handshakes_max=8, **steps).serve())
            for _ in range(2):
                reader, writer = await asyncio.open_connection(*listener.getsockname())
                assert await reader.read() == b""
                writer.close()
                await writer.wait_closed()
            task.cancel()


def test_unexpected_reload_error_keeps_the_context_and_is_retried(tmp_path: Path) -> None:
    old, new = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    available = [old]
    context = ReloadingContext(available.pop, [tmp_path / "ca.pem"])
    (tmp_path / "ca.pem").touch()
    context.close_distrusted()
    assert context() is old
    available.append(new)
    assert context() is new
