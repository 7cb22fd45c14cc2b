"""The launch step that gives a job its network, using a small pool of preconfigured namespaces.

This module manages the node's bridge, addresses, ports, NAT rules and sysctls, and repairs them when the kernel
reports a change.

A rule set that the operator once saved can be loaded at any time, and may give a job the rights of its address's former
owner. The rules therefore pass the bridge's packets only in their own *epoch*. That is a random number which is also
the bridge's device group, and so outlasts a reload. A new epoch begins whenever older rules could allow too much: when
hostd starts, when the policy or the members change, and before a job starts that reuses an address or is restricted.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import msgspec

from discovery.clock import monotonic_s, until_tick_s
from discovery.kit.supervisor import Supervisor
from discovery.types import CLIENT_HOSTS_DIR
from discovery.wire.errors import Unavailable
from hostd.config import HostdConfig
from hostd.errors import HostFull
from hostd.runtime.network import subnet
from hostd.runtime.network.internal_routes import InternalRouteForwarder
from hostd.runtime.network.isolation import JobIsolation
from hostd.runtime.network.link_forwarder import LinkForwarder
from hostd.runtime.network.ports import PortAllocator
from hostd.runtime.spawner.client import Spawner
from hostd.types.network import APP_PORTS, PROXY_PORTS, ROUTE_PORTS, JobLink, Port, link_hosts
from netns import nat_legacy, nat_nft, sysctls
from netns.addresses import AddressPool
from netns.errors import KernelError, PoolExhausted
from netns.events import LinkEvents
from netns.firewalls import Firewalls
from netns.links import Links, device_mtu, mac_address, open_links
from netns.nat import JOB_SOURCE_PORTS, AddressPolicy, Nat, NatConfig, PortMapping, Transport
from netns.nat_backends import open_nat
from netns.redirect import redirect

_log = logging.getLogger(__name__)

_LEGACY_REPAIR_INTERVAL_S = 60.0  # legacy iptables has no change events, and a repair takes 100 ms
_SYSCTL_CHECK_INTERVAL_S = 10.0  # only ip_forward has a change event
_REPAIR_ATTEMPTS = 3  # a reload can interrupt a repair
_BRIDGE_FILTER_SYSCTL = "bridge/bridge-nf-call-iptables"
_SWEEP_INTERVAL_S = 60.0  # listing the links of 500 jobs takes 20 ms, and orphaned links only waste memory
_VETH_DELETION_TIMEOUT_S = 2.0
_DEFAULT_MTU_BYTES = 1500
_MEMORY_PER_FLOW_BYTES = 64 * 1024  # ten flows for each connection that the router accepts
_TRACKED_FLOWS_MAX = 2**21  # eight for each bucket of the kernel's default hash table
_ROUTES_JOB_IDS = {"tcp": "tcp.routes", "udp": "udp.routes"}
"""The pseudo job IDs that own the ports of routes. Real job IDs contain no dot."""
_PENDING_DELETIONS_MAX = 64
"""The maximum number of namespaces queued for deletion. Beyond that, `undo` deletes the namespace itself."""

NamespaceSetup = Callable[[int], Awaitable[None]]
"""Installs a job's own rules, given the descriptor of its new namespace."""


class NetworkState(msgspec.Struct, frozen=True, kw_only=True):
    """A job's network resources, as saved in hostd's job store.

    Attributes:
        netns_name: The name of the namespace and its veth, or None for a job on the host network.
        ip: The address at which this host reaches the job. On the host network, this is the host's address.
        host_ports: The published port numbers, in the order of `ports`.
        ports: The ports that the job's spec requests.
        needs_anti_spoofing: The job can forge packets, so the firewall restricts it to its own source address.
    """

    netns_name: str | None
    ip: str
    host_ports: tuple[int, ...]
    ports: tuple[Port, ...] = ()
    allow_metadata_access: bool = False
    needs_anti_spoofing: bool = False
    allow_store_access: bool = False

    def policy(self) -> AddressPolicy | None:
        """Return the firewall policy for this job's address, or None if the default rules apply."""
        if not self.netns_name or not (
            self.allow_metadata_access or self.needs_anti_spoofing or self.allow_store_access
        ):
            return None
        address = IPv4Address(self.ip)
        mac = mac_address(address) if self.needs_anti_spoofing else ""
        return AddressPolicy(
            address=address,
            allow_metadata_access=self.allow_metadata_access,
            allow_store_access=self.allow_store_access,
            mac=mac,
        )

    def mappings(self, job_id: str) -> tuple[PortMapping, ...]:
        """Return the port mappings of this job."""
        address = IPv4Address(self.ip) if self.netns_name else None
        return tuple(
            PortMapping(job_id=job_id, port=number, protocol=port.protocol, address=address, is_public=port.is_public)
            for port, number in zip(self.ports, self.host_ports, strict=True)
        )


