"""A flood of connections to a TCP listener only evicts its own connections."""

from __future__ import annotations

import asyncio
import itertools
import os
import resource
import select
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path

import pytest
from starlette.responses import FileResponse, Response

from discovery.wire import acceptor
from discovery.wire.attach.wsclient import WebSocketProtocol
from discovery.wire.connlimit import ConnectionLimit
from discovery.wire.http import server
from discovery.wire.tls import certificates

TIMEOUT_S = 60.0
PING_REQUEST = b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n"


@contextmanager
def idle_connections(port: int, count: int, source: str = "127.0.0.2") -> Iterator[list[socket.socket]]:
    """Open `count` connections from a loopback address, and send nothing."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10, source_address=(source, 0)))
            for _ in range(count)
        ]


async def ping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(PING_REQUEST)
    assert b"200 OK" in await reader.readline()
    while await reader.readexactly(1) != b"k":  # the end of "ok\n"
        pass
    await reader.readexactly(1)


@asynccontextmanager
async def running_server() -> AsyncIterator[int]:
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(server.application("t", "1", []), "127.0.0.1", 0) as port:
        yield port


async def test_flood_of_idle_connections_only_evicts_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 100)
    async with running_server() as port:
        legitimate_client = await asyncio.open_connection("127.0.0.1", port)
        await ping(*legitimate_client)
        with ExitStack() as stack:
            flood_sockets = await asyncio.to_thread(stack.enter_context, idle_connections(port, 400))
            for _ in range(20):
                await ping(*legitimate_client)
                new_client = await asyncio.open_connection("127.0.0.1", port)
                await ping(*new_client)
                new_client[1].close()
            flood_sockets[0].settimeout(5)
            with suppress(ConnectionError):
                assert flood_sockets[0].recv(1) == b""  # This connection was idle the longest.
        legitimate_client[1].close()


async def test_addresses_of_one_ipv6_network_count_as_one_source() -> None:
    class ProxiedTransport:
        def __init__(self, address: str, sock: socket.socket) -> None:
            self.get_extra_info = {"peername": (address,), "socket": sock}.get

    addresses = ["2001:db8:1::1", "::ffff:192.0.2.1", "::ffff:192.0.2.2", "2001:db8:2::1", "2001:db8:2::2"]
    with ExitStack() as stack:
        pairs = [tuple(map(stack.enter_context, socket.socketpair())) for _ in addresses]
        transports = [ProxiedTransport(address, pair[0]) for address, pair in zip(addresses, pairs, strict=True)]
        limit = ConnectionLimit(len(addresses) - 1, TIMEOUT_S)
        limit.count_connections = itertools.count(1).__next__
        for transport in transports:
            limit.on_opened(transport)
        assert select.select([client for _, client in pairs], [], [], 0)[0] == [pairs[3][1]]


async def test_connection_is_reusable_after_a_file_response(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").write_text("k")

    async def send(_: server.RequestContext) -> Response:
        return FileResponse(tmp_path / "file")

    endpoint = server.Endpoint(method="GET", path="/file", handler=send, summary="", response=bytes, kind="bytes")
    app = server.application("t", "1", [endpoint])
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(app, "127.0.0.1", 0) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(2):
            writer.write(b"GET /file HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await reader.readuntil(b"\r\n\r\nk")).startswith(b"HTTP/1.1 200 OK")
        writer.close()
    assert "exception" not in caplog.text


@pytest.mark.timing
async def test_busy_connection_is_not_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection is busy while its handler runs, and also while the response is still being flushed."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 4)
    monkeypatch.setattr(server, "FIRST_REQUEST_TIMEOUT_S", 0.05)
    response_released = asyncio.Event()

    async def send_slow_response(_: server.RequestContext) -> Response:
        await response_released.wait()
        return Response(b"x" * 20_000_000)

    endpoint = server.Endpoint(
        method="GET", path="/slow", handler=send_slow_response, summary="", response=bytes, kind="bytes"
    )
    app = server.application("t", "1", [endpoint])
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(app, "127.0.0.1", 0) as port, AsyncExitStack() as stack:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /slow HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        for _ in range(2):
            with idle_connections(port, 20, "127.0.0.1"):
                new_client = await asyncio.open_connection("127.0.0.1", port)
                stack.callback(new_client[1].close)
                await ping(*new_client)
            response_released.set()
            await reader.readexactly(1)
        assert (await reader.read()).endswith(b"x" * 1000)
        writer.close()


async def test_clients_that_never_read_do_not_lock_out_others(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Such connections stay busy forever, so they must be evicted once they fill the limit."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 40)
    with (tmp_path / "large").open("wb") as file:
        file.truncate(50_000_000)

    async def send(_: server.RequestContext) -> Response:
        return FileResponse(tmp_path / "large")

    endpoint = server.Endpoint(method="GET", path="/large", handler=send, summary="", response=bytes, kind="bytes")
    app = server.application("t", "1", [endpoint])
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(app, "127.0.0.1", 0) as port:
        with idle_connections(port, 60) as stalled_sockets:
            for sock in stalled_sockets:
                with suppress(ConnectionError):
                    sock.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
            for sock in stalled_sockets[-40:]:
                await asyncio.to_thread(sock.recv, 1)  # The response has started.
            for _ in range(5):
                new_client = await asyncio.open_connection("127.0.0.1", port)
                await ping(*new_client)
                new_client[1].close()
    assert "Traceback" not in caplog.text
    assert not [record for record in caplog.records if record.exc_info]


async def test_server_survives_running_out_of_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    """A low RLIMIT_NOFILE lowers the connection limit, and accepting resumes when a descriptor is free."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest_fd = max(map(int, os.listdir("/proc/self/fd")))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (60, hard_limit))
    async with running_server() as port:
        process = await asyncio.create_subprocess_exec(
            "python3",
            "-c",
            _FLOOD_SCRIPT,
            str(port),
            "300",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert process.stdout is not None
        client_socket = socket.socket()  # now, because the server may use up this process's descriptors
        client_socket.setblocking(False)
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest_fd + 40, hard_limit))
        try:
            await process.stdout.readline()
            await asyncio.get_running_loop().sock_connect(client_socket, ("127.0.0.1", port))
            new_client = await asyncio.open_connection(sock=client_socket)
            await ping(*new_client)
            new_client[1].close()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))
            process.kill()
            await process.communicate()


