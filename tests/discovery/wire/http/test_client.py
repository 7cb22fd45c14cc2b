"""The asynchronous HTTP client, tested against scripted servers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from pathlib import Path

import pytest
from starlette.responses import Response

from discovery.wire.errors import DeadlineExceeded, Internal, NotFound, Unavailable
from discovery.wire.http.client import IDLE_TIMEOUT_S, HttpClient
from discovery.wire.http.server import RESPONSE_SENT, Endpoint, RequestContext, application, listen_unix, open_websocket
from tests.support.virtual_time import VirtualTimeLoop


async def test_client_closes_the_connection_on_eof(tmp_path: Path) -> None:
    """Otherwise the kernel waits for the client's FIN and keeps the network of the server's exited job alive."""
    received = asyncio.get_running_loop().create_future()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        writer.write_eof()
        received.set_result(await reader.read())
        writer.close()

    async with await asyncio.start_unix_server(respond, tmp_path / "socket") as server:
        async with HttpClient(f"unix://{tmp_path}/socket") as client:
            assert await client.request("GET", "/", into=dict) == {}
            async with asyncio.timeout(5):
                assert await received == b""
        server.close()


async def test_connect_timeout_is_reported_as_unavailable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # The kernel accepts, but no handshake follows.
        async with HttpClient(f"https://127.0.0.1:{listener.getsockname()[1]}", timeout_s=0.05) as client:
            with pytest.raises(Unavailable, match="cannot be reached: timed out"):
                await client.request("GET", "/", timeout_s=30)


OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"


@asynccontextmanager
async def scripted(directory: Path, *scripts: list[bytes]) -> AsyncIterator[tuple[HttpClient, list[bytes]]]:
    """Send each connection the responses of the next script, then close it. Yield a client and the request heads."""
    heads, remaining = list[bytes](), iter(scripts)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            for response in next(remaining):
                heads.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(response)

    async with await asyncio.start_unix_server(respond, directory / "s"):
        async with HttpClient(f"unix://{directory}/s", prefix="/v1") as client:
            yield client, heads
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("method", "is_streamed", "script", "idle_s", "succeeds"),
    [
        ("PUT", False, [OK, b""], 1, True),
        ("PUT", True, [OK, b""], 1, False),
        ("POST", False, [OK, b""], 1, False),
        ("POST", False, [OK, b""], IDLE_TIMEOUT_S + 1, True),
        ("POST", False, [OK], 1, True),
        ("POST", False, [OK.replace(b"OK", b"OK\r\nConnection: close"), b""], 1, True),
    ],
)
def test_stale_connection_is_avoided_and_only_a_repeatable_request_is_retried(
    tmp_path: Path, method: str, is_streamed: bool, script: list[bytes], idle_s: float, succeeds: bool
) -> None:
    async def scenario() -> None:
        async def parts() -> AsyncIterator[bytes]:
            yield b"x"

        async with scripted(tmp_path, script, [OK]) as (client, _):
            await client.request("GET", "/")
            await asyncio.sleep(idle_s)
            with nullcontext() if succeeds else pytest.raises(DeadlineExceeded):
                await client.request(method, "/", data=parts() if is_streamed else b"")

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


@pytest.mark.parametrize(
    ("response", "error_class"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n{}", None),
        (b"HTTP/1.1 100 Continue\r\n\r\n", DeadlineExceeded),
        (b"", DeadlineExceeded),
        (OK[:-1], DeadlineExceeded),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n", DeadlineExceeded),
        (OK.replace(b"{}", b"[]"), Internal),
        (OK.replace(b"200", b"404"), NotFound),
    ],
)
def test_only_a_complete_response_of_the_right_type_is_returned(
    tmp_path: Path, response: bytes, error_class: type[Exception] | None
) -> None:
    async def scenario() -> None:
        async with scripted(tmp_path, [response], [OK]) as (client, _):
            with pytest.raises(error_class) if error_class else nullcontext():
                assert await client.request("GET", "/", into=dict) == {}

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_extra_headers_stay_with_their_client_and_an_ignored_range_is_an_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with scripted(tmp_path, [OK, OK]) as (client, heads):
            with pytest.raises(ValueError, match="control character"):
                client.with_headers({"A": "safe", "B": "x\r\nC: y"})
            await client.with_headers({"User": "alice"}).request("GET", "/a b?x=1", query={"y": "&"})
            with pytest.raises(Unavailable, match="cannot resume"):
                async with client.stream("GET", "/", headers={"Range": "bytes=1-"}):
                    pass
        assert heads[0].startswith(b"GET /v1/a%20b?x=1&y=%26 ")
        assert [b"User: alice" in head for head in heads] == [True, False]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


async def test_websocket_reports_only_its_own_errors_as_a_lost_connection(tmp_path: Path) -> None:
    async def attach(ctx: RequestContext) -> Response:
        async with open_websocket(ctx):
            return RESPONSE_SENT

    app = application("t", "1", [Endpoint("GET", "/", attach, "", kind="websocket")])
    async with listen_unix(app, tmp_path / "s"), HttpClient(f"unix://{tmp_path}/s") as client:
        for error_class in (FileNotFoundError, BrokenPipeError, TimeoutError):
            with pytest.raises(error_class):
                async with client.websocket("/"):
                    raise error_class

        async def send_after_close() -> None:
            async with client.websocket("/") as websocket:
                await websocket.receive()
                await websocket.send_text("late")

        with pytest.raises(Unavailable, match="connection lost"):
            await send_after_close()


def test_stream_reports_only_its_own_errors_as_an_interruption(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with scripted(tmp_path, [OK[:-1]], [OK]) as (client, _):
            with pytest.raises(Unavailable, match="stream interrupted"):
                await anext(client.events("/", int))
            with pytest.raises(OSError, match="No space left"):
                async with client.stream("GET", "/") as chunks:
                    Path("/dev/full").write_bytes(await anext(chunks))

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


async def test_request_that_outlives_its_client_leaves_no_connection(tmp_path: Path) -> None:
    async with scripted(tmp_path, [OK, OK], [OK.replace(b"{}", b"[]")]) as (client, _):
        sibling = client.with_headers({})
        await client.close()
        assert [await sibling.request("GET", "/") for _ in range(2)] == [b"{}", b"[]"]
