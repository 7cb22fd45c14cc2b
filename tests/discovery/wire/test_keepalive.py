"""What happens to a connection when the machine at its other end loses its power. Needs root."""

from __future__ import annotations

import subprocess
import sys

import pytest

FOLLOWER = """
import asyncio, subprocess
from discovery.wire.http.client import HttpClient
from discovery.wire.errors import Unavailable

async def follow(address):
    async with HttpClient(address) as caller:
        try:
            async for _ in caller.events("/", int):
                off = "add chain ip power off { type filter hook input priority 0; policy drop; }"
                subprocess.run(["nft", off], check=True)
        except Unavailable as error:
            print("noticed:", error)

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
def test_who_follows_events_of_a_machine_that_lost_its_power_hears_of_it() -> None:
    """Nothing ever comes from there any more, and no deadline ends a stream."""
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", FOLLOWER], capture_output=True, text=True, timeout=90
    )
    assert done.stdout.startswith("noticed: http://127.0.0.1:1000: stream interrupted"), done
