"""Shared helpers for the tests in tests/router."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
from collections.abc import AsyncIterator

from tests.support.waiting import async_wait_until

SILENCE_S = 0.5


@contextlib.asynccontextmanager
async def udp_server(name: str) -> AsyncIterator[int]:
    """Answer each datagram with `name` and the sender's port, which identifies the router's session."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))

        def answer() -> None:
            _, sender = sock.recvfrom(100)
            sock.sendto(f"{name} {sender[1]}".encode(), sender)

        asyncio.get_running_loop().add_reader(sock, answer)
        try:
            yield sock.getsockname()[1]
        finally:
            asyncio.get_running_loop().remove_reader(sock)


def client(port: int, host: str = "127.0.0.1", source: str = "") -> socket.socket:
    """Return a connected socket, which drops replies that do not come from `host`."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    sock.setblocking(False)
    sock.bind((source, 0))
    sock.connect((host, port))
    return sock


async def ask(sock: socket.socket) -> str:
    """Send a datagram. Return the reply, or an empty string if none arrives."""
    with contextlib.suppress(TimeoutError, ConnectionRefusedError):
        sock.send(b"?")
        return (await asyncio.wait_for(asyncio.get_running_loop().sock_recv(sock, 100), SILENCE_S)).decode()
    return ""


async def wait_for_reply(sock: socket.socket, name: str = "") -> str:
    async def probe() -> str:
        return reply if (reply := await ask(sock)).startswith(name) else ""

    return str(await async_wait_until(f"a reply from {name or 'any server'}", probe))


def nginx_pids() -> list[int]:
    """Return the nginx master processes that this process has started."""
    result = subprocess.run(["pgrep", "-x", "-P", str(os.getpid()), "nginx"], capture_output=True, check=False)
    return [int(pid) for pid in result.stdout.split()]
