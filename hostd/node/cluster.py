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
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import msgspec

from discovery.client import Services, Store
from discovery.types import StoreStatus
from discovery.wire import clock, roles
from discovery.wire.call import Caller
from discovery.wire.contexts import client_context
from discovery.wire.errors import Conflict, NotFound, ServiceError
from discovery.wire.silence import SILENCE_S, notice_loss
from hostd.client import Nodes
from hostd.config import Config
from hostd.node import identity, mesh
from hostd.types import ROUTED_PORTS, Node, NodeStatus
from rootfs.store import write_durably

log = logging.getLogger(__name__)

_CONNECT_S = 3.0
_RETRY_S = 0.5
_MESH_CHECK_S = 10.0
_PART_BYTES = 256 * 1024
SetMembers = Callable[[set[IPv4Address]], Awaitable[None]]


def read_nodes(config: Config) -> dict[str, Node]:
    """Return the nodes as they were last seen; none before the first time, or if the file is torn."""
    try:
        return msgspec.json.decode(config.nodes_file.read_bytes(), type=dict[str, Node])
    except (FileNotFoundError, msgspec.MsgspecError):
        return {}


def write_nodes(config: Config, nodes: dict[str, Node]) -> None:
    """Keep the nodes on disk; a reader sees the old file or the new."""
    write_durably(config.nodes_file, msgspec.json.encode(nodes))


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
        self.nodes: dict[str, Node] = {}
        self.uuid = identity.node_uuid(config)
        self.cluster_id = ""
        self.generation = ""
        self._has_changed = asyncio.Event()

    async def open(self) -> None:
        """Let in the nodes that were there before, and open the ways to them."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        for left in self._folder.iterdir():
            left.unlink()
        (self._folder / f"{self._config.host_id}.sock").symlink_to(f"../{self._config.api_socket.name}")
        await self._take(read_nodes(self._config))

    async def close(self) -> None:
        """Close the ways to the other nodes, and the connections to the store."""
        for _, server in self._servers.values():
            server.close()
        await self._services.close()
        await self._store.close()

    def others(self) -> list[str]:
        """Return the addresses of the other nodes' APIs, for `HostClient`."""
        return [f"unix://{self._socket(id)}" for id in self._servers]

    def is_node(self, transport: asyncio.Transport) -> bool:
        """Return whether a connection's client certificate belongs to a node of this cluster."""
        return roles.name_of(roles.certificate_of(transport) or {}) in self.nodes

    async def statuses(self) -> list[NodeStatus]:
        """Return all nodes by id, with what the store says of them. Raises `Unavailable`: it does not answer."""
        up = {instance.id for instance in await self._services.instances("hostd")}
        async with Caller(f"unix://{self._config.discovery_socket}") as caller:
            store = await caller.request("GET", "/status", into=StoreStatus)
        votes = {
            each.id: "leader" if each.is_leader else "voter" if each.is_voter else "learner" for each in store.members
        }
        otherwise = "elsewhere" if store.role == "agent" else ""
        return [
            NodeStatus(**msgspec.structs.asdict(node), is_up=id in up, vote=votes.get(id, otherwise))
            for id, node in sorted(self.nodes.items())
        ]

    async def remove(self, id: str) -> None:
        """Take a node out: the others neither let it in nor count it from now on. Raises `NotFound`, `Conflict`."""
        if id not in self.nodes:
            raise NotFound(f"no node {id[:80]!r}", hint="hostd nodes lists them")
        if id == self._config.host_id:
            raise Conflict("this is the node itself", hint="say it on another one")
        if not self._config.store:
            async with Caller(f"unix://{self._config.discovery_socket}") as caller:
                with contextlib.suppress(NotFound):
                    await caller.request("POST", f"/members/{id}/remove")
        await self.records.remove(id)

    async def run(self) -> None:
        """Follow the store, for ever."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._announce())
            group.create_task(self._keep_mesh())
            async for nodes in self.records.watch():
                if nodes != self.nodes:
                    await self._take(nodes)
                    await asyncio.to_thread(write_nodes, self._config, nodes)

    async def follow_routed(self, set_routed: Callable[[list[int]], Awaitable[None]]) -> None:
        """Pass on which ports of TCP routes this node's router has, until cancelled."""
        key = ROUTED_PORTS + self._config.host_ip
        async for event in self._store.watch(key):
            if event.key == key:
                try:
                    await set_routed(msgspec.json.decode(event.value or b"[]", type=list[int]))
                except (OSError, ValueError) as error:
                    log.warning("jobs may not reach TCP routes: %s", error)

    async def _announce(self) -> None:
        """Have the store say that this node is there, and where."""
        id = self._config.host_id
        while True:
            try:
                placed = partial(self._placed, await mesh.own_key(self._config))
                kept = next((node for node in await self.records.list() if node.id == id), None)
                if kept is None:
                    await self.records.add(placed(Node(id=id, address="", joined_at=clock.now_s())))
                elif placed(kept) != kept:
                    await self.records.change(id, placed)
                return
            except Conflict:
                continue
            except ServiceError as error:
                log.debug("the store does not know this node yet: %s", error.message)
                await asyncio.sleep(_RETRY_S)

    def _placed(self, key: str, node: Node) -> Node:
        """Return this node's record with where it is now; `key` is its public one, if it is on a mesh."""
        config = self._config
        endpoint = mesh.endpoint(f"{config.outside_ip}:{config.mesh_port}", node.endpoint) if key else ""
        return msgspec.structs.replace(node, uuid=self.uuid, address=config.host_ip, mesh_key=key, endpoint=endpoint)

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
        others = {id: node for id, node in nodes.items() if id != self._config.host_id}
        for id, (node, server) in list(self._servers.items()):
            if id not in others or others[id].address != node.address:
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
            node.address, port, ssl=self._context(), server_hostname=node.address
        )
        link = writer.get_extra_info("socket")
        notice_loss(link)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_S * 1000)
        return reader, writer

    def _context(self) -> ssl.SSLContext:
        own = str(self._config.member_pem)
        return client_context(own, own, (self._config.tls_dir / "ca.pem").read_text())


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while part := await reader.read(_PART_BYTES):
            writer.write(part)
            await writer.drain()
