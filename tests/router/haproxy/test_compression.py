"""The compression of responses, by a real HAProxy."""

from __future__ import annotations

import gzip
import http.client
import socket
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager

import pytest

from discovery.types import Instance
from router.haproxy.process import Haproxy
from router.table import build_table
from tests.router.helpers import route
from tests.support import machine

TEXT = b"A line of text.\n" * 2000
HTML = "200 OK\r\nContent-Type: text/html; charset=utf-8"


@pytest.fixture
async def app(haproxy: Haproxy) -> AsyncIterator[socket.socket]:
    """The listener behind `a.test`, which has gained compression without a reload, and `plain.test`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        instances = {"web": [Instance(id="s", service="web", host="127.0.0.1", port=listener.getsockname()[1])]}
        pids = set()
        for is_compressed in (False, True):
            routes = route("web", "a.test", is_compressed=is_compressed), route("web", "plain.test")
            await haproxy.apply(build_table(routes, instances))
            pids.add(haproxy.pid)
        assert len(pids) == 1
        yield listener


@contextmanager
def exchange(
    haproxy: Haproxy, app: socket.socket, head: str, body: bytes, host: str = "a.test", encoding: str = "br, gzip"
) -> Iterator[tuple[http.client.HTTPResponse, socket.socket]]:
    """Yield the response that a client gets for what the app has sent, and the app's connection."""
    with closing(http.client.HTTPConnection("127.0.0.1", haproxy.settings.http_port, timeout=20)) as client:
        client.request("GET", "/", headers={"Host": host, "Accept-Encoding": encoding})
        with app.accept()[0] as connection:
            assert f"accept-encoding: {encoding}".encode() in connection.recv(10_000)
            connection.sendall(f"HTTP/1.1 {head}\r\nConnection: close\r\n\r\n".encode() + body)
            with client.getresponse() as response:
                yield response, connection


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


async def test_text_is_compressed_and_loses_its_byte_exact_headers(haproxy: Haproxy, app: socket.socket) -> None:
    head = f'{HTML}\r\nContent-Length: {len(TEXT)}\r\nETag: "1"\r\nAccept-Ranges: bytes'
    with exchange(haproxy, app, head, TEXT) as (response, _):
        body = response.read()
        headers = [response.headers[name] for name in ("Content-Encoding", "Vary", "ETag", "Accept-Ranges")]
    assert headers == ["gzip", "Accept-Encoding", 'W/"1"', None]
    assert (gzip.decompress(body), len(body) < len(TEXT) // 10) == (TEXT, True)


async def test_other_responses_pass_unchanged(haproxy: Haproxy, app: socket.socket) -> None:
    for head, request in (
        (HTML, {"host": "plain.test"}),
        (HTML, {"encoding": "identity"}),
        (f"{HTML}\r\nContent-Encoding: br", {}),
        (f"{HTML}\r\nCache-Control: private, no-transform", {}),
        (f"206 Partial Content\r\nContent-Type: text/html\r\nContent-Range: bytes 0-{len(TEXT) - 1}/99999", {}),
        *((f"200 OK\r\nContent-Type: {type}", {}) for type in ("text/event-stream", "application/grpc", "image/png")),
    ):
        full_head = f'{head}\r\nContent-Length: {len(TEXT)}\r\nETag: "1"\r\nAccept-Ranges: bytes'
        with exchange(haproxy, app, full_head, TEXT, **request) as (response, _):
            assert (response.read(), response.headers["ETag"], response.headers["Accept-Ranges"]) == (
                TEXT,
                '"1"',
                "bytes",
            )


@pytest.mark.needs(machine.HAPROXY_FLUSHES_GZIP)
async def test_each_part_of_a_streamed_page_arrives_before_the_next(haproxy: Haproxy, app: socket.socket) -> None:
    with exchange(haproxy, app, f"{HTML}\r\nTransfer-Encoding: chunked", b"") as (response, connection):
        decompressor = zlib.decompressobj(wbits=31)
        for part in (b"<p>one", b"<p>two, two", b"3", TEXT):
            connection.sendall(chunk(part))
            received = b""
            while received != part:
                received += decompressor.decompress(response.read1())


async def test_websocket_passes_unchanged(haproxy: Haproxy, app: socket.socket) -> None:
    upgrade = b"Connection: upgrade\r\nUpgrade: websocket\r\n"
    with socket.create_connection(("127.0.0.1", haproxy.settings.http_port), 20) as client:
        key = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
        client.sendall(b"GET / HTTP/1.1\r\nHost: a.test\r\nAccept-Encoding: gzip\r\n%b%b\r\n" % (upgrade, key))
        with app.accept()[0] as connection:
            connection.recv(10_000)
            accept = b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nContent-Type: text/plain\r\n"
            connection.sendall(b"HTTP/1.1 101 Switching Protocols\r\n%b%b\r\n" % (upgrade, accept))
            assert client.recv(10_000).startswith(b"HTTP/1.1 101")
            connection.sendall(b"\x81\x02hi")
            assert client.recv(10_000) == b"\x81\x02hi"
