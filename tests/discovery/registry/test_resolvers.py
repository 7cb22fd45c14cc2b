"""The choice of name servers, and of the response among spoofed ones."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

import dns.message

from discovery.registry.resolvers import Resolvers
from tests.support.virtual_time import VirtualTimeLoop


def test_servers_follow_the_file_and_outlast_its_removal(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    resolvers = Resolvers(file, "10.0.0.9")
    for mtime_s, server in enumerate(("10.0.0.1", "fe80::1%eth0"), 1):
        lines = [f"nameserver {name}" for name in ("", "a.test", "10.0.0.9", server, server)]
        file.write_text("\n".join(["# 10.0.0.2", *lines]))
        os.utime(file, (mtime_s, mtime_s))
        assert resolvers.servers() == [server]
    file.unlink()
    assert resolvers.servers() == [server]


def test_only_a_response_with_the_same_id_and_question_is_accepted(tmp_path: Path) -> None:
    async def scenario() -> None:
        def wire(name: str, record_type: str, flags: int) -> bytes:
            """Return a message without its ID."""
            return dns.message.make_query(name, record_type, flags=flags).to_wire()[2:]

        (tmp_path / "conf").write_text("nameserver 127.0.0.1")
        query, genuine = wire("a.test", "A", 0), wire("A.test", "A", 0x8400)
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind(("127.0.0.1", 0))
            server.setblocking(False)
            resolvers = Resolvers(tmp_path / "conf", "", port=server.getsockname()[1])
            async with asyncio.TaskGroup() as tasks:
                response = tasks.create_task(resolvers.forward(b"id" + query, is_udp=True))
                raw, client = await asyncio.get_running_loop().sock_recvfrom(server, 512)
                server.sendto(bytes([raw[0] ^ 1, raw[1]]) + wire("a.test", "A", 0x8000), client)
                for data in (
                    b"",
                    query,
                    b"\x80" + bytes(9),
                    wire("b.test", "A", 0x8000),
                    wire("a.test", "MX", 0x8000),
                    genuine,
                ):
                    server.sendto(raw[:2] + data, client)
                assert await response == b"id" + genuine

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
