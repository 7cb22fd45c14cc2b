"""Run one store member that serves its API over plain HTTP, as etcd does in the store benchmark.

Usage: `python -m bench.support.store_member DIRECTORY PORT NAME NAME=HOST:PORT,...`. Members use mutual TLS with each
other.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from pathlib import Path

from discovery.daemon import Daemon
from discovery.kit.supervisor import supervise
from discovery.raft.membership.config import RaftConfig
from discovery.wire.http import server


async def run(directory: Path, port: int, name: str, members: str) -> None:
    """Run until killed."""
    daemon = Daemon.create(directory / "state", name, raft_config(directory, name, members))
    async with asyncio.TaskGroup() as tasks, supervise() as supervisor:
        tasks.create_task(daemon.member.run())
        daemon.start(supervisor)
        await daemon.member.wait_ready()
        async with server.listen_tcp(daemon.application(), "127.0.0.1", port):
            gc.freeze()
            await asyncio.Event().wait()


def raft_config(directory: Path, name: str, members: str) -> RaftConfig:
    """Return this member's Raft configuration. The CA certificate is in the parent of `directory`."""
    addresses = dict(member.split("=") for member in members.split(","))
    return RaftConfig(
        addresses[name], addresses, directory.parent / "ca.pem", directory / "tls.pem", directory / "tls.pem"
    )


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(relativeCreated)d %(message)s")
    asyncio.run(run(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]))
