"""Track the members of the cluster, and run a local proxy to the API of each one.

The members are read from the store and saved on disk for a cold start. The firewall admits only members to the store,
so their addresses must be known before the store is up.

Each node's API is available locally as the unix socket `api/nodes/NODE.sock`, which forwards connections over mutual
TLS. A job with access to hostd's socket directory, such as the controller, reaches every host without a certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import struct
from collections.abc import Awaitable, Callable
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec

from discovery import clock
from discovery.client import Services, Store
from discovery.kit.informer import Informer, Informers
from discovery.kit.supervisor import Supervisor
from discovery.types import StoreStatus
from discovery.wire.acceptor import close_server
from discovery.wire.errors import Conflict, NotFound
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import close_distrusted_forever
from discovery.wire.keepalive import DEAD_PEER_TIMEOUT_S, enable_keepalive, is_peer_dead
from discovery.wire.tls import identity as tls_identity
from discovery.wire.tls.contexts import ReloadingContext, client_context
from hostd.client import NodeRecords
from hostd.config import HostdConfig, stored_mesh_address
from hostd.node.cluster import mesh
from hostd.node.cluster.membership import NodeMembership
from hostd.node.cluster.roster import read_nodes
from hostd.tables import ROUTED_TCP_PORTS, ROUTED_UDP_PORTS
from hostd.types.cluster import Node, NodeStatus
from hostd.types.platform import HOST_SERVICE
from netns.nat import Transport

log = logging.getLogger(__name__)

_CONNECT_TIMEOUT_S = 3.0
"""For the TCP handshake, which the peer's kernel completes however busy its hostd is."""
_TLS_HANDSHAKE_TIMEOUT_S = 8.0
_MESH_CHECK_INTERVAL_S = 10.0
_CHUNK_BYTES = 256 * 1024
SetMembers = Callable[[set[IPv4Address]], Awaitable[None]]


