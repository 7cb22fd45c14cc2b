"""What root's commands share (`hostd bootstrap`, `backup`, `restore`, `blobstore`): sockets, help, exit status."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from controller.scheduler.translate import DEFAULT_RUN_DIR
from discovery.client import Services, Store
from discovery.wire.errors import ServiceError
from discovery.wire.tls.services import CA_FILE, ServicePeer, TlsFiles
from hostd.client import HostClient


class Sockets(NamedTuple):
    """The ways from a node into its cluster that only root has."""

    run_dir: Path
    host: HostClient
    store: Store
    services: Services

    def node(self, id: str) -> HostClient:
        """Return a client of any node's hostd."""
        return HostClient(f"unix://{self.run_dir}/api/nodes/{id}.sock")

    def peer(self, service: str) -> ServicePeer:
        """Return what verifies a platform service, such as `controller`, against this node's CA bundle."""
        return ServicePeer(service, TlsFiles(self.run_dir / "tls" / CA_FILE))


@asynccontextmanager
async def opened(run_dir: Path, *, store_timeout_s: float = 10.0) -> AsyncIterator[Sockets]:
    discoverd = f"unix://{run_dir}/discovery/discovery.sock"
    async with (
        HostClient(f"unix://{run_dir}/api/hostd.sock") as host,
        Store(discoverd, timeout_s=store_timeout_s) as store,
        Services(discoverd) as services,
    ):
        yield Sockets(run_dir, host, store, services)


def parser(name: str, description: str, *, example: str, statuses: str) -> argparse.ArgumentParser:
    """Make the parser of `hostd NAME`, with `--run-dir`."""
    made = argparse.ArgumentParser(
        prog=f"hostd {name}",
        description=description,
        epilog=f"example: hostd {name} {example}\n\nexit status: 0 done, {statuses}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    run_dir = os.environ.get("HOSTD_RUN_DIR", DEFAULT_RUN_DIR)
    where = f"where hostd's sockets are (default: {run_dir})"
    made.add_argument("--run-dir", default=run_dir, type=Path, metavar="DIR", help=where)
    return made


def status_of(name: str, act: Callable[[], object], *, again: str = "run it again") -> int:
    """Carry a command out, print why if it fails, and return its exit status."""
    try:
        act()
    except ServiceError as error:
        print(f"hostd {name}: {error.message}" + (f" ({error.hint})" if error.hint else ""), file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        print(f"hostd {name}: interrupted; {again}", file=sys.stderr)
        return 130
    return 0


def say(text: str) -> None:
    print(text, flush=True)
