"""A crowd of silent connections costs itself, not others: on every plain TCP port of ours."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from starlette.responses import FileResponse, Response

from discovery.wire.http import server as serve

DEADLINE_S = 60.0
REQUEST = b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n"


@contextmanager
def crowd(port: int, count: int, source: str = "127.0.0.2") -> Iterator[list[socket.socket]]:
    """Connect so often from an address of loopback, and say nothing."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10, source_address=(source, 0)))
            for _ in range(count)
        ]


async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(REQUEST)
    assert b"200 OK" in await reader.readline()
    while await reader.readexactly(1) != b"k":  # the end of "ok\n"
        pass
    await reader.readexactly(1)


@asynccontextmanager
async def listening() -> AsyncIterator[int]:
    async with asyncio.timeout(DEADLINE_S), serve.listen_tcp(serve.application("t", "1", []), "127.0.0.1", 0) as port:
        yield port


async def test_a_silent_crowd_costs_itself_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 100)
    async with listening() as port:
        kept = await asyncio.open_connection("127.0.0.1", port)  # a neighbour's connection that is idle now and then
        await ask(*kept)
        with ExitStack() as stack:
            silent = await asyncio.to_thread(stack.enter_context, crowd(port, 400))
            for _ in range(20):
                await ask(*kept)
                fresh = await asyncio.open_connection("127.0.0.1", port)
                await ask(*fresh)
                fresh[1].close()
            silent[0].settimeout(5)
            with suppress(ConnectionError):
                assert silent[0].recv(1) == b""  # idle longest
        kept[1].close()


async def test_a_file_is_sent_once_and_its_connection_stays(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").write_text("k")

    async def send(_: serve.RequestContext) -> Response:
        return FileResponse(tmp_path / "file")

    endpoint = serve.Endpoint(method="GET", path="/file", handler=send, summary="", response=bytes, kind="bytes")
    app = serve.application("t", "1", [endpoint])
    async with asyncio.timeout(DEADLINE_S), serve.listen_tcp(app, "127.0.0.1", 0) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(2):
            writer.write(b"GET /file HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await reader.readuntil(b"\r\n\r\nk")).startswith(b"HTTP/1.1 200 OK")
        writer.close()
    assert "exception" not in caplog.text


async def test_who_is_being_answered_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """However long it takes, and also while the answer's last bytes are on their way."""
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 4)
    monkeypatch.setattr(serve, "FIRST_REQUEST_TIMEOUT_S", 0.05)
    go_on = asyncio.Event()

    async def slow(_: serve.RequestContext) -> Response:
        await go_on.wait()
        return Response(b"x" * 20_000_000)

    endpoint = serve.Endpoint(method="GET", path="/slow", handler=slow, summary="", response=bytes, kind="bytes")
    app = serve.application("t", "1", [endpoint])
    async with asyncio.timeout(DEADLINE_S), serve.listen_tcp(app, "127.0.0.1", 0) as port, AsyncExitStack() as stack:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /slow HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        for _ in range(2):
            with crowd(port, 20, "127.0.0.1"):
                fresh = await asyncio.open_connection("127.0.0.1", port)
                stack.callback(fresh[1].close)
                await ask(*fresh)
            go_on.set()
            await reader.readexactly(1)
        assert (await reader.read()).endswith(b"x" * 1000)
        writer.close()


async def test_who_never_reads_his_answers_keeps_nobody_out(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each such connection is busy for ever; with all of them taken, everybody else was refused."""
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 40)
    with (tmp_path / "large").open("wb") as file:
        file.truncate(50_000_000)

    async def send(_: serve.RequestContext) -> Response:
        return FileResponse(tmp_path / "large")

    endpoint = serve.Endpoint(method="GET", path="/large", handler=send, summary="", response=bytes, kind="bytes")
    app = serve.application("t", "1", [endpoint])
    async with asyncio.timeout(DEADLINE_S), serve.listen_tcp(app, "127.0.0.1", 0) as port:
        with crowd(port, 60) as deaf:
            for each in deaf:
                with suppress(ConnectionError):
                    each.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
            for each in deaf[-40:]:
                await asyncio.to_thread(each.recv, 1)  # it is being answered
            for _ in range(5):
                fresh = await asyncio.open_connection("127.0.0.1", port)
                await ask(*fresh)
                fresh[1].close()
    assert "Traceback" not in caplog.text
    assert not [record for record in caplog.records if record.exc_info]


async def test_more_connections_than_files_end_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that may open few files holds fewer connections, and accepts again as soon as it can."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    in_use = max(map(int, os.listdir("/proc/self/fd")))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (60, hard))
    async with listening() as port:
        process = await asyncio.create_subprocess_exec(
            "python3", "-c", _CROWD, str(port), "300", stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        assert process.stdout is not None
        resource.setrlimit(resource.RLIMIT_NOFILE, (in_use + 40, hard))
        try:
            await process.stdout.readline()
            fresh = await asyncio.open_connection("127.0.0.1", port)
            await ask(*fresh)
            fresh[1].close()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            process.kill()
            await process.wait()


_CROWD = """
import socket, sys
crowd = [socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=10) for _ in range(int(sys.argv[2]))]
print("there", flush=True)
sys.stdin.read()
"""
