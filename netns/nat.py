"""NAT and firewall of one node: what is published to whom, as one interface with two backends.

`nat_nft` has a table of its own through libnftables, `nat_legacy` chains of its own through python-iptables;
`nat_backends` chooses. Rules carry the job id; other rules are never changed. Called by
`hostd.runtime.network.manager`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Literal, Protocol

Backend = Literal["nft", "legacy"]
Transport = Literal["tcp", "udp"]

METADATA = ("169.254.0.0/16", "168.63.129.16/32", "100.100.100.200/32")
"""Where clouds serve a machine's secrets (most of them link-local, Azure, Alibaba); jobs need a permission."""
JOB_SOURCE_PORTS = range(16384, 32768)
"""The source ports of jobs' TCP and UDP traffic after NAT. Other nodes use them to tell a job from its host.

The range is below Linux's default ephemeral range and must be the same on all nodes.
"""
_JOB_ID = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")
_NAME = re.compile(r"[a-z][a-z0-9_]{0,14}")


@dataclass(frozen=True, kw_only=True)
class Publication:
    """One port of one job: `number` on every address of the host leads to `address:number`.

    Without `address` the job is on the host's network: nothing is translated, the firewall opens the port.
    `is_public` opens it to everyone; otherwise only members and local jobs reach it.
    """

    job_id: str
    number: int
    protocol: Transport = "tcp"
    address: IPv4Address | None = None
    is_public: bool = False

    def __post_init__(self) -> None:
        if not _JOB_ID.fullmatch(self.job_id) or not 1 <= self.number <= 65535:
            raise ValueError(f"publication of job {self.job_id!r} port {self.number}")


@dataclass(frozen=True, kw_only=True)
class Client:
    """The address of a job with rules of its own.

    `reads_metadata` opens `METADATA` to it, `reaches_store` this host's store. `mac` holds the frames of this sender to
    this address, for a job that can write any packet; that they bear this sender's address is the bridge's business
    (`netns.links`).
    """

    address: IPv4Address
    reads_metadata: bool = False
    reaches_store: bool = False
    mac: str = ""


@dataclass(frozen=True, kw_only=True)
class NatConfig:
    """What the skeleton of rules depends on. `name` marks all that is ours (`hostd` → table `hostd`, chains `HOSTD-*`).

    Jobs may reach `gateway_ports` (udp and tcp) on the gateway, and those that are granted it the `store` (an address
    of this host, and a port); any other port of the host only if published. Nobody but they and the host reaches the
    gateway's address. `guarded_ports` (tcp) of other members are closed to all jobs, `member_ports` (tcp) of this
    host to all but members. A job has at most `flows_max` tracked flows that it began itself: the machine's table of
    them is shared by all, and so are `JOB_SOURCE_PORTS`.

    Jobs of other members reach only this host's published ports. Jobs of this host cannot open connections to
    `blocked_networks`, except to members' addresses.
    """

    name: str
    bridge: str
    subnet: IPv4Network
    gateway_ports: tuple[int, ...] = (53,)
    store: tuple[IPv4Address, int] | None = None
    guarded_ports: tuple[int, ...] = ()
    member_ports: tuple[int, ...] = ()
    blocked_networks: tuple[IPv4Network, ...] = ()
    flows_max: int = len(JOB_SOURCE_PORTS) // 2

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name) or not re.fullmatch(r"[a-zA-Z0-9_.-]{1,15}", self.bridge):
            raise ValueError(f"nat name {self.name!r}, bridge {self.bridge!r}")


class Nat(Protocol):
    """The rules of one node. Every change is one transaction; a failed one leaves all as it was.

    Raises (all methods): KernelError.
    """

    @property
    def backend(self) -> Backend: ...

    async def ensure_base(self) -> None:
        """Bring the skeleton into place, keeping publications and members that are there already."""

    async def publish(self, publications: Iterable[Publication]) -> None:
        """Add publications, all or none; one that is there already is fine."""

    async def unpublish(self, job_id: str) -> None:
        """Remove all of a job's publications; an unknown job is fine."""

    async def publications(self) -> tuple[Publication, ...]:
        """Read back from the kernel what is published."""

    async def set_members(self, addresses: Iterable[IPv4Address]) -> None:
        """Replace the set of hosts that may reach ports that are not public."""

    async def members(self) -> frozenset[IPv4Address]:
        """Read the members back from the kernel."""

    async def set_clients(self, clients: Iterable[Client]) -> None:
        """Replace the addresses with rules of their own."""

    async def set_uplinks(self, devices: Iterable[str]) -> None:
        """Replace the devices from which only replies and connections to published (DNAT) ports are forwarded."""

    async def remove_all(self) -> None:
        """Remove everything that is ours; nothing there is fine."""

    def close(self) -> None:
        """Let go of the backend's resources; the rules stay."""