@dataclass(frozen=True)
class _NetworkNamespace:
    """A configured network namespace. Its veth on the host has the same name."""

    name: str
    address: IPv4Address


class NetworkStep:
    """Manages the networking of this node's jobs."""

    def __init__(self, config: HostdConfig, spawner: Spawner, members: Iterable[IPv4Address] = ()) -> None:
        """Create the step. `config` must contain the host's address and the subnet that was selected at startup."""
        self._spawner = spawner
        self._config = config
        self._subnet = IPv4Network(config.subnet)
        self._gateway = IPv4Interface(f"{config.gateway}/{self._subnet.prefixlen}")
        self.link_forwarder = LinkForwarder(self._gateway.ip)
        self._hosts_dir = Path(config.discovery_socket).with_name(CLIENT_HOSTS_DIR)
        self.isolation = JobIsolation(config)
        self.internal_routes = InternalRouteForwarder(
            config, self.link_forwarder, self._job_addresses, lambda: self._with_repair(self._set_forwards)
        )
        self._host_ip = IPv4Address(config.host_ip)
        self._link_prefix = f"{config.bridge[:6]}-"  # link names have at most 15 characters, and 8 are random
        self._addresses = AddressPool(self._subnet, start=secrets.randbelow(self._subnet.num_addresses))
        self._ports = PortAllocator(config.port_low, config.port_high)
        self._jobs: dict[str, NetworkState] = {}
        self._route_mappings: list[PortMapping] = []
        self._pool: deque[_NetworkNamespace] = deque()
        self._pending_deletion: deque[_NetworkNamespace] = deque()
        self._is_running = False
        self._spawner_death_count = 0
        self._reconciled_death_count = 0
        self._swept_at_s = monotonic_s()
        self._wake: Callable[[], None] = lambda: None
        self._wake_rules = self._wake_links = self._wake_firewalls = self._wake
        self._members: frozenset[IPv4Address] = frozenset((self._host_ip, *members))
        self._mtu_bytes = _DEFAULT_MTU_BYTES
        self._uplinks: frozenset[str] = frozenset()
        self._rules_lock = asyncio.Lock()
        self._is_repair_due = False
        self._has_adopted_jobs = False
        self._retired_addresses: set[IPv4Address] = set()  # of the jobs that ended in this epoch
        self._orphaned_links: frozenset[str] = frozenset()
        self._names_being_created: set[str] = set()
        self._resources = AsyncExitStack()
        self._nat: Nat | None = None
        self._links: Links | None = None
        self._firewalls: Firewalls | None = None
        self._logged_problems: tuple[str, ...] = ()

    @property
    def backend(self) -> str:
        """The NAT backend in use: `nft` or `legacy`."""
        return self._connections[1].backend

    @property
    def _connections(self) -> tuple[Links, Nat]:
        if self._links is None or self._nat is None:
            raise Unavailable("the host's network is not up yet")
        return self._links, self._nat

    async def prepare(self) -> None:
        """Set up the firewall rules, the bridge and the sysctls. Call this first. It is idempotent.

        The rules are installed before forwarding is enabled, so that no packet is forwarded unfiltered.

        Raises:
            NatUnavailable: The NAT backend cannot be used.
            KernelError: The kernel rejected a change.
        """
        if self._nat is None:
            self._nat = open_nat(_nat_config(self._config), self._config.nat_backend)  # type: ignore[arg-type]
            self._resources.callback(self._nat.close)
            self._nat.watch(self._request_repair, lambda: self._wake_firewalls())
        if self._firewalls is None:
            self._firewalls = Firewalls(self._config.nat_name, self._config.bridge)
            self._resources.callback(self._firewalls.close)
        if self._links is None:
            self._links = await self._resources.enter_async_context(open_links())
            self._resources.callback(LinkEvents(self._link_prefix, lambda: self._wake_links()).close)
        await self._ensure_kernel_state()
        sysctls.ensure_once(_preferred_sysctls(), _sysctl_backup_file(self._config))

    async def _ensure_kernel_state(self) -> None:
        """Make the kernel's bridge, firewall rules and sysctls match the desired state."""
        await self._ensure_links()
        await self._ensure_rules()
        await self._ensure_sysctls()
        await self._ensure_firewalls()

    async def _ensure_links(self) -> None:
        """Follow the host's MTU and uplinks. Running jobs keep their MTU, and rely on the MSS clamp and on ICMP."""
        links, _ = self._connections
        egress_mtu_bytes = await links.egress_mtu() or self._mtu_bytes  # The default route may be gone for a moment.
        mtu_bytes = min(egress_mtu_bytes, device_mtu(self._config.mesh_device) or egress_mtu_bytes)
        if mtu_bytes != self._mtu_bytes:
            self._mtu_bytes = mtu_bytes
            self._pending_deletion.extend(self._pool)
            self._pool.clear()
            self._wake()
        if mtu_bytes > device_mtu(self._config.bridge):  # A port silently drops frames above its own MTU.
            port_names = (name for _, name in socket.if_nameindex() if name.startswith(self._link_prefix))
            mtu_bytes = min([mtu_bytes, *filter(None, map(device_mtu, port_names))])
        await links.ensure_bridge(self._config.bridge, self._gateway, mtu_bytes)
        addresses = {namespace.name: namespace.address for namespace in self._pool}
        addresses |= {job.netns_name: IPv4Address(job.ip) for job in self._jobs.values() if job.netns_name}
        if reattached_names := await links.reattach(self._config.bridge, addresses):
            _log.warning("another program changed the bridge; attached %d ports again", len(reattached_names))
        uplinks = await self._find_uplinks(links)
        if uplinks != self._uplinks or reattached_names:  # A new bridge has no epoch.
            self._uplinks = uplinks
            self._request_repair()

    async def _ensure_sysctls(self) -> None:
        """Set the required sysctls. Other bridges keep the filtering that `bridge-nf-call-iptables` gave them."""
        links, _ = self._connections
        required, backup_file = _required_sysctls(self._config), _sysctl_backup_file(self._config)
        if sysctls.original_value(_BRIDGE_FILTER_SYSCTL, backup_file) == "1":
            for name in await links.filter_bridges(self._config.bridge, self._link_prefix):
                _log.info("set nf_call_iptables on bridge %s, in place of the global bridge-nf-call-iptables", name)
        for name, value in sysctls.deviations(required).items() if self._is_running else ():
            _log.warning("another program set net.%s to %r; restoring what jobs need", name.replace("/", "."), value)
        sysctls.ensure(required, backup_file)

    async def _ensure_firewalls(self) -> None:
        """Let jobs and the other nodes pass the host's iptables rules, such as ufw's."""
        config = self._config
        ports: set[tuple[Transport, int]] = {("tcp", port) for port in (*config.member_ports, config.peer_port)}
        if config.api_listen:
            ports.add(("udp", int(config.api_listen.rpartition(":")[2])))  # the nodes' probes
        assert self._firewalls is not None
        await self._firewalls.ensure(self._members - {self._host_ip}, ports)

    def _request_repair(self) -> None:
        self._is_repair_due = True
        self._wake_rules()

    async def begin_epoch(self) -> None:
        """Rewrite the rules from the current policy and jobs, and invalidate saved ones. Raises `KernelError`."""
        retired_addresses = set(self._retired_addresses)
        await self._ensure_rules(is_new_epoch=True)
        self._retired_addresses -= retired_addresses

    async def _ensure_rules(self, *, is_new_epoch: bool = False) -> None:
        """Rewrite all rules, whatever the kernel has now."""
        async with self._rules_lock:
            for attempt in range(1, _REPAIR_ATTEMPTS + 1):
                may_have_had_gap, self._is_repair_due = self._is_repair_due or not is_new_epoch, False
                try:
                    await self._write_rules(is_new_epoch)
                    if may_have_had_gap:
                        with suppress(KernelError):  # Jobs also work on a kernel without conntrack's netlink module.
                            await self._connections[0].flush_untranslated_flows(self._subnet)
                    return
                except BaseException as error:
                    self._request_repair()
                    if attempt == _REPAIR_ATTEMPTS or not isinstance(error, KernelError):
                        raise

    async def _write_rules(self, is_new_epoch: bool) -> None:
        """Restrictions come before the translations that they restrict, and the epoch comes last."""
        links, nat = self._connections
        await nat.ensure_base_rules()
        self.isolation.forget_installed_rules()
        await self._install_isolation()
        if await nat.members() != self._members:
            await nat.set_members(self._members)
        await nat.set_uplinks(self._uplinks)
        if not self._has_adopted_jobs and not self._jobs:  # After a restart, the running jobs keep their rules.
            return
        await self._set_policies(nat)
        await self._set_forwards()
        has_udp_ports = any(mapping.protocol == "udp" for mapping in self._desired_mappings())
        old_mappings = frozenset(await nat.mappings() if has_udp_ports else ())
        await nat.set_mappings(self._desired_mappings())
        old_epoch = await links.device_group(self._config.bridge)
        epoch = 1 + secrets.randbelow(2**31 - 1) if is_new_epoch or not old_epoch else old_epoch
        await nat.set_epochs({old_epoch, epoch})
        if epoch != old_epoch:
            await links.set_device_group(self._config.bridge, epoch)
        await self._flush_udp_flows(m for m in self._desired_mappings() if m not in old_mappings)

    async def _find_uplinks(self, links: Links) -> frozenset[str]:
        """Return the devices from which the host must not forward, unless it was a router before hostd started."""
        if sysctls.original_value("ipv4/ip_forward", _sysctl_backup_file(self._config)) != "0":
            return frozenset()
        addresses = (self._config.host_ip, self._config.external_ip)
        return await links.uplinks(addresses, self._link_prefix) | {self._config.mesh_device}

    async def _install_isolation(self) -> None:
        await self.isolation.install(self._connections[1], self._members)

    def _job_addresses(self) -> dict[str, IPv4Address]:
        return {job_id: IPv4Address(state.ip) for job_id, state in self._jobs.items() if state.netns_name}

    async def _set_forwards(self) -> None:
        await self._connections[1].set_forwards(self.internal_routes.forwards())

    async def _set_policies(self, nat: Nat) -> None:
        await nat.set_policies(policy for state in self._jobs.values() if (policy := state.policy()))

    async def _publish(self, mappings: Iterable[PortMapping]) -> None:
        new_mappings = tuple(mappings)
        await self._connections[1].publish(new_mappings)
        await self._flush_udp_flows(new_mappings)

    async def _flush_udp_flows(self, new_mappings: Iterable[PortMapping]) -> None:
        """Make existing clients follow new mappings."""
        for mapping in new_mappings:
            if mapping.protocol == "udp" and mapping.address is not None:
                await self._connections[0].flush_udp_flows(mapping.port, keep=mapping.address)

    def _desired_mappings(self) -> list[PortMapping]:
        """Return the desired port mappings. A shared port is mapped to the job that started last."""
        job_mappings = (m for job_id, state in list(self._jobs.items()) for m in state.mappings(job_id))
        return list({(m.protocol, m.port): m for m in (*self._route_mappings, *job_mappings)}.values())

    async def reconcile(self, running_jobs: Mapping[str, NetworkState]) -> None:
        """Adopt `running_jobs` after a restart, and remove port mappings and namespaces that belong to no job."""
        for job_id, state in running_jobs.items():
            self._adopt(job_id, state)
        self._has_adopted_jobs = True
        addresses = {state.ip for state in self._jobs.values()}
        for path in self._hosts_dir.glob("*"):
            if path.name not in addresses:
                path.unlink()
        await self.begin_epoch()
        await self.find_problems()
        pooled_namespaces = list(self._pool)  # namespaces created during the listing may be missing from it
        existing_names = [name for name in (await self._spawner.listing()).netns if name.startswith(self._link_prefix)]
        self._discard_from_pool(
            [
                namespace
                for namespace in pooled_namespaces
                if namespace.name not in existing_names and namespace in self._pool
            ]
        )
        for name in set(existing_names) - self._names_in_use():
            await self._spawner.drop_netns(name)

    def discard_pool(self) -> None:
        """Empty the pool, because the spawner that held its namespaces died. The next one is then reconciled."""
        self._spawner_death_count += 1
        self._discard_from_pool(list(self._pool))

    def _discard_from_pool(self, namespaces: Iterable[_NetworkNamespace]) -> None:
        for namespace in namespaces:
            self._pool.remove(namespace)
            self._addresses.release(namespace.address)
        self._wake()

    def _adopt(self, job_id: str, state: NetworkState) -> None:
        if job_id in self._jobs:
            return
        self._ports.adopt(job_id, state.ports, state.host_ports)
        if state.netns_name:
            self._addresses.reserve(IPv4Address(state.ip))
            self._ports.bind(job_id, state.ports)
        self._jobs[job_id] = state

    def _names_in_use(self) -> set[str]:
        """Return the names of all namespaces and veths that are in use, in the pool or being created."""
        job_names = {state.netns_name for state in self._jobs.values() if state.netns_name}
        return job_names | {namespace.name for namespace in self._pool} | self._names_being_created

    def start(self, supervisor: Supervisor) -> None:
        """Refill the pool and repair the kernel's network state."""
        self._is_running = True
        self._wake = supervisor.loop("network maintenance", self._maintain).wake
        self._wake_rules = supervisor.loop("firewall repair", self._repair_rules).wake
        self._wake_links = supervisor.loop("host network settings", self._follow_host).wake
        self._wake_firewalls = supervisor.loop("other firewalls", self._ensure_firewalls).wake
        supervisor.every("sysctl check", _SYSCTL_CHECK_INTERVAL_S, self._check_sysctls)
        supervisor.on_cancel(self._on_stopped)

    def _on_stopped(self) -> None:
        self._is_running = False

    async def _maintain(self) -> float:
        if (death_count := self._spawner_death_count) != self._reconciled_death_count:
            await self.reconcile({})
            self._reconciled_death_count = death_count
        await self._delete_pending_namespaces()
        await self._fill_pool()
        if monotonic_s() - self._swept_at_s >= _SWEEP_INTERVAL_S:
            await self._remove_orphaned_links()
            await self.find_problems()
            self._swept_at_s = monotonic_s()
        return max(0.0, self._swept_at_s + _SWEEP_INTERVAL_S - monotonic_s())

    async def _repair_rules(self) -> float | None:
        is_legacy = self.backend == "legacy"
        if self._is_repair_due or is_legacy:
            await self._ensure_rules()
        return until_tick_s(_LEGACY_REPAIR_INTERVAL_S) if is_legacy else None

    async def _follow_host(self) -> float | None:
        await self._ensure_links()
        await self._ensure_sysctls()
        has_smaller_ports = device_mtu(self._config.bridge) < self._mtu_bytes
        return _SWEEP_INTERVAL_S if has_smaller_ports else None

    async def _check_sysctls(self) -> None:
        if sysctls.deviations(_required_sysctls(self._config)):
            self._wake_links()

    async def _delete_pending_namespaces(self) -> None:
        """Delete the namespaces of exited jobs and free their addresses."""
        while self._pending_deletion:
            namespace = self._pending_deletion.popleft()
            try:
                await self._spawner.drop_netns(namespace.name)
            except BaseException:
                self._pending_deletion.appendleft(namespace)
                raise
            self._addresses.release(namespace.address)

    async def _fill_pool(self) -> None:
        while len(self._pool) < self._config.netns_pool_count:
            try:
                self._pool.append(await self._create_namespace())
            except HostFull:  # no address is free; the pool is refilled when a job exits
                return

    async def _remove_orphaned_links(self) -> None:
        """Remove veths that are orphaned in two consecutive sweeps. The kernel deletes veths with a delay."""
        links, _ = self._connections
        veth_names = {name for _, name in socket.if_nameindex() if name.startswith(self._link_prefix)}
        orphans = veth_names - self._names_in_use()
        if orphans:  # checking bridge membership costs 0.5 ms of CPU time per link
            orphans &= await links.bridge_ports(self._config.bridge)
        for name in orphans & self._orphaned_links:
            _log.warning("removing orphaned link %s", name)
            await links.remove(name)
        self._orphaned_links = frozenset(orphans)

    async def _create_namespace(self, uid_base: int = 0, setup: NamespaceSetup | None = None) -> _NetworkNamespace:
        """Create a namespace and connect it to the bridge. It is owned by the user namespace of `uid_base`."""
        links, _ = self._connections
        try:
            address = self._addresses.allocate()
        except PoolExhausted:
            await self._delete_pending_namespaces()
            try:
                address = self._addresses.allocate()
            except PoolExhausted as error:
                raise HostFull(str(error), hint="stop some jobs, or give the host a larger subnet") from error
        namespace = _NetworkNamespace(self._link_prefix + secrets.token_hex(4), address)
        self._names_being_created.add(namespace.name)
        try:
            await self._connect(links, namespace, uid_base, setup)
        except BaseException:
            self._addresses.release(address)
            await self._spawner.drop_netns(namespace.name)
            raise
        finally:
            self._names_being_created.discard(namespace.name)
        return namespace

    async def _connect(
        self, links: Links, namespace: _NetworkNamespace, uid_base: int, setup: NamespaceSetup | None
    ) -> None:
        netns_fd, netlink_fd = await self._spawner.create_netns(namespace.name, uid_base)
        try:
            if setup:
                await setup(netns_fd)
        except BaseException:
            os.close(netns_fd)
            os.close(netlink_fd)
            raise
        address = IPv4Interface(f"{namespace.address}/{self._subnet.prefixlen}")
        await links.connect(namespace.name, self._config.bridge, netns_fd, netlink_fd, address, self._mtu_bytes)

    async def apply(
        self,
        job_id: str,
        ports: tuple[Port, ...],
        has_host_network: bool,
        *,
        app_id: str = "",
        is_confined: bool = False,
        job_links: tuple[JobLink, ...] = (),
        allow_metadata_access: bool = False,
        allow_store_access: bool = False,
        has_network_capabilities: bool = False,
        uid_base: int = 0,
    ) -> NetworkState:
        """Give a job a network namespace, an address and its published ports.

        A job with `has_network_capabilities` needs a namespace that is owned by its user namespace, which `uid_base`
        identifies (0 for the host's). Such a namespace is created on demand, which is slower than using the pool.

        Raises:
            PortTaken: A requested port is in use by another job or a host process.
            HostFull: No address or port is free.
            KernelError: The kernel rejected a change.
        """
        _, nat = self._connections
        if job_id in self._jobs:
            raise ValueError(f"job {job_id} already has a network")
        if app_id and not has_host_network:
            await (self.isolation.wait_for_confinement(app_id) if is_confined else self.isolation.wait_for_policy())
        try:
            numbers = self._ports.allocate(job_id, ports)
            setup = self._namespace_setup(job_id, zip(ports, numbers, strict=True), job_links)
            owner_uid_base = uid_base if has_network_capabilities else 0
            namespace = None if has_host_network else await self._acquire_namespace(owner_uid_base, setup)
            state = NetworkState(
                netns_name=namespace.name if namespace else None,
                ip=str(namespace.address if namespace else self._host_ip),
                host_ports=numbers,
                ports=ports,
                allow_metadata_access=allow_metadata_access,
                allow_store_access=allow_store_access,
                needs_anti_spoofing=has_network_capabilities,
            )
            self._jobs[job_id] = state
            if namespace is not None:
                self._ports.bind(job_id, ports)
                if job_links:
                    self._hosts_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
                    (self._hosts_dir / state.ip).write_text(link_hosts(job_links, ports, state.ip))
                self.isolation.add(job_id, app_id, namespace.address, is_confined=is_confined)
                if is_confined or has_network_capabilities or namespace.address in self._retired_addresses:
                    await self.begin_epoch()
                else:
                    await self._with_repair(self._install_isolation)
            if state.policy() is not None:
                await self._with_repair(lambda: self._set_policies(nat))
            await self._with_repair(lambda: self._publish(state.mappings(job_id)))
        except BaseException:
            await self.undo(job_id)
            raise
        return state

    def _namespace_setup(
        self, job_id: str, published_ports: Iterable[tuple[Port, int]], job_links: tuple[JobLink, ...]
    ) -> NamespaceSetup | None:
        """Return None if the job needs no rules of its own, and can therefore use a pooled namespace."""
        redirects = {(port.protocol, number): port.target for port, number in published_ports if port.target}

        async def setup(netns_fd: int) -> None:
            await redirect(netns_fd, redirects, self._gateway.ip if job_links else None)
            if job_links:
                await self.link_forwarder.apply(job_id, job_links, netns_fd)

        return setup if redirects or job_links else None

    async def _acquire_namespace(self, uid_base: int, setup: NamespaceSetup | None) -> _NetworkNamespace:
        if uid_base or setup:
            return await self._create_namespace(uid_base, setup)
        self._wake()
        return self._pool.popleft() if self._pool else await self._create_namespace()

    async def undo(self, job_id: str) -> None:
        """Release a job's network resources. Safe to call twice, or without `apply`."""
        links, nat = self._connections
        state = self._jobs.pop(job_id, None)
        self.link_forwarder.undo(job_id)
        self.isolation.remove(job_id)
        async with AsyncExitStack() as cleanup:  # runs every callback in reverse order, even if one fails
            cleanup.callback(self._ports.release, job_id)
            if state is not None and state.netns_name:
                namespace = _NetworkNamespace(state.netns_name, IPv4Address(state.ip))
                self._retired_addresses.add(namespace.address)
                # Leave the deletion to `run`, so that the job's exit does not wait for the spawner.
                if self._is_running and len(self._pending_deletion) < _PENDING_DELETIONS_MAX:
                    cleanup.callback(self._pending_deletion.append, namespace)
                    cleanup.callback(self._wake)
                else:
                    cleanup.callback(self._addresses.release, namespace.address)
                    cleanup.push_async_callback(self._spawner.drop_netns, namespace.name)
                cleanup.callback((self._hosts_dir / state.ip).unlink, missing_ok=True)
            for mapping in state.mappings(job_id) if state is not None else ():
                if mapping.protocol == "udp" and mapping.address is not None:
                    cleanup.push_async_callback(links.flush_udp_flows, mapping.port)
            if self.internal_routes.leads_to(job_id):
                cleanup.push_async_callback(self._with_repair, self._set_forwards)
            if state is None or state.host_ports:
                cleanup.push_async_callback(self._with_repair, lambda: nat.unpublish(job_id))
            if state is not None and state.policy() is not None:
                cleanup.push_async_callback(self._with_repair, lambda: self._set_policies(nat))
            numbers = state.host_ports if state is not None else ()
            if shared_mappings := [m for m in self._desired_mappings() if m.port in numbers]:
                cleanup.push_async_callback(self._publish, shared_mappings)

    async def set_members(self, addresses: Iterable[IPv4Address]) -> None:
        """Open non-public ports to these hosts. This host is always included."""
        old_members, self._members = self._members, frozenset(addresses) | {self._host_ip}
        if self._members != old_members or self._is_repair_due:
            await self.begin_epoch()
        await self._ensure_firewalls()

    async def set_route_ports(self, numbers: Iterable[int], protocol: Transport = "tcp") -> None:
        """Publish the ports of routes, so that jobs can reach them. The router's job spec does not list them."""
        _, nat = self._connections
        job_id = _ROUTES_JOB_IDS[protocol]
        self._route_mappings = [m for m in self._route_mappings if m.job_id != job_id] + [
            PortMapping(job_id=job_id, port=number, protocol=protocol, is_public=True) for number in numbers
        ]

        async def change() -> None:
            if any(m.job_id == job_id and m not in self._route_mappings for m in await nat.mappings()):
                await nat.unpublish(job_id)
            await self._publish(m for m in self._desired_mappings() if m.job_id == job_id)

        await self._with_repair(change)

    async def _with_repair(self, change: Callable[[], Awaitable[None]]) -> None:
        """Run `change`. If it fails, for example because a firewall reload flushed the rules, repair and retry once.

        Raises:
            KernelError: The retry also failed.
        """
        try:
            await change()
        except KernelError as error:
            _log.warning("failed to change the firewall rules; restoring them and retrying: %s", error)
            await self._ensure_kernel_state()
            await change()

    @property
    def pool_size(self) -> int:
        """The number of namespaces in the pool."""
        return len(self._pool)

    def address_usage(self) -> tuple[int, int]:
        """Return the number of job addresses in use, and their maximum."""
        return self._addresses.usage()

    def sysctls(self) -> dict[str, str]:
        """Return the current values of the sysctls that the node depends on."""
        values = {name: sysctls.read(name) for name in _required_sysctls(self._config) | _preferred_sysctls()}
        return {name.replace("/", "."): value for name, value in values.items() if value is not None}

    async def find_problems(self) -> tuple[str, ...]:
        """Describe subnet conflicts and blocked public ports, with their fixes. New problems are also logged."""
        links, _ = self._connections
        assert self._firewalls is not None
        await self._ensure_firewalls()
        in_use = await subnet.networks_in_use(links, self._config.bridge, self._members)
        subnet_problem = subnet.describe_problem(self._subnet, self._config.subnet_file, in_use)
        ports = {(m.protocol, m.port) for m in self._desired_mappings() if m.address is None and m.is_public}
        problems = tuple(filter(None, (subnet_problem, *self._firewalls.find_problems(ports))))
        for problem in problems:
            if problem not in self._logged_problems:
                _log.warning("%s", problem)
        self._logged_problems = problems
        return problems

    def firewall_fix(self, hooks: Collection[str]) -> str:
        """See `Firewalls.fix_for_jobs`."""
        assert self._firewalls is not None
        return self._firewalls.fix_for_jobs(hooks)

    async def close(self) -> None:
        """Close sockets and stop threads. The network stays configured for the next hostd process."""
        self._links = self._nat = self._firewalls = None
        self._ports.close()
        self.link_forwarder.close()
        await self._resources.aclose()

    async def teardown(self) -> None:
        """Remove the rules, namespaces and bridge, and restore the sysctls. Stop all jobs first."""
        try:
            for name in (await self._spawner.listing()).netns:
                if name.startswith(self._link_prefix):
                    await self._spawner.drop_netns(name)
        finally:
            self._pool.clear()
            await self.close()
            await remove_node_network(self._config)


