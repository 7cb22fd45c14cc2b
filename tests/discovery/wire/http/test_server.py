"""A stream of ours: parts as they come, a word in silence, and an end on either side that the other hears of."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response

from discovery.wire.errors import Conflict
from discovery.wire.http import protocol
from discovery.wire.http import server as serve
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext
from tests.support.web import Reply, Session, serving

DEADLINE_S = 30.0


class Source:
    """An iterator that does as it is told, and says when it was closed."""

    def __init__(self) -> None:
        self.next: asyncio.Queue[object] = asyncio.Queue()
        self.closed = asyncio.Event()

    async def parts(self) -> AsyncIterator[object]:
        try:
            while (part := await self.next.get()) is not None:
                if isinstance(part, Exception):
                    raise part
                yield part
        finally:
            self.closed.set()


async def streamed(source: Source, folder: Path, use: object) -> None:
    async def handler(call: RequestContext) -> object:
        return await serve.send_events(call, source.parts())

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = folder / "socket"
    async with asyncio.timeout(DEADLINE_S), serve.listen_unix(serve.application("t", "1", [endpoint]), path):
        async with Session(unix=str(path)).get("/events") as answer:
            await use(answer)  # type: ignore[operator]
        await source.closed.wait()


async def test_parts_come_one_by_one_and_silence_is_broken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "SSE_KEEP_ALIVE_S", 0.05)
    source = Source()

    async def use(answer: Reply) -> None:
        for _ in range(2):
            assert await answer.until(b"\n\n") == b": keep-alive\n\n"
        source.next.put_nowait({"a": 1})
        while (line := await answer.until(b"\n\n")) == b": keep-alive\n\n":
            pass
        assert line == b'data: {"a":1}\n\n'
        source.next.put_nowait(None)
        assert (await answer.read()).replace(b": keep-alive\n\n", b"") == b""

    await streamed(source, tmp_path, use)


async def test_a_refusal_is_the_last_part(tmp_path: Path) -> None:
    source = Source()
    source.next.put_nowait([1, 2])
    source.next.put_nowait(Conflict("no more"))

    async def use(answer: Reply) -> None:
        text = await answer.read()
        assert text.startswith(b"data: 1\n\ndata: 2\n\nevent: error\ndata: ")
        assert b"no more" in text

    await streamed(source, tmp_path, use)


async def test_a_client_that_goes_away_ends_the_iterator(tmp_path: Path) -> None:
    source = Source()
    source.next.put_nowait(1)

    async def use(answer: Reply) -> None:
        assert await answer.until(b"\n\n") == b"data: 1\n\n"
        answer.close()

    await streamed(source, tmp_path, use)


async def test_a_client_that_goes_before_it_is_answered_is_no_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    has_ended = asyncio.Event()

    async def handler(call: RequestContext) -> object:
        call.transport.close()  # as when a write fails: closing, and nobody has been told so far
        try:
            return await serve.send_events(call, Source().parts())
        finally:
            has_ended.set()

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = tmp_path / "socket"
    async with asyncio.timeout(DEADLINE_S), serve.listen_unix(serve.application("t", "1", [endpoint]), path):
        _, writer = await asyncio.open_unix_connection(path)
        writer.write(b"GET /events HTTP/1.1\r\nHost: t\r\n\r\n")
        await has_ended.wait()
        writer.close()
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


async def test_an_endless_stream_keeps_nobody_from_stopping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "SHUTDOWN_TIMEOUT_S", DEADLINE_S)
    source = Source()

    async def handler(call: RequestContext) -> object:
        return await serve.send_events(call, source.parts())

    endpoint = Endpoint(method="GET", path="/events", handler=handler, summary="", kind="sse")
    path = tmp_path / "socket"
    async with asyncio.timeout(DEADLINE_S / 2), AsyncExitStack() as opened:
        async with serve.listen_unix(serve.application("t", "1", [endpoint]), path):
            answer = await opened.enter_async_context(Session(unix=str(path)).get("/events"))
            source.next.put_nowait({"a": 1})
            assert await answer.until(b"\n\n") == b'data: {"a":1}\n\n'
        assert source.closed.is_set()
        with pytest.raises(OSError):  # not an end that looks like one
            await answer.read()


async def test_a_client_that_has_its_answer_may_leave(tmp_path: Path) -> None:
    """What the handler still has to tidy up is done all the same."""
    has_left, is_done = asyncio.Event(), asyncio.Event()

    async def handler(call: RequestContext) -> object:
        await call.start_response("text/plain")
        try:
            return await call.end_response()
        finally:
            await has_left.wait()
            await asyncio.sleep(0.1)
            is_done.set()

    path = tmp_path / "socket"
    application = serve.application("t", "1", [Endpoint(method="GET", path="/", handler=handler, summary="")])
    async with asyncio.timeout(DEADLINE_S), serve.listen_unix(application, path):
        async with Session(unix=str(path)).get("/") as answer:
            await answer.read()
        has_left.set()
        await is_done.wait()


async def test_no_answer_waits_for_an_acknowledgement_of_its_head() -> None:
    async def tell(request: Request) -> Response:
        link = request.state.transport.get_extra_info("socket")
        return Response(str(link.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)))

    async with serving(tell) as port, HttpClient(f"http://127.0.0.1:{port}") as caller:
        assert await caller.request("GET", "/", into=int) == 1
