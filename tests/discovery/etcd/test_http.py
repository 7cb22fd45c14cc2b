"""HTTP behaviour of the etcd gateway: keep-alive, pipelining, size limits, slow clients and shutdown."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from discovery.daemon import Daemon
from discovery.wire.http import protocol, server
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.support.waiting import async_wait_until

PUT_BODY = b'{"key":"YQ==","value":"MQ=="}'
RANGE_BODY = b'{"key":"YQ=="}'


def post(path: str, body: bytes, *headers: str, length: str | None = None) -> bytes:
    """Encode a POST request. `length` replaces the Content-Length line."""
    lines = [f"POST {path} HTTP/1.1", "Host: x", f"Content-Length: {len(body)}" if length is None else length, *headers]
    return "\r\n".join(line for line in lines if line).encode() + b"\r\n\r\n" + body


class SocketClient:
    """Sends raw bytes and reads responses that have a Content-Length."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def send(self, request_bytes: bytes) -> None:
        self.writer.write(request_bytes)
        await self.writer.drain()

    async def read_response(self) -> tuple[int, dict[str, str], Any]:
        async with asyncio.timeout(TIMEOUT_S):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in head[1:] if line)}
            body = await self.reader.readexactly(int(headers["content-length"]))
        return int(head[0].split()[1]), headers, json.loads(body) if body[:1] in b"{[" else body

    async def read_to_eof(self) -> bytes:
        async with asyncio.timeout(TIMEOUT_S):
            return await self.reader.read()


class StoreServer:
    """A daemon that listens on TCP, and the clients to close after the test."""

    def __init__(self, daemon: Daemon, port: int) -> None:
        self.daemon = daemon
        self.port = port
        self.clients: list[SocketClient] = []

    async def connect(self) -> SocketClient:
        self.clients.append(SocketClient(*await asyncio.open_connection("127.0.0.1", self.port)))
        return self.clients[-1]


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[StoreServer]:
    async with (
        running_daemon(tmp_path / "state") as daemon,
        server.listen_tcp(daemon.application(), "127.0.0.1", 0) as port,
    ):
        store = StoreServer(daemon, port)
        yield store
        for client in store.clients:
            client.writer.transport.abort()


async def test_connection_stays_open_after_success_and_error(store: StoreServer) -> None:
    client = await store.connect()
    for path, body, expected in (
        ("/v3/kv/put", PUT_BODY, 200),
        ("/v3/kv/put", b"{", 400),
        ("/v3/kv/range", RANGE_BODY, 200),
    ):
        await client.send(post(path, body, "Connection: keep-alive", "Content-Type: application/json"))
        status, headers, _ = await client.read_response()
        assert (status, headers["content-type"]) == (expected, "application/json")


async def test_pipelined_requests_are_answered_in_order(store: StoreServer) -> None:
    client = await store.connect()
    await client.send(post("/v3/kv/put", b'{"key":"YQ==","prev_kv":true}') * 50)
    versions = [(await client.read_response())[2].get("prev_kv", {}).get("version", "0") for _ in range(50)]
    assert versions == [str(version) for version in range(50)]


