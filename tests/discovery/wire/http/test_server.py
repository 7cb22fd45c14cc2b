"""Streamed responses: incremental delivery, keepalives, and termination by either side."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response

from discovery.wire.attach import frames
from discovery.wire.errors import Conflict, Internal, Invalid, NotFound
from discovery.wire.http import protocol, server
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.web import HttpSession, StreamedResponse, serving

TIMEOUT_S = 30.0


class QueueEventSource:
    """An event source that is fed from a queue and records when it is closed."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[object] = asyncio.Queue()
        self.closed = asyncio.Event()

    async def parts(self) -> AsyncIterator[object]:
        try:
            while (part := await self.queue.get()) is not None:
                if isinstance(part, Exception):
                    raise part
                yield part
        finally:
            self.closed.set()


async def run_stream(source: QueueEventSource, directory: Path, check: object) -> None:
    async def handler(ctx: RequestContext) -> object:
        return await server.send_events(ctx, source.parts())

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = directory / "socket"
    async with asyncio.timeout(TIMEOUT_S), server.listen_unix(server.application("t", "1", [endpoint]), path):
        async with HttpSession(unix=str(path)).get("/events") as response:
            await check(response)  # type: ignore[operator]
        await source.closed.wait()


async def test_events_stream_incrementally_with_keepalives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "SSE_KEEP_ALIVE_INTERVAL_S", 0.05)
    source = QueueEventSource()

    async def check(response: StreamedResponse) -> None:
        for _ in range(2):
            assert await response.read_until(b"\n\n") == b": keep-alive\n\n"
        source.queue.put_nowait({"a": 1})
        while (line := await response.read_until(b"\n\n")) == b": keep-alive\n\n":
            pass
        assert line == b'data: {"a":1}\n\n'
        source.queue.put_nowait(None)
        assert (await response.read()).replace(b": keep-alive\n\n", b"") == b""

    await run_stream(source, tmp_path, check)


async def test_error_is_sent_as_the_last_event(tmp_path: Path) -> None:
    source = QueueEventSource()
    source.queue.put_nowait([1, 2])
    source.queue.put_nowait(Conflict("no more"))

    async def check(response: StreamedResponse) -> None:
        text = await response.read()
        assert text.startswith(b"data: 1\n\ndata: 2\n\nevent: error\ndata: ")
        assert b"no more" in text

    await run_stream(source, tmp_path, check)


async def test_client_disconnect_closes_the_iterator(tmp_path: Path) -> None:
    source = QueueEventSource()
    source.queue.put_nowait(1)

    async def check(response: StreamedResponse) -> None:
        assert await response.read_until(b"\n\n") == b"data: 1\n\n"
        response.close()

    await run_stream(source, tmp_path, check)


async def test_disconnect_before_the_response_is_not_logged_as_an_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    handler_ended = asyncio.Event()

    async def handler(ctx: RequestContext) -> object:
        ctx.transport.close()  # As after a failed write: closing, but `connection_lost` has not run.
        try:
            return await server.send_events(ctx, QueueEventSource().parts())
        finally:
            handler_ended.set()

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = tmp_path / "socket"
    async with asyncio.timeout(TIMEOUT_S), server.listen_unix(server.application("t", "1", [endpoint]), path):
        _, writer = await asyncio.open_unix_connection(path)
        writer.write(b"GET /events HTTP/1.1\r\nHost: t\r\n\r\n")
        await handler_ended.wait()
        writer.close()
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


async def test_unbounded_stream_does_not_delay_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "SHUTDOWN_TIMEOUT_S", TIMEOUT_S)
    source = QueueEventSource()

    async def handler(ctx: RequestContext) -> object:
        return await server.send_events(ctx, source.parts())

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = tmp_path / "socket"
    async with asyncio.timeout(TIMEOUT_S / 2), AsyncExitStack() as stack:
        async with server.listen_unix(server.application("t", "1", [endpoint]), path):
            response = await stack.enter_async_context(HttpSession(unix=str(path)).get("/events"))
            source.queue.put_nowait({"a": 1})
            assert await response.read_until(b"\n\n") == b'data: {"a":1}\n\n'
        assert source.closed.is_set()
        with pytest.raises(OSError):  # The response must not look complete.
            await response.read()


async def test_handler_is_not_cancelled_after_its_response_is_complete(tmp_path: Path) -> None:
    """The handler's cleanup must finish even though the client has disconnected."""
    client_disconnected, cleanup_finished = asyncio.Event(), asyncio.Event()

    async def handler(ctx: RequestContext) -> object:
        await ctx.start_response("text/plain")
        try:
            return await ctx.end_response()
        finally:
            await client_disconnected.wait()
            await asyncio.sleep(0.1)
            cleanup_finished.set()

    path = tmp_path / "socket"
    application = server.application("t", "1", [Endpoint(method="GET", path="/", handler=handler, summary="")])
    async with asyncio.timeout(TIMEOUT_S), server.listen_unix(application, path):
        async with HttpSession(unix=str(path)).get("/") as response:
            await response.read()
        client_disconnected.set()
        await cleanup_finished.wait()


