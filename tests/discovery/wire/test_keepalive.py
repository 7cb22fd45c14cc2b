"""TCP keepalive detects a peer that has lost power. Requires root."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
from types import SimpleNamespace
from typing import cast

import pytest

from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.keepalive import is_peer_dead

POWER_FAILURE_SCRIPT = """
import asyncio, subprocess
from discovery.wire.http.client import HttpClient
from discovery.wire.errors import Unavailable

async def follow(address):
    async with HttpClient(address) as client:
        try:
            async for _ in client.events("/", int):
                drop_rule = "add chain ip power off { type filter hook input priority 0; policy drop; }"
                subprocess.run(["nft", drop_rule], check=True)
        except Unavailable as error:
            print("detected:", error)

async def serve(reader, writer):
    await reader.readuntil(b"\\r\\n\\r\\n")
    writer.write(b"HTTP/1.1 200 OK\\r\\n\\r\\ndata: 1\\n")

async def main():
    subprocess.run("ip link set lo up && nft add table ip power", shell=True, check=True)
    async with await asyncio.start_server(serve, "127.0.0.1", 1000), asyncio.timeout(60):
        await follow("http://127.0.0.1:1000")

asyncio.run(main())
"""


@pytest.mark.needs_root
def test_event_stream_fails_when_the_server_loses_power() -> None:
    """The server sends nothing more and a stream has no timeout, so only keepalive can end it."""
    result = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", POWER_FAILURE_SCRIPT], capture_output=True, text=True, timeout=90
    )
    assert result.stdout.startswith("detected: http://127.0.0.1:1000: stream interrupted"), result


def test_caller_chooses_whether_retransmission_is_limited() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = SyncHttpClient(f"http://127.0.0.1:{listener.getsockname()[1]}")
        with client.connect() as limited, client.connect(limits_retransmission=False) as unlimited:
            timeouts_ms = [s.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for s in (limited, unlimited)]
    assert timeouts_ms == [10_000, 0]


@pytest.mark.parametrize(
    ("retransmits", "probes", "window_bytes", "ages_ms", "is_dead"),
    [
        (1, 0, 1, (10_000, 10_000), True),
        (0, 3, 0, (10_000, 10_000), True),
        (1, 2, 0, (10_000, 10_000), False),
        (0, 0, 1, (10_000, 10_000), False),
        (1, 3, 1, (9_999, 10_000), False),
        (1, 3, 1, (10_000, 9_999), False),
    ],
)
def test_peer_is_dead_only_if_it_is_silent_and_owes_an_acknowledgement(
    retransmits: int, probes: int, window_bytes: int, ages_ms: tuple[int, int], is_dead: bool
) -> None:
    """A real socket needs 10 s to reach these states. The offsets are those of `struct tcp_info`."""
    info = bytearray(232)
    struct.pack_into("BB", info, 2, retransmits, probes)
    struct.pack_into("II", info, 52, *ages_ms)
    struct.pack_into("I", info, 228, window_bytes)
    sock = cast(socket.socket, SimpleNamespace(family=socket.AF_INET, getsockopt=lambda *_: info))
    assert is_peer_dead(sock) is is_dead