async def test_request_may_arrive_byte_by_byte(store: StoreServer) -> None:
    client = await store.connect()
    client.writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in post("/v3/kv/put", PUT_BODY) + post("/v3/kv/range", RANGE_BODY):
        await client.send(bytes((byte,)))
        await asyncio.sleep(0)
    assert (await client.read_response())[0] == 200
    assert (await client.read_response())[2]["kvs"][0]["value"] == "MQ=="


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n", 200),
        (b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n", 200),
        (post("/v3/kv/range", RANGE_BODY, "Expect: 100-continue"), 100),
        (post("/v3/kv/range", RANGE_BODY, "Connection: close"), 200),
        (post("/v3/kv/range", b"e\r\n" + RANGE_BODY + b"\r\n0\r\n\r\n", length="Transfer-Encoding: chunked"), 200),
        (post("/v3/kv/range", b"", length=""), 400),
        (post("/v3/kv/range?x=1", RANGE_BODY), 200),
        (post("/v3/kv/range", RANGE_BODY).replace(b"HTTP/1.1", b"HTTP/1.0"), 200),
        (post("/v3/nothing", RANGE_BODY), 404),
        (post("/services", RANGE_BODY), 400),
        (post("/v3/kv/range", RANGE_BODY, "X: " + "y" * 8200), 200),
    ],
    ids=lambda value: repr(value)[:80],
)
async def test_uncommon_request_on_a_reused_connection_is_answered(
    store: StoreServer, request_bytes: bytes, status: int
) -> None:
    client = await store.connect()
    await client.send(post("/v3/kv/put", PUT_BODY))
    assert (await client.read_response())[0] == 200
    await client.send(request_bytes)
    async with asyncio.timeout(TIMEOUT_S):
        assert (await client.reader.readline()).startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.parametrize(
    "request_bytes",
    [
        post("/v3/kv/put", PUT_BODY, "Content-Length: 3"),
        post("/v3/kv/put", PUT_BODY, f"content-length: {len(PUT_BODY)}, {len(PUT_BODY)}"),
        post("/v3/kv/put", PUT_BODY, "Transfer-Encoding: chunked"),
        post("/v3/kv/put", PUT_BODY, "Transfer-Encoding : chunked"),
        post("/v3/kv/put", PUT_BODY, "X: y\n folded: z"),
        post("/v3/kv/put", PUT_BODY, "no colon"),
        post("/v3/kv/put", PUT_BODY, "X: y\0"),
        post("/v3/kv/put", PUT_BODY, length="Content-Length: +5"),
        post("/v3/kv/put", PUT_BODY, length="Content-Length: 0x5"),
        post("/v3/kv/put", PUT_BODY, length="Content-Length:"),
        post("/v3/kv/put", PUT_BODY).replace(b"\r\n", b"\n"),
        post("/v3/kv/put", PUT_BODY).replace(b"Host", b" Host"),
        b"POST" * 5000,
        bytes(range(256)) * 100,
    ],
    ids=lambda request_bytes: repr(request_bytes)[:100],
)
async def test_malformed_request_is_rejected_and_changes_nothing(store: StoreServer, request_bytes: bytes) -> None:
    client = await store.connect()
    await client.send(request_bytes)
    assert (await client.read_to_eof()).startswith(b"HTTP/1.1 400 ")
    assert store.daemon.member.state.revision == 1


async def test_large_value_is_stored_and_oversized_body_is_rejected(store: StoreServer) -> None:
    client = await store.connect()
    await client.send(post("/v3/kv/put", b'{"key":"YQ==","value":"%b"}' % (b"A" * 1280 * 1024)))
    status, _, body = await client.read_response()
    assert status == 200, body
    await client.send(post("/v3/kv/put", b" " * (server.BODY_MAX_BYTES + 1)))
    status, _, body = await client.read_response()
    assert (status, body["code"]) == (400, 3)


async def test_client_that_pipelines_without_limit_is_disconnected(store: StoreServer) -> None:
    client = await store.connect()
    await client.send(post("/v3/kv/put", b'{"key":"YQ==","value":"%b"}' % (b"QUFB" * 100_000)))
    assert (await client.read_response())[0] == 200
    flooder = await store.connect()
    with suppress(ConnectionError):
        await flooder.send(post("/v3/kv/range", RANGE_BODY) * 10_000)
        assert (await flooder.read_to_eof()).count(b"HTTP/1.1 200") <= protocol.PIPELINED_REQUESTS_MAX
    await client.send(post("/v3/kv/range", RANGE_BODY))
    assert (await client.read_response())[0] == 200


@pytest.mark.timing
async def test_stalled_body_times_out_and_idle_connection_stays_open(
    store: StoreServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "BODY_TIMEOUT_S", 0.5)
    stalled, idle = await store.connect(), await store.connect()
    await idle.send(post("/v3/kv/put", PUT_BODY))
    assert (await idle.read_response())[0] == 200
    await stalled.send(post("/v3/kv/put", PUT_BODY)[:-3])
    assert (await stalled.read_response())[0] == 504
    await idle.send(post("/v3/kv/range", RANGE_BODY))
    assert (await idle.read_response())[0] == 200


async def test_client_disconnect_does_not_affect_other_clients(store: StoreServer) -> None:
    client = await store.connect()
    await client.send(post("/v3/kv/put", PUT_BODY) * 3)
    client.writer.transport.abort()
    other = await store.connect()
    await other.send(post("/v3/kv/range", RANGE_BODY))
    assert (await other.read_response())[0] == 200


async def test_shutdown_finishes_requests_in_flight(tmp_path: Path) -> None:
    async with running_daemon(tmp_path / "state") as daemon:
        async with server.listen_tcp(daemon.application(), "127.0.0.1", 0) as port:
            idle = SocketClient(*await asyncio.open_connection("127.0.0.1", port))
            busy = SocketClient(*await asyncio.open_connection("127.0.0.1", port))
            await busy.send(post("/v3/kv/put", PUT_BODY))
            await async_wait_until("the put is applied", lambda: daemon.member.state.revision > 1)
        assert (await busy.read_response())[0] == 200
        assert await idle.read_to_eof() == b""
        for client in (idle, busy):
            client.writer.close()