class ClusterView:
    """Tracks the members, and keeps the firewall, the mesh and the API proxies in sync with them."""

    def __init__(self, config: HostdConfig, set_members: SetMembers) -> None:
        self._config = config
        self._set_members = set_members
        self.store = Store(f"unix://{config.discovery_socket}")
        self._services = Services(f"unix://{config.discovery_socket}")
        self._sockets_dir = config.api_socket.parent / "nodes"
        self._proxies: dict[str, tuple[Node, asyncio.Server]] = {}
        self.records = NodeRecords(self.store)
        self.nodes = read_nodes(config)  # the API listens before `open`, and must already accept members
        self.membership = NodeMembership(config, self._apply_members)
        self._connections: WeakKeyDictionary[asyncio.WriteTransport, str] = WeakKeyDictionary()
        """The connections to and from other nodes' APIs, with the ID of that node."""
        self._mesh_nodes: dict[str, Node] | None = None
        self.member_listeners: list[Callable[[], None]] = []
        """Called after `nodes` has changed."""

    @property
    def cluster_id(self) -> str:
        """Return the cluster's random ID. It is empty until a new cluster's store has started."""
        return self.membership.roster.cluster.id

    @property
    def generation(self) -> str:
        """Return the cluster's current generation, an opaque string. It is empty as long as `cluster_id` is."""
        return self.membership.roster.cluster.generation

    async def open(self) -> None:
        """Admit the members that were saved on disk, and start their proxies."""
        self._sockets_dir.mkdir(mode=0o700, exist_ok=True)
        for stale_socket in self._sockets_dir.iterdir():
            stale_socket.unlink()
        (self._sockets_dir / f"{self._config.host_id}.sock").symlink_to(f"../{self._config.api_socket.name}")
        await self.membership.open()

    async def close(self) -> None:
        """Stop the proxies and close the connections to the store."""
        for _, server in list(self._proxies.values()):
            await close_server(server)
        await self.membership.close()
        await self._services.close()
        await self.store.close()

    def peer_addresses(self) -> list[str]:
        """Return the addresses of the other nodes' APIs, for `HostClient`."""
        return [f"unix://{self._socket_path(node_id)}" for node_id in self._proxies]

    def is_node(self, transport: asyncio.Transport) -> bool:
        """Return whether a connection's client is a member. If so, track it so that a removal can close it."""
        certificate = tls_identity.peer_certificate(transport) or {}
        node = self.nodes.get(tls_identity.common_name(certificate))
        if node is None or node.uuid != tls_identity.node_uuid_of(certificate):
            return False
        self._connections[transport] = node.uuid
        return True

    async def statuses(self) -> list[NodeStatus]:
        """Return the status of every node, sorted by name. Raises `Unavailable` if the store does not respond."""
        up_ids = {instance.id for instance in await self._services.instances(HOST_SERVICE)}
        async with HttpClient(f"unix://{self._config.discovery_socket}") as client:
            store = await client.request("GET", "/status", into=StoreStatus)
        roles = {
            member.id: "leader" if member.is_leader else "voter" if member.is_voter else "learner"
            for member in store.members
        }
        default_role = "external" if store.role == "agent" else ""
        return [
            NodeStatus(
                **msgspec.structs.asdict(node), is_up=node_id in up_ids, raft_role=roles.get(node_id, default_role)
            )
            for node_id, node in sorted(self.membership.roster.nodes.items())
        ]

    async def remove(self, node_id: str) -> None:
        """Remove a node from the store's members and from the roster. Raises `NotFound` or `Conflict`."""
        node = self.membership.roster.nodes.get(node_id)
        if node is None:
            raise NotFound(f"node {node_id[:80]!r} not found", hint="`hostd nodes` lists the nodes")
        if node_id == self._config.host_id:
            if len(self.membership.roster.nodes) == 1:
                raise Conflict(
                    f"{node_id} is the only node, so it cannot be removed",
                    hint="`hostd purge` deletes the cluster and all of its data from this node",
                )
            raise Conflict("a node cannot remove itself", hint=f"run `hostd remove {node_id}` on another node")
        if not self._config.store:
            async with HttpClient(f"unix://{self._config.discovery_socket}") as client:
                with contextlib.suppress(NotFound):
                    await client.request("POST", f"/members/{node_id}/remove")
        await self.membership.remove(node)

    def start(self, supervisor: Supervisor) -> None:
        """Follow changes of the membership."""
        self.member_listeners.append(supervisor.loop("mesh", self._maintain_mesh).wake)
        supervisor.start("peer trust check", lambda: close_distrusted_forever(self._tls_context))
        self.membership.start(supervisor)

    def follow_route_ports(
        self, supervisor: Supervisor, set_ports: Callable[[list[int], Transport], Awaitable[None]]
    ) -> None:
        """Call `set_ports` whenever the TCP or UDP ports of this node's router change."""
        informers, address = Informers(self.store, supervisor), self._config.host_ip
        informers.watch_together(ROUTED_TCP_PORTS, ROUTED_UDP_PORTS)

        def follow(protocol: Transport, ports: Informer[list[int]]) -> None:
            task = f"{protocol.upper()} route ports"
            queue = supervisor.queue(task, lambda _: set_ports(ports.get(address) or [], protocol))
            ports.subscribe(lambda name: queue.wake() if name == address else None)

        follow("tcp", informers.of(ROUTED_TCP_PORTS))
        follow("udp", informers.of(ROUTED_UDP_PORTS))

    async def _maintain_mesh(self) -> float | None:
        """Keep the mesh's peers current, and recreate the device if wireguard-go has died."""
        if stored_mesh_address(self._config.state_dir) is None:
            return None
        nodes = self.nodes
        if nodes != self._mesh_nodes or not mesh.is_up(self._config):
            self._mesh_nodes = None
            await mesh.ensure(self._config, nodes)
            self._mesh_nodes = nodes
        return clock.until_tick_s(_MESH_CHECK_INTERVAL_S)

    async def _apply_members(self, nodes: dict[str, Node]) -> None:
        """Admit exactly these nodes, close connections of any others, and update the proxies."""
        self.nodes = nodes
        for listener in self.member_listeners:
            listener()
        await self._set_members({IPv4Address(node.address) for node in nodes.values()})
        uuids = {node.uuid for node in nodes.values()}
        for transport, uuid in list(self._connections.items()):
            if uuid not in uuids and not transport.is_closing():
                transport.abort()
        peers = {node_id: node for node_id, node in nodes.items() if node_id != self._config.host_id}
        for node_id, (node, server) in list(self._proxies.items()):
            if node_id not in peers or (peers[node_id].uuid, peers[node_id].address) != (node.uuid, node.address):
                del self._proxies[node_id]
                await close_server(server)
        for node_id in peers.keys() - self._proxies.keys():
            path = self._socket_path(node_id)
            path.unlink(missing_ok=True)
            server = await asyncio.start_unix_server(self._proxy_to(peers[node_id]), path, start_serving=False)
            self._proxies[node_id] = peers[node_id], server
            path.chmod(0o600)
            await server.start_serving()
        for path in self._sockets_dir.iterdir():
            if path.stem not in nodes and path.stem != self._config.host_id:
                path.unlink()

    def _socket_path(self, node_id: str) -> Path:
        return self._sockets_dir / f"{node_id}.sock"

    def _proxy_to(self, node: Node) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                remote_reader, remote_writer = await self._connect(node)
            except (OSError, TimeoutError) as error:
                log.debug("node %s at %s: %s", node.id, node.address, str(error) or "timed out")
                writer.close()
                return
            except asyncio.CancelledError:
                writer.close()
                raise
            tasks = [
                asyncio.ensure_future(_copy(reader, remote_writer)),
                asyncio.ensure_future(_copy(remote_reader, writer)),
                asyncio.ensure_future(_abort_when_peer_dies(remote_writer)),
            ]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                writer.close()
                remote_writer.close()

        return forward

    async def _connect(self, node: Node) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        port = int(self._config.api_listen.rpartition(":")[2] or 0)
        with contextlib.ExitStack() as cleanup:
            sock = cleanup.enter_context(
                socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, proto=socket.IPPROTO_TCP)
            )
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (node.address, port))
            context, name = self._tls_context(), node.uuid + tls_identity.NODE_DOMAIN
            cleanup.pop_all()  # The transport closes the socket from here on.
        reader, writer = await asyncio.open_connection(
            sock=sock, ssl=context, server_hostname=name, ssl_handshake_timeout=_TLS_HANDSHAKE_TIMEOUT_S
        )
        self._connections[writer.transport] = node.uuid
        self._tls_context.track(writer.transport)
        enable_keepalive(writer.get_extra_info("socket"))
        return reader, writer

    @cached_property
    def _tls_context(self) -> ReloadingContext:
        member_pem, ca = self._config.member_pem, self._config.tls_dir / "ca.pem"
        return ReloadingContext(
            lambda: client_context(str(member_pem), str(member_pem), ca.read_text()), (ca, member_pem)
        )


async def _abort_when_peer_dies(writer: asyncio.StreamWriter) -> None:
    """Reset the connection once its peer is dead, so that a queued request cannot arrive after a partition heals."""
    sock = writer.get_extra_info("socket")
    while True:
        await asyncio.sleep(DEAD_PEER_TIMEOUT_S / 10)
        with contextlib.suppress(OSError):
            if not writer.is_closing() and is_peer_dead(sock):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                writer.transport.abort()
                return


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