async def remove_node_network(config: HostdConfig) -> None:
    """Remove the rules and links of the node with this configuration, and restore the sysctls.

    This is idempotent and needs no spawner. It waits briefly for the kernel to delete the veths of dying namespaces,
    and then deletes the remaining ones.
    """
    if nat_nft.is_active(config.nat_name):
        with closing(nat_nft.NftNat(_nat_config(config))) as nft:
            await nft.remove_all()
    if nat_legacy.is_active(config.nat_name):
        with closing(nat_legacy.LegacyNat(_nat_config(config))) as legacy:
            await legacy.remove_all()
    with closing(Firewalls(config.nat_name, config.bridge)) as firewalls:
        await firewalls.remove()
    async with open_links() as links:
        deadline_s = monotonic_s() + _VETH_DELETION_TIMEOUT_S
        while await links.bridge_ports(config.bridge) and monotonic_s() < deadline_s:
            await asyncio.sleep(0.02)
        for name in await links.bridge_ports(config.bridge):
            await links.remove(name)
        await links.remove(config.bridge)
        await links.remove(config.mesh_device)
    sysctls.restore(_sysctl_backup_file(config))


def _nat_config(config: HostdConfig) -> NatConfig:
    store, _, store_port = config.store_address.rpartition(":")
    return NatConfig(
        name=config.nat_name,
        bridge=config.bridge,
        subnet=IPv4Network(config.subnet),
        gateway_tcp_ports=PROXY_PORTS,
        forward_ports=ROUTE_PORTS,
        store=(IPv4Address(store), int(store_port)) if store else None,
        ports_closed_to_jobs=config.ports_closed_to_jobs,
        member_ports=config.member_ports,
        blocked_networks=tuple(IPv4Network(network) for network in config.blocked_networks.split(",") if network),
    )