_FLOOD_SCRIPT = """
import socket, sys
sockets = [socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=10) for _ in range(int(sys.argv[2]))]
print("connected", flush=True)
sys.stdin.read()
"""


async def test_first_request_timeout_ignores_a_closed_tls_connection(tmp_path: Path) -> None:
    """A port check connects and disconnects. uvicorn then closes the transport a second time, which breaks `abort`."""
    pem = tmp_path / "server.pem"
    pem.write_bytes(certificates.create_self_signed("localhost", ["localhost"]).pem)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(pem)
    accepted_writer: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))

    async with await asyncio.start_server(
        lambda _, writer: accepted_writer.set_result(writer), "127.0.0.1", 0, ssl=server_context
    ) as listener:
        port = listener.sockets[0].getsockname()[1]
        _, client = await asyncio.open_connection("localhost", port, ssl=ssl.create_default_context(cafile=pem))
        writer = await accepted_writer
        ConnectionLimit(10, 0.0).on_opened(writer.transport)
        writer.transport.close()
        writer.transport.close()
        await asyncio.sleep(0.01)  # Timers run in order, so the limit's timer has run when this returns.
        client.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()
    assert errors == []


async def test_websocket_upgrade_that_arrives_with_the_tls_handshake_counts_as_a_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy server reads the client's last handshake message and its request together."""
    monkeypatch.setattr(server, "FIRST_REQUEST_TIMEOUT_S", 0.05)

    async def respond_late(request: server.RequestContext) -> Response:
        async with server.open_websocket(request) as websocket:
            await asyncio.sleep(4 * server.FIRST_REQUEST_TIMEOUT_S)
            await websocket.send_bytes(b"late")
        return server.RESPONSE_SENT

    (tmp_path / "pem").write_bytes(certificates.create_self_signed("test", ["test"]).pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = ssl.create_default_context(cafile=tmp_path / "pem").wrap_bio(incoming, outgoing, server_hostname="test")
    client = WebSocketProtocol("test", "/late", {"Host": "test"})
    app = server.application("t", "1", [server.Endpoint("GET", "/late", respond_late, "", kind="websocket")])
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(app, "127.0.0.1", 0, lambda: context) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            while True:
                with suppress(ssl.SSLWantReadError):
                    if client.outgoing:
                        del client.outgoing[: tls.write(client.outgoing)]  # This performs the handshake first.
                    while not client.messages:
                        client.receive_data(tls.read())
                    break
                writer.write(outgoing.read())
                assert incoming.write(await reader.read(65536)), "the server closed the connection"
    assert list(client.messages) == [b"late"]


@pytest.mark.timing
async def test_request_of_a_client_that_left_during_the_tls_handshake_is_dropped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An overloaded server reads the rest of the handshake, the request and close_notify as the handshake times out."""
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 1.0)
    (tmp_path / "pem").write_bytes(certificates.create_self_signed("test", ["test"]).pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = ssl.create_default_context(cafile=tmp_path / "pem").wrap_bio(incoming, outgoing, server_hostname="test")
    app = server.application("t", "1", [])
    async with asyncio.timeout(TIMEOUT_S), server.listen_tcp(app, "127.0.0.1", 0, lambda: context) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            while True:
                with suppress(ssl.SSLWantReadError):
                    tls.write(PING_REQUEST)  # This performs the handshake first.
                    break
                writer.write(outgoing.read())
                assert incoming.write(await reader.read(65536))
            with suppress(ssl.SSLWantReadError):
                tls.unwrap()
            writer.write(outgoing.read())
            time.sleep(acceptor.HANDSHAKE_TIMEOUT_S)  # noqa: ASYNC251 — stalls the server
            await reader.read()
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []
