"""The nodes of the cluster, as this one knows them, and the way to each.

They are read from the store, and kept on disk for a cold start: the firewall lets only nodes speak to the store's
members, so their addresses have to be known before the store is up. The API of every node is a unix socket here, too
(`api/nodes/NODE.sock`), from which each connection is passed on over mutual TLS. So whoever was granted hostd's socket,
which is the controller, reaches all hosts the same way, and needs no certificate. Run by `hostd.daemon`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec

from discovery.client import Services, Store
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, NotFound, ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import close_distrusted_forever
from discovery.wire.keepalive import DEAD_PEER_TIMEOUT_S, enable_keepalive
from discovery.wire.tls import identity as roles
from discovery.wire.tls.contexts import ReloadingContext, client_context
from hostd.client import Nodes
from hostd.config import Config
from hostd.node.cluster import mesh
from hostd.node.cluster.membership import Membership
from hostd.node.cluster.roster import read_nodes
from hostd.types import ROUTED_PORTS, Node, NodeStatus

log = logging.getLogger(__name__)

_CONNECT_S = 3.0
_RETRY_S = 0.5
_MESH_CHECK_S = 10.0
_PART_BYTES = 256 * 1024
SetMembers = Callable[[set[IPv4Address]], Awaitable[None]]


class Cluster:
    """The other nodes, and this one among them."""

    def __init__(self, config: Config, set_members: SetMembers) -> None:
        self._config = config
        self._set_members = set_members
        self._store = Store(f"unix://{config.discovery_socket}")
        self._services = Services(f"unix://{config.discovery_socket}")
        self._folder = config.api_socket.parent / "nodes"
        self._servers: dict[str, tuple[Node, asyncio.Server]] = {}
        self.records = Nodes(self._store)
        self.nodes = read_nodes(config)  # the API listens before `open`, and must not tell a member that it is none
        self.membership = Membership(config, self._take)
        self._connections: WeakKeyDictionary[asyncio.WriteTransport, str] = WeakKeyDictionary()
        """The connections to and from other nodes' APIs, with the ID of that node."""
        self._has_changed = asyncio.Event()

    @property
    def cluster_id(self) -> str:
        """Return the cluster's random ID; empty until a new cluster's store has started."""
        return self.membership.roster.cluster.id

    @property
    def generation(self) -> str:
        """Return the cluster's current generation, an opaque string; empty as long as `cluster_id` is."""
        return self.membership.roster.cluster.generation

    async def open(self) -> None:
        """Let in the nodes that were there before, and open the ways to them."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        for left in self._folder.iterdir():
            left.unlink()
        (self._folder / f"{self._config.host_id}.sock").symlink_to(f"../{self._config.api_socket.name}")
        await self.membership.open()

    async def close(self) -> None:
        """Close the ways to the other nodes, and the connections to the store."""
        for _, server in self._servers.values():
            server.close()
        await self.membership.close()
        await self._services.close()
        await self._store.close()

    def others(self) -> list[str]:
        """Return the addresses of the other nodes' APIs, for `HostClient`."""
        return [f"unix://{self._socket(id)}" for id in self._servers]

    def is_node(self, transport: asyncio.Transport) -> bool:
        """Return whether a connection's client is a member; if so, the connection is closed when that changes."""
        certificate = roles.peer_certificate(transport) or {}
        node = self.nodes.get(roles.common_name(certificate))
        if node is None or node.uuid != roles.node_uuid_of(certificate):
            return False
        self._connections[transport] = node.uuid
        return True

    async def statuses(self) -> list[NodeStatus]:
        """Return all nodes by id, with what the store says of them. Raises `Unavailable`: it does not answer."""
        up = {instance.id for instance in await self._services.instances("hostd")}
        async with HttpClient(f"unix://{self._config.discovery_socket}") as caller:
            store = await caller.request("GET", "/status", into=StoreStatus)
        votes = {
            each.id: "leader" if each.is_leader else "voter" if each.is_voter else "learner" for each in store.members
        }
        otherwise = "elsewhere" if store.role == "agent" else ""
        return [
            NodeStatus(**msgspec.structs.asdict(node), is_up=id in up, vote=votes.get(id, otherwise))
            for id, node in sorted(self.membership.roster.nodes.items())
        ]

    async def remove(self, id: str) -> None:
        """Take a node out: the others neither let it in nor count it from now on. Raises `NotFound`, `Conflict`."""
        node = self.membership.roster.nodes.get(id)
        if node is None:
            raise NotFound(f"no node {id[:80]!r}", hint="hostd nodes lists them")
        if id == self._config.host_id:
            raise Conflict("a node cannot remove itself", hint=f"run `hostd remove {id}` on another node")
        if not self._config.store:
            async with HttpClient(f"unix://{self._config.discovery_socket}") as caller:
                with contextlib.suppress(NotFound):
                    await caller.request("POST", f"/members/{id}/remove")
        await self.membership.remove(node)

    async def run(self) -> None:
        """Follow the store, for ever."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_mesh())
            group.create_task(close_distrusted_forever(self._context))
            await self.membership.run()

    async def follow_routed(self, set_routed: Callable[[list[int]], Awaitable[None]]) -> None:
        """Pass on which ports of TCP routes this node's router has, until cancelled."""
        key = ROUTED_PORTS + self._config.host_ip
        async for event in self._store.watch(key):
            if event.key == key:
                try:
                    await set_routed(msgspec.json.decode(event.value or b"[]", type=list[int]))
                except (OSError, ValueError) as error:
                    log.warning("jobs may not reach TCP routes: %s", error)

    async def _keep_mesh(self) -> None:
        """Have all nodes as peers, and the device back if its process was killed, for ever."""
        while True:
            try:
                async with asyncio.timeout(_MESH_CHECK_S):
                    await self._has_changed.wait()
            except TimeoutError:
                if mesh.is_up(self._config):
                    continue
            self._has_changed.clear()
            try:
                await mesh.ensure(self._config, self.nodes)
            except ServiceError as error:
                log.error("%s", error.message)
                self._has_changed.set()
                await asyncio.sleep(_RETRY_S)

    async def _take(self, nodes: dict[str, Node]) -> None:
        """Let in these nodes and no others."""
        self.nodes = nodes
        self._has_changed.set()
        await self._set_members({IPv4Address(node.address) for node in nodes.values()})
        uuids = {node.uuid for node in nodes.values()}
        for transport, uuid in list(self._connections.items()):
            if uuid not in uuids and not transport.is_closing():
                transport.abort()
        others = {id: node for id, node in nodes.items() if id != self._config.host_id}
        for id, (node, server) in list(self._servers.items()):
            if id not in others or (others[id].uuid, others[id].address) != (node.uuid, node.address):
                server.close()
                del self._servers[id]
        for id in others.keys() - self._servers.keys():
            path = self._socket(id)
            path.unlink(missing_ok=True)
            server = await asyncio.start_unix_server(self._way_to(others[id]), path)
            path.chmod(0o600)
            self._servers[id] = others[id], server
        for path in self._folder.iterdir():
            if path.stem not in nodes and path.stem != self._config.host_id:
                path.unlink()

    def _socket(self, id: str) -> Path:
        return self._folder / f"{id}.sock"

    def _way_to(self, node: Node) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
        async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                async with asyncio.timeout(_CONNECT_S):
                    there, to_there = await self._connect(node)
            except (OSError, TimeoutError) as error:
                log.debug("node %s at %s: %s", node.id, node.address, str(error) or "no answer")
                writer.close()
                return
            copying = [asyncio.ensure_future(_copy(reader, to_there)), asyncio.ensure_future(_copy(there, writer))]
            try:
                await asyncio.wait(copying, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in copying:
                    task.cancel()
                writer.close()
                to_there.close()

        return pass_on

    async def _connect(self, node: Node) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        port = int(self._config.api_listen.rpartition(":")[2] or 0)
        reader, writer = await asyncio.open_connection(
            node.address, port, ssl=self._context(), server_hostname=node.uuid + roles.NODE_DOMAIN
        )
        self._connections[writer.transport] = node.uuid
        self._context.track(writer.transport)
        link = writer.get_extra_info("socket")
        enable_keepalive(link)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
        return reader, writer

    @cached_property
    def _context(self) -> ReloadingContext:
        own, ca = self._config.member_pem, self._config.tls_dir / "ca.pem"
        return ReloadingContext(lambda: client_context(str(own), str(own), ca.read_text()), (ca, own))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while part := await reader.read(_PART_BYTES):
            writer.write(part)
            await writer.drain()