def _sysctl_backup_file(config: HostdConfig) -> Path:
    """Return the file that holds the original sysctl values. It does not survive a reboot."""
    return config.run_dir / "network.json"


def _table_sizes() -> dict[str, int]:
    """Return the minimum limits of the kernel's machine-wide tables. An entry takes memory only while it exists.

    The default for tracked connections stops growing at 4 GiB. Every job has a neighbour entry for its gateway, and
    by default all namespaces together may have 1,024.
    """
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "netfilter/nf_conntrack_max": min(memory_bytes // _MEMORY_PER_FLOW_BYTES, _TRACKED_FLOWS_MAX),
        "ipv4/neigh/default/gc_thresh2": 4096,
        "ipv4/neigh/default/gc_thresh3": 8192,
    }


def _required_sysctls(config: HostdConfig) -> dict[str, sysctls.Transform]:
    """Return the sysctls without which jobs cannot work. They are restored if another program changes them.

    - `ip_local_reserved_ports` prevents the host from using these ranges as source ports. Other ranges are kept.
    - `bridge-nf-call-iptables` would treat translated traffic between two jobs as bridged, and port isolation would
      then drop it. A bridge can opt in to that setting, but not out of it.
    """
    automatic_ports = range(config.port_low, config.port_high + 1)
    return {
        "ipv4/ip_forward": sysctls.set_to("1"),
        "ipv4/ip_local_reserved_ports": sysctls.with_port_ranges(JOB_SOURCE_PORTS, automatic_ports, APP_PORTS),
        _BRIDGE_FILTER_SYSCTL: sysctls.set_to("0"),
    }


def _preferred_sysctls() -> dict[str, sysctls.Transform]:
    """Return the sysctls that are set once after a boot. The node also works with other values.

    - `tcp_migrate_req` moves pending connections from a closing listener to another one on the same port.
    - Without `nf_conntrack_tcp_be_liberal`, a segment outside the window is not translated. It then reaches the host,
      whose reset ends the connection (Kubernetes issue 117924).
    """
    return {
        "ipv4/tcp_migrate_req": sysctls.set_to("1"),
        "netfilter/nf_conntrack_tcp_timeout_close_wait": sysctls.set_to("3600"),
        "netfilter/nf_conntrack_tcp_be_liberal": sysctls.set_to("1"),
        **{name: sysctls.at_least(size) for name, size in _table_sizes().items() if sysctls.is_writable(name)},
    }
