"""Shared code for the administrative commands: cluster clients, common options and output."""

from __future__ import annotations

import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click

from controller.blobstore.client import BlobClient
from controller.state.fleet.translate import DEFAULT_RUN_DIR
from controller.state.missing_blobs import read_blobstore_key
from discovery.client import Services, Store
from discovery.kit.cli import EXIT_INTERRUPTED, require_socket_access, run_cli
from discovery.wire.errors import Unavailable
from discovery.wire.tls.services import CA_FILE, ServicePeer, TlsFiles
from hostd import cluster_lock
from hostd.client import HostClient
from hostd.cluster_lock import ClusterLock, ClusterOperation

BLOBSTORE_SERVICE = "blobstore"
BLOB_UPLOAD_TIMEOUT_S = 3600.0
_HOSTD_SOCKET = "api/hostd.sock"
_DISCOVERY_SOCKET = "discovery/discovery.sock"


class RootClients(NamedTuple):
    """Clients for a node's Unix sockets, which only root can open."""

    run_dir: Path
    host: HostClient
    store: Store
    services: Services

    def node(self, id: str) -> HostClient:
        """Return a client for the hostd of any node."""
        return HostClient(f"unix://{self.run_dir}/api/nodes/{id}.sock")

    @asynccontextmanager
    async def cluster_lock(
        self, operation: ClusterOperation, *, within: ClusterOperation | None = None
    ) -> AsyncIterator[ClusterLock]:
        """Hold the cluster's lock in this node's name. See `hostd.cluster_lock.hold`."""
        try:
            node = (await self.host.status()).host_id
        except Unavailable:  # The name is only for messages, and some commands need only the store.
            node = socket.gethostname()
        report = partial(print, file=sys.stderr, flush=True)
        async with cluster_lock.hold(self.store, operation, node, report, within=within) as lock:
            yield lock

    def service_peer(self, service: str) -> ServicePeer:
        """Return the TLS settings that verify a platform service, such as `controller`, with the node's CAs."""
        return ServicePeer(service, TlsFiles(self.run_dir / "tls" / CA_FILE))

    async def blobstore(self) -> BlobClient:
        """Return a client for the registered blob store instances. Raises `Unavailable` if there are none."""
        key = await read_blobstore_key(self.store)
        instances = await self.services.instances(BLOBSTORE_SERVICE)
        if key is None or not instances:
            raise Unavailable("the blob store is not running", hint="run `hostd doctor`")
        urls = [instance.https_url for instance in instances]
        return BlobClient(
            f"https://{BLOBSTORE_SERVICE}.discoverd", key, peer=self.service_peer(BLOBSTORE_SERVICE), instances=urls
        )


def require_access(run_dir: Path) -> None:
    """Raise `Unauthorized` if this user may not connect to the sockets in `run_dir`."""
    require_socket_access(run_dir / _HOSTD_SOCKET)
    require_socket_access(run_dir / _DISCOVERY_SOCKET)


@asynccontextmanager
async def connect(run_dir: Path, *, store_timeout_s: float = 10.0) -> AsyncIterator[RootClients]:
    """Yield clients for the sockets in `run_dir`. Raises `Unauthorized` if this user may not connect to them."""
    require_access(run_dir)
    discovery_url = f"unix://{run_dir / _DISCOVERY_SOCKET}"
    async with (
        HostClient(f"unix://{run_dir / _HOSTD_SOCKET}") as host,
        Store(discovery_url, timeout_s=store_timeout_s) as store,
        Services(discovery_url) as services,
    ):
        yield RootClients(run_dir, host, store, services)


run_dir_option = click.option(
    "--run-dir",
    type=click.Path(path_type=Path, readable=False),
    default=DEFAULT_RUN_DIR,
    envvar="HOSTD_RUN_DIR",
    show_default=True,
    show_envvar=True,
    metavar="DIR",
    help="Directory that contains hostd's sockets.",
)


def run(command: click.Command, argv: Sequence[str] | None, *, interrupt_hint: str = "run the command again") -> int:
    """Run an administrative command and return its exit status. After Ctrl-C, print how to resume."""
    status = run_cli(command, argv)
    if status == EXIT_INTERRUPTED:
        print(f"{command.name}: interrupted; {interrupt_hint}", file=sys.stderr)
    return status


def print_line(text: str) -> None:
    """Print a line and flush it, so that progress also appears through a pipe."""
    print(text, flush=True)
