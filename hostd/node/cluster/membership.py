"""Keep this node's roster current, and retire the node when it is no longer a member.

The store is authoritative for membership. While the store cannot be read, a peer's roster with a higher revision
is used instead. Each node is authoritative for its own address. The record with the highest serial takes precedence.

While any record of the stored roster is unreadable, the node keeps the members that it has.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from discovery import clock
from discovery.client import Services, Store
from discovery.errors import LeaseNotFound
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.types import Delete, StoreStatus
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.tls import identity as tls_identity
from hostd.client import NodeRecords, next_generation
from hostd.config import HostdConfig
from hostd.node import identity
from hostd.node.cluster import mesh, roster_exchange
from hostd.node.cluster import roster as rosters
from hostd.tables import NODES, ROSTER
from hostd.types.cluster import MembershipStatus, Node, Roster
from hostd.types.platform import HOST_SERVICE

log = logging.getLogger(__name__)

_GREETING_INTERVAL_S, _PEER_CHECK_INTERVAL_S = 2.0, 5.0
_RESYNC_INTERVAL_S = 60.0
_STORE_TIMEOUT_S = 8.0
_BACKOFF = Backoff(max_s=5.0)
_GREETINGS_MAX = 8
"""The maximum number of peers greeted per round. More would help only a large cluster whose etcd is down."""
_HOST_INSTANCES_PREFIX = "/discoverd/instances/hostd/"


class NodeMembership:
    """The local copy of the roster. `on_change` is called with the members by name whenever they change."""

    def __init__(self, config: HostdConfig, on_change: Callable[[dict[str, Node]], Awaitable[None]]) -> None:
        address = f"unix://{config.discovery_socket}"
        self._config = config
        self._on_change = on_change
        self._store = Store(address, timeout_s=_STORE_TIMEOUT_S)
        self._services = Services(address, timeout_s=_STORE_TIMEOUT_S)
        self._discovery = HttpClient(address, timeout_s=_STORE_TIMEOUT_S)
        self._records = NodeRecords(self._store)
        self._roster_lock = asyncio.Lock()
        self._keys_lock = asyncio.Lock()
        self._keys: tuple[str, str] | None = None
        self._applied_members: dict[str, Node] | None = {}
        self._has_greeted = False
        self._wake_sync: Callable[[], None] = lambda: None
        self._wake_greetings: Callable[[], None] = lambda: None
        self.on_retired: Callable[[], None] = lambda: None
        self._has_peers = asyncio.Event()
        self._greeted_uuids: set[str] = set()
        self._saved_roster = Roster()
        self.uuid = identity.node_uuid(config)
        self.roster = Roster()

    async def open(self) -> None:
        """Start from the roster on disk, repairing its files if necessary."""
        await asyncio.to_thread(rosters.repair, self._config)
        self._saved_roster = rosters.read(self._config)
        await self._update_roster(lambda _: self._saved_roster)

    async def close(self) -> None:
        """Close the connections to the store."""
        for client in (self._store, self._services, self._discovery):
            await client.close()

    def start(self, supervisor: Supervisor) -> None:
        """Follow the store and the peers."""
        sync = supervisor.loop("roster", self._follow_store, backoff=_BACKOFF)
        self._wake_sync = sync.wake
        informers = Informers(self._store, supervisor)
        informers.watch_together(ROSTER, NODES)
        informers.of(ROSTER).subscribe(sync.wake)
        informers.of(NODES).subscribe(sync.wake)
        self._wake_greetings = supervisor.loop("peer greetings", self._follow_peers, backoff=_BACKOFF).wake
        supervisor.start("peer listener", self._serve_peers, backoff=_BACKOFF)

    def resync(self) -> None:
        """Read the stored roster soon. Call this when the store has restarted, because it may have been replaced."""
        self._wake_sync()

    async def _ensure_keys(self) -> tuple[str, str]:
        """Return the node's own certificate and its mesh key. Raises `Unavailable`."""
        async with self._keys_lock:
            if self._keys is None:
                self._keys = await identity.ensure_key(self._config), await mesh.public_key_if_enabled(self._config)
            return self._keys

    async def _update_roster(self, change: Callable[[Roster], Roster]) -> None:
        """Replace the roster with `change(roster)`, then apply and save it. Newer addresses are kept."""
        async with self._roster_lock:
            old_roster = self.roster
            roster = rosters.with_addresses(change(old_roster), old_roster.nodes.values())
            if (local_node := roster.nodes.get(self._config.host_id)) and local_node.uuid == self.uuid:
                roster = rosters.with_node(roster, rosters.with_new_address(local_node, self._config.host_ip))
            self.roster = roster
            has_peers = roster.cluster.removed_nodes or roster.nodes.keys() - {self._config.host_id}
            if has_peers and not self._has_peers.is_set():
                self._has_peers.set()
                self._wake_greetings()
            if roster.members != self._applied_members:
                self._applied_members = None  # unknown if the next call fails
                await self._on_change(roster.members)
                self._applied_members = roster.members
            if (roster.cluster, roster.nodes) != (self._saved_roster.cluster, self._saved_roster.nodes):
                try:
                    await asyncio.to_thread(rosters.write, self._config, roster)
                    self._saved_roster = roster
                except OSError as error:  # after a reboot, the peers correct an outdated copy
                    log.warning("cannot save %s: %s", self._config.nodes_file, error.strerror)

    def _retire_if_excluded(self, membership: MembershipStatus, source: str) -> bool:
        if membership in ("member", "unknown"):
            return False
        log.error("%s reports that this node was %s; stopping all jobs and the store", source, membership)
        identity.retire(self._config, membership)
        self.on_retired()
        return True

    # The store

    async def _follow_store(self) -> float:
        await self._sync(*await self._ensure_keys())
        return clock.until_tick_s(_RESYNC_INTERVAL_S)

    async def _store_status(self) -> StoreStatus:
        return await self._discovery.request("GET", "/status", into=StoreStatus)

    @staticmethod
    def _is_new_store(status: StoreStatus, roster: Roster) -> bool:
        """Return whether the store had a forced recovery or a restore since the roster's generation began."""
        return status.store_id not in ("", roster.cluster.store_id)

    async def _sync(self, certificate: str, mesh_key: str) -> None:
        """Read the roster, write this node's record if it is out of date, and adopt the result."""
        stored_roster = await self._records.roster()
        status = await self._store_status()  # after the read, so that it never describes an earlier store

        def desired_roster(roster: Roster) -> Roster:
            return self._desired_roster(roster, self._local_record(roster, certificate, mesh_key), status)

        if desired_roster(stored_roster) != stored_roster:
            stored_roster = await self._records.update(desired_roster)
        if self._retire_if_excluded(
            rosters.membership_status(stored_roster, self._config.host_id, self.uuid), "the store"
        ):
            return
        if stored_roster.cluster.generation != self.roster.cluster.generation:
            log.info("cluster %s, generation %s", stored_roster.cluster.id, stored_roster.cluster.generation)
        await self._update_roster(lambda _: stored_roster)
        for node in stored_roster.nodes.values():
            if node.is_superseded:
                await self._revoke(node)

    def _local_record(self, stored_roster: Roster, certificate: str, mesh_key: str) -> Node:
        config = self._config
        known_roster = stored_roster if stored_roster.cluster.id else self.roster  # the store may have been lost
        local_node = rosters.with_addresses(known_roster, self.roster.nodes.values()).nodes.get(config.host_id)
        if local_node is None or local_node.uuid != self.uuid:
            local_node = Node(id=config.host_id, uuid=self.uuid, address=config.host_ip, joined_at=clock.now_s())
        endpoint = mesh.endpoint(f"{config.external_ip}:{config.mesh_port}", local_node.endpoint) if mesh_key else ""
        return replace(
            rosters.with_new_address(local_node, config.host_ip),
            certificate=certificate,
            mesh_key=mesh_key,
            endpoint=endpoint,
        )

    def _desired_roster(self, stored_roster: Roster, local_node: Node, status: StoreStatus) -> Roster:
        """Return the stored roster with the changes that this node is responsible for."""
        if not stored_roster.cluster.id:  # a new cluster, or every member lost its store
            known_cluster = self.roster.cluster
            cluster = replace(
                next_generation(known_cluster), id=known_cluster.id or identity.new_id(), store_id=status.store_id
            )
            return rosters.with_node(
                replace(stored_roster, cluster=cluster, nodes=self.roster.nodes | stored_roster.nodes), local_node
            )
        if self._is_new_store(status, stored_roster):
            cluster = replace(next_generation(stored_roster.cluster), store_id=status.store_id)
            return rosters.after_forced_recovery(
                stored_roster, local_node, [member.id for member in status.members], cluster
            )
        membership = rosters.membership_status(stored_roster, local_node.id, local_node.uuid)
        if membership == "replaced" and len(stored_roster.nodes) == 1:
            # The only node of an external etcd was reinstalled. No other node could remove its predecessor.
            stored_roster = rosters.without_node(stored_roster, stored_roster.nodes[local_node.id])
            return rosters.with_node(replace(stored_roster, cluster=next_generation(stored_roster.cluster)), local_node)
        return rosters.with_node(stored_roster, local_node) if membership in ("member", "unknown") else stored_roster

    async def remove(self, node: Node) -> None:
        """Record that a node was removed, and deregister its services. Raises `Unavailable`."""
        await self._revoke(node)  # first, so that a retry of an interrupted removal still finds the node
        stored_roster = await self._records.update(lambda roster: rosters.without_node(roster, node))
        await self._update_roster(lambda _: stored_roster)

    async def _revoke(self, node: Node) -> None:
        """Revoke the lease of a node's services, and its jobs' access to the store. Raises `Unavailable`."""
        instance = await self._store.get(_HOST_INSTANCES_PREFIX + node.id)
        if instance is not None and instance.lease:
            with contextlib.suppress(LeaseNotFound):
                await self._store.lease_revoke(instance.lease)
        await self._store.txn([], [Delete(f"{tls_identity.GRANTS_PREFIX}{node.id}/", is_prefix=True)])

    # The peers

    async def _serve_peers(self) -> None:
        async def on_greeting(node: Node) -> None:
            if rosters.with_addresses(self.roster, [node]) != self.roster:
                log.info("node %s is now at %s", node.id, node.address)
                await self._update_roster(lambda roster: rosters.with_addresses(roster, [node]))

        await self._has_peers.wait()
        await self._ensure_keys()
        await roster_exchange.serve(self._config, lambda: self.roster, on_greeting)

    async def _follow_peers(self) -> float | None:
        """Greet every peer once, and keep greeting those that are down.

        While the store cannot be read, all peers are greeted in every round.
        """
        if not self._has_peers.is_set():
            return None
        await self._ensure_keys()
        peers, is_store_readable = self._peers(), False
        # The first round does not wait for the store, because a superseded node must not start a second cluster.
        if self._has_greeted:
            with contextlib.suppress(ServiceError):
                await self._store.get(_HOST_INSTANCES_PREFIX + self._config.host_id)  # fails without a quorum
                up_ids = {instance.id for instance in await self._services.instances(HOST_SERVICE)}
                peers = [node for node in peers if node.id not in up_ids or node.uuid not in self._greeted_uuids]
                is_store_readable = True
        await self._greet(peers, is_store_readable=is_store_readable)
        self._has_greeted = True
        return _GREETING_INTERVAL_S if peers else clock.until_tick_s(_PEER_CHECK_INTERVAL_S)

    def _peers(self) -> list[Node]:
        return [node for node in self.roster.members.values() if node.uuid != self.uuid and node.certificate]

    async def _greet(self, peers: list[Node], *, is_store_readable: bool) -> None:
        local_node = self.roster.nodes.get(self._config.host_id)
        if local_node is None:
            return
        peers = random.sample(peers, min(len(peers), _GREETINGS_MAX))
        replies = await asyncio.gather(*(roster_exchange.greet(self._config, local_node, peer) for peer in peers))
        responses = [(peer, reply) for peer, reply in zip(peers, replies, strict=True) if reply is not None]
        for peer, reply in responses:
            self._greeted_uuids.add(peer.uuid)
            if reply.roster is not None:
                await self._merge(reply.roster, is_store_readable=is_store_readable)
        for peer, reply in responses:
            # Checked after merging, because another reply may have shown that this peer was itself removed.
            if rosters.membership_status(self.roster, peer.id, peer.uuid) == "member":
                self._retire_if_excluded(reply.membership_status, f"node {peer.id}")

    async def _merge(self, peer_roster: Roster, *, is_store_readable: bool) -> None:
        def merge_rosters(local_roster: Roster) -> Roster:
            is_same_store = (peer_roster.cluster.id, peer_roster.cluster.store_id) == (
                local_roster.cluster.id,
                local_roster.cluster.store_id,
            )
            if not is_store_readable and is_same_store and peer_roster.revision > local_roster.revision:
                self.resync()  # the store is authoritative
                return peer_roster
            return rosters.with_addresses(local_roster, peer_roster.nodes.values())

        await self._update_roster(merge_rosters)