async def test_accepted_connections_have_tcp_nodelay() -> None:
    async def report_nodelay(request: Request) -> Response:
        sock = request.state.transport.get_extra_info("socket")
        return Response(str(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)))

    async with serving(report_nodelay) as port, HttpClient(f"http://127.0.0.1:{port}") as client:
        assert await client.request("GET", "/", into=int) == 1


async def echo_query(ctx: RequestContext) -> object:
    await server.read_body(ctx.raw, max_bytes=4)
    return [ctx.path["name"], ctx.query_int("n", 3, low=1, high=5), ctx.query_flag("flag")]


def test_parameters_and_bodies_are_accepted_up_to_their_limits(tmp_path: Path) -> None:
    async def scenario() -> None:
        app = server.application(
            "t",
            "1",
            [Endpoint("PUT", "/{name}", echo_query, ""), Endpoint("PUT", "/a/bug", echo_query, "")],
            api_version=1,
        )
        accepted = {
            "/v1/a%2Fb?n=1&flag": ["a/b", 1, True],
            "/v1x?n=5&flag=YES": ["v1x", 5, True],
            "/a?n=&flag=0": ["a", 3, False],
            "/a": ["a", 3, False],
        }
        refused = {"/a?n=0": Invalid, "/a?n=6": Invalid, "/a?n=x": Invalid, "/a/": NotFound, "/a/bug": Internal}
        async with server.listen_unix(app, tmp_path / "s"), HttpClient(f"unix://{tmp_path}/s") as client:
            assert (tmp_path / "s").stat().st_mode & 0o077 == 0
            assert {path: json.loads(await client.request("PUT", path, data=b"1234")) for path in accepted} == accepted
            for path, error_class in refused.items():
                with pytest.raises(error_class):
                    await client.request("PUT", path)
            for method, data in (("GET", b""), ("PUT", b"12345")):
                with pytest.raises(Invalid):
                    await client.request(method, "/a", data=data)
        assert not (tmp_path / "s").exists()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_password_is_taken_only_from_well_formed_basic_credentials() -> None:
    assert server.password_of("bAsic  dTphOmI=") == "a:b"
    for header in ("Bearer dTphOmI=", "Basic dTph!OmI=", "Basic dQ==", "Basic Ov8=", ""):
        assert server.password_of(header) is None, header


def test_missing_or_malformed_websocket_message_gets_an_error_frame(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def attach(ctx: RequestContext) -> Response:
            async with server.open_websocket(ctx) as websocket:
                await server.receive_first_message(websocket, int)
                await anext(server.iter_messages(websocket))
            return server.RESPONSE_SENT

        app = server.application("t", "1", [Endpoint("GET", "/", attach, "", kind="websocket")])
        conversations: list[list[str | bytes]] = [[], [b"1"], ["{"], ["1", "text"]]
        async with server.listen_unix(app, tmp_path / "s"), HttpClient(f"unix://{tmp_path}/s") as client:
            with pytest.raises(Invalid):
                await client.request("GET", "/")
            for messages in conversations:
                async with client.websocket("/") as peer:
                    for message in messages:
                        await (peer.send_text(message) if isinstance(message, str) else peer.send_bytes(message))
                    assert [type(frame) async for frame in server.iter_frames(peer)] == [frames.ErrorFrame]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_openapi_document_describes_each_kind_of_endpoint() -> None:
    endpoints = [
        Endpoint("PUT", "/{name}", echo_query, "", request=bytes, query={"n": ""}),
        Endpoint("POST", "/{name}", echo_query, "", int, request=str, kind="sse", is_public=True),
        Endpoint("GET", "/{name}", echo_query, "", int, kind="websocket"),
    ]
    document = server.openapi("t", "1", endpoints, api_version=2)
    put, post, get = (document["paths"]["/{name}"][method] for method in ("put", "post", "get"))
    assert [min(operation["responses"]) for operation in (put, post, get)] == ["204", "200", "101"]
    assert [(p["name"], p["in"]) for p in put["parameters"]] == [("name", "path"), ("n", "query")]
    assert put["requestBody"]["content"] == {"application/octet-stream": {}}
    assert post["requestBody"]["content"] == {"application/json": {"schema": {"type": "string"}}}
    assert post["responses"]["200"]["content"] == {"text/event-stream": {"schema": {"type": "integer"}}}
    assert (put["security"], "security" in post, document["servers"]) == (
        [{"certificate": []}],
        False,
        [{"url": "/v2"}],
    )
