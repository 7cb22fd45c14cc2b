"""The client of our daemons, against a server that a test plays."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient


async def test_the_client_hangs_up_when_the_server_does(tmp_path: Path) -> None:
    """Else the kernel of a server's ended job waits for our last word, and keeps the job's network meanwhile."""
    said = asyncio.get_running_loop().create_future()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        writer.write_eof()
        said.set_result(await reader.read())
        writer.close()

    async with await asyncio.start_unix_server(answer, tmp_path / "socket") as server:
        async with HttpClient(f"unix://{tmp_path}/socket") as caller:
            assert await caller.request("GET", "/", into=dict) == {}
            async with asyncio.timeout(5):
                assert await said == b""
        server.close()


async def test_a_connection_that_never_comes_about_is_said_to_have_no_answer() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel accepts, and nobody shakes hands
        async with HttpClient(f"https://127.0.0.1:{silent.getsockname()[1]}", timeout_s=0.05) as caller:
            with pytest.raises(Unavailable, match="cannot be reached: timed out"):
                await caller.request("GET", "/", timeout_s=30)
