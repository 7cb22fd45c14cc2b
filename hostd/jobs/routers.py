"""Ask the cluster's routers to confirm that they have stopped using a job's ports.

Each router is asked through the hostd of its node, so a stop adds no write to the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from contextlib import closing

import msgspec

from discovery.wire.errors import ServiceError, Unavailable
from hostd.client import HostClient
from hostd.config import HostdConfig
from hostd.jobs.records import JobRecords
from hostd.node.registry import Registry
from hostd.types.jobs import Job
from hostd.types.network import PortWithdrawal
from hostd.types.platform import ROUTER_WITHDRAWAL_SOCKET, WITHDRAWAL_TIMEOUT_S

log = logging.getLogger(__name__)


def serving_routers(jobs: Iterable[Job]) -> list[Job]:
    """Return the routers that are up. A node has two while one replaces the other."""
    # An app can have any name in a cluster that is not bootstrapped, but never the host's network.
    return [
        job for job in jobs if job.spec.labels.get("app_name") == "router" and job.spec.has_host_network and job.is_up
    ]


class ClusterRouters:
    """The routers of all nodes, as one node reaches them."""

    def __init__(self, config: HostdConfig, registry: Registry, records: JobRecords) -> None:
        self._config = config
        self._registry = registry
        self._records = records
        self._peer_sockets_dir = config.api_socket.parent / "nodes"
        self._waiting_ports: set[int] = set()
        self._round_lock = asyncio.Lock()

    async def wait_withdrawn(self, ports: Collection[int]) -> None:
        """Wait until no router uses these deregistered TCP ports of this node, for at most `WITHDRAWAL_TIMEOUT_S`.

        A router that cannot be asked is logged and skipped. Concurrent callers share a
        round of requests, so that stopping many jobs needs only one connection to each node at a time.
        """
        if not ports:
            return
        self._waiting_ports.update(ports)
        try:
            async with asyncio.timeout(WITHDRAWAL_TIMEOUT_S), self._round_lock:
                if not self._waiting_ports.isdisjoint(ports):
                    await self._ask_all_nodes()
        except TimeoutError:
            log.warning("not all routers confirmed in %g s that ports %s are unused", WITHDRAWAL_TIMEOUT_S, ports)
        finally:
            self._waiting_ports.difference_update(ports)

    async def _ask_all_nodes(self) -> None:
        routers = await self._registry.instances("router")
        withdrawal = PortWithdrawal(host=self._config.host_ip, ports=tuple(sorted(self._waiting_ports)))
        peer_ids = {path.stem for path in self._peer_sockets_dir.glob("*.sock")}
        router_node_ids = peer_ids.intersection(router.meta.get("host_id") for router in routers)
        async with asyncio.TaskGroup() as group:
            for node_id in {self._config.host_id, *router_node_ids}:
                group.create_task(self._ask_node(node_id, withdrawal))
        self._waiting_ports.difference_update(withdrawal.ports)

    async def _ask_node(self, node_id: str, withdrawal: PortWithdrawal) -> None:
        try:
            if node_id == self._config.host_id:
                await self.confirm_locally(withdrawal)
            else:
                async with HostClient(f"unix://{self._peer_sockets_dir}/{node_id}.sock") as client:
                    await client.confirm_withdrawal(withdrawal)
        except ServiceError as error:
            log.warning(
                "node %s did not confirm that ports %s are unused: %s", node_id, withdrawal.ports, error.message
            )

    async def confirm_locally(self, withdrawal: PortWithdrawal) -> None:
        """Return once this node's routers have stopped using the ports. Raises `Unavailable`."""
        for router in serving_routers(record.job for record in self._records.active()):
            try:
                async with asyncio.timeout(WITHDRAWAL_TIMEOUT_S):
                    path = f"/proc/{router.pid}/root{ROUTER_WITHDRAWAL_SOCKET}"
                    reader, writer = await asyncio.open_unix_connection(path)
                    with closing(writer):
                        writer.write(msgspec.json.encode(withdrawal) + b"\n")
                        await reader.readexactly(1)
            except (OSError, EOFError) as error:
                message = f"router {router.spec.id} sent no confirmation: {str(error) or 'timed out'}"
                raise Unavailable(message, hint="see `flynn -a router log`") from error
