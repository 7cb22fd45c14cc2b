"""One member of our store with its API on plain HTTP, as etcd's is in the same benchmark; run by `bench.store`.

`python -m bench.store_member FOLDER PORT NAME NAME=HOST:PORT,…`; members speak mutual TLS with each other.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from pathlib import Path

from discovery.daemon import Daemon
from discovery.raft.membership.config import RaftConfig
from discovery.wire.http import server


async def run(folder: Path, port: int, name: str, members: str) -> None:
    """Run until killed."""
    daemon = Daemon.create(folder / "state", name, cluster(folder, name, members))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(daemon.member.run())
        tasks.create_task(daemon.leases.run())
        await daemon.member.wait_ready()
        async with server.listen_tcp(daemon.application(), "127.0.0.1", port):
            gc.freeze()
            await asyncio.Event().wait()


def cluster(folder: Path, name: str, members: str) -> RaftConfig:
    """Return what this member has to know of the others; their authority is in the folder above."""
    addresses = dict(each.split("=") for each in members.split(","))
    return RaftConfig(addresses[name], addresses, folder.parent / "ca.pem", folder / "tls.pem", folder / "tls.pem")


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(relativeCreated)d %(message)s")
    asyncio.run(run(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]))
