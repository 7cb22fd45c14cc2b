"""The interface and types of a node's NAT and firewall rules.

There are two backends: `nat_nft` uses a dedicated nftables table, and `nat_legacy` uses dedicated iptables chains.
Port mappings are tagged with their job ID. Rules of other software are never changed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Literal, Protocol

NatBackend = Literal["nft", "legacy"]
Transport = Literal["tcp", "udp"]
SocketAddress = tuple[IPv4Address, int]

METADATA_NETWORKS = ("169.254.0.0/16", "168.63.129.16/32", "100.100.100.200/32")
"""Cloud metadata services (link-local for most clouds, then Azure and Alibaba). Blocked for jobs by default."""
JOB_FLOWS_MAX = 8192
"""Half of `JOB_SOURCE_PORTS`, so that one job cannot take all ports towards one destination."""
JOB_SOURCE_PORTS = range(16384, 32768)
"""The source ports of jobs' TCP and UDP traffic after NAT. Other nodes use them to distinguish a job from its host.

The range is below Linux's default ephemeral range and must be the same on all nodes.
"""
_JOB_ID_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")
_NAME_PATTERN = re.compile(r"[a-z][a-z0-9_]{0,14}")


@dataclass(frozen=True, kw_only=True)
class PortMapping:
    """A published port: traffic to `port` on any address of the host is forwarded to `address:port`.

    `address` is None for a job on the host network. The port is then opened in the firewall without translation.
    A port with `is_public` is open to all clients. Other ports are open only to cluster members and local jobs.
    """

    job_id: str
    port: int
    protocol: Transport = "tcp"
    address: IPv4Address | None = None
    is_public: bool = False

    def __post_init__(self) -> None:
        if not _JOB_ID_PATTERN.fullmatch(self.job_id) or not 1 <= self.port <= 65535:
            raise ValueError(f"invalid port mapping: job {self.job_id!r}, port {self.port}")


@dataclass(frozen=True, kw_only=True)
class AddressPolicy:
    """Firewall rules that apply to one job's address.

    Attributes:
        allow_metadata_access: Allow connections to `METADATA_NETWORKS`.
        allow_store_access: Allow connections to this host's store.
        mac: If set, drop frames from this MAC address that have another source IP address. This is for jobs that can
            forge packets. The bridge prevents them from forging the MAC address (see `netns.links`).
    """

    address: IPv4Address
    allow_metadata_access: bool = False
    allow_store_access: bool = False
    mac: str = ""


@dataclass(frozen=True, kw_only=True)
class PortGrant:
    """Lets the jobs at `addresses` reach `ports`, which are inclusive ranges. Neither may be empty."""

    addresses: tuple[IPv4Address, ...]
    ports: tuple[tuple[int, int], ...]


@dataclass(frozen=True, kw_only=True)
class IsolationRules:
    """Closes ports to the local jobs that have no grant for them.

    That applies to the inclusive TCP and UDP ranges `closed_ports` of local jobs and of `members`, and to
    `NatConfig.gateway_tcp_ports`. Every packet from the client is checked, so removing a grant ends open connections.

    A connection that `Nat.set_forwards` translates needs only one of `forward_grants`, for the port that it dialed.

    The jobs at `internal_addresses` can open only granted connections, and those to `NatConfig.gateway_ports`.
    Those at `outbound_addresses` also reach the Internet, but no other port of this node or of `members`, and not
    the `floating_address`.
    For both, `AddressPolicy.allow_store_access` still decides about the store, which a database server needs.

    The client's node filters, but knows only one address of each member. A node therefore also refuses other members'
    jobs that connect to `closed_ports` at any of its other addresses.
    """

    members: frozenset[IPv4Address]
    closed_ports: tuple[tuple[int, int], ...]
    grants: tuple[PortGrant, ...]
    forward_grants: tuple[PortGrant, ...] = ()
    internal_addresses: tuple[IPv4Address, ...] = ()
    outbound_addresses: tuple[IPv4Address, ...] = ()
    floating_address: IPv4Address | None = None

    @property
    def cluster_addresses(self) -> list[IPv4Address]:
        """The addresses that lead to a node."""
        return sorted(self.members.union(filter(None, [self.floating_address])))


@dataclass(frozen=True, kw_only=True)
class NatConfig:
    """The parameters of the base ruleset.

    Jobs reach only those ports of this host that are published or listed here. Jobs of other members reach only its
    published ports. The gateway address is reachable only from local jobs and the host itself.

    Attributes:
        name: Identifies the rules. `hostd` gives the table `hostd` or the chains `HOSTD-*`.
        gateway_ports: TCP and UDP ports on the gateway that all jobs can reach.
        gateway_tcp_ports: A range of TCP ports on the gateway that all jobs can reach.
        forward_ports: The TCP ports of the gateway that are kept for `Nat.set_forwards`. They never lead to a
            published port with the same number.
        store: The local address and port of the store, for jobs with `AddressPolicy.allow_store_access`.
        ports_closed_to_jobs: TCP ports of other members that are closed to jobs.
        member_ports: TCP ports of this host that are open only to members.
        blocked_networks: Networks that jobs cannot connect to. Members' addresses are exempt.
        flows_max: The maximum number of tracked outgoing flows per job. All jobs share the conntrack table and
            `JOB_SOURCE_PORTS`.
    """

    name: str
    bridge: str
    subnet: IPv4Network
    gateway_ports: tuple[int, ...] = (53,)
    gateway_tcp_ports: range = range(0)
    forward_ports: range = range(0)
    store: tuple[IPv4Address, int] | None = None
    ports_closed_to_jobs: tuple[int, ...] = ()
    member_ports: tuple[int, ...] = ()
    blocked_networks: tuple[IPv4Network, ...] = ()
    flows_max: int = JOB_FLOWS_MAX

    def __post_init__(self) -> None:
        if not _NAME_PATTERN.fullmatch(self.name) or not re.fullmatch(r"[a-zA-Z0-9_.-]{1,15}", self.bridge):
            raise ValueError(f"invalid NAT name {self.name!r} or bridge name {self.bridge!r}")


class Nat(Protocol):
    """The NAT and firewall rules of one node.

    Each change to a table is one transaction. All methods raise `KernelError` on failure.
    """

    @property
    def backend(self) -> NatBackend: ...

    def watch(self, on_change: Callable[[], None], on_iptables_change: Callable[[], None]) -> None:
        """Until `close`, report when another program changes the node's rules, or iptables' filter table.

        Call this before `ensure_base_rules`. Legacy iptables has no such events, so that backend never reports any.
        """

    async def ensure_base_rules(self) -> None:
        """Install or repair the base ruleset, preserving existing port mappings and members."""

    async def publish(self, mappings: Iterable[PortMapping]) -> None:
        """Add port mappings. Mappings that already exist are skipped."""

    async def unpublish(self, job_id: str) -> None:
        """Remove all port mappings of a job. Does nothing for an unknown job."""

    async def set_mappings(self, mappings: Iterable[PortMapping]) -> None:
        """Replace all port mappings. Each protocol and port may occur once."""

    async def mappings(self) -> tuple[PortMapping, ...]:
        """Read the current port mappings from the kernel."""

    async def set_members(self, addresses: Iterable[IPv4Address]) -> None:
        """Replace the set of hosts that may reach ports that are not public."""

    async def members(self) -> frozenset[IPv4Address]:
        """Read the current members from the kernel."""

    async def set_policies(self, policies: Iterable[AddressPolicy]) -> None:
        """Replace all per-address policies."""

    async def set_isolation(self, rules: IsolationRules | None) -> None:
        """Replace the isolation rules, or remove them. `ensure_base_rules` preserves them."""

    async def set_forwards(self, servers: Mapping[int, SocketAddress]) -> None:
        """Replace the servers that the gateway's `forward_ports` lead to, for local jobs and the host.

        Open connections keep their server. `ensure_base_rules` preserves the forwards.
        """

    async def set_uplinks(self, devices: Iterable[str]) -> None:
        """Replace the devices from which only replies and connections to published (DNAT) ports are forwarded."""

    async def set_epochs(self, epochs: Iterable[int]) -> None:
        """Drop all packets from and to the bridge while its device group is neither 0 nor one of `epochs`.

        Call this after all other rules are in place. It fails with EAGAIN if it notices that another program has
        changed them since `ensure_base_rules`.
        """

    async def remove_all(self) -> None:
        """Remove all of the node's rules, if there are any."""

    def close(self) -> None:
        """Release the backend's resources. The rules stay in place."""
