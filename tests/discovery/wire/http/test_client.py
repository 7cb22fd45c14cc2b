"""The asynchronous HTTP client, tested against scripted servers."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient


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
