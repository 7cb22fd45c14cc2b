"""Nodes and their membership: records, reports and joining."""

from __future__ import annotations

import re
from ipaddress import IPv4Address
from typing import Literal

import msgspec

from discovery.types import StoreMember
from discovery.wire.limits import NameStr, TextStr
from hostd.types.conditions import Condition


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a host.

    Other nodes reach the host at `host_ip`, and external clients at `external_ip`. The two differ only on a mesh.
    `network_problems` describes host settings that interfere with the jobs' network, each with a remedy.
    `version` is the release number, such as `0.2.0`. `version_id` is a hash of the installed source, and is empty if
    hostd runs from a checkout.

    `uuid` is the node's random ID. `cluster_id` never changes. `generation` is an opaque string that changes when the
    cluster has a forced recovery or a restore. Both are empty until a new cluster's store has started.
    """

    host_id: str
    uuid: str = ""
    cluster_id: str = ""
    generation: str = ""
    version: str
    version_id: str = ""
    host_ip: str
    external_ip: str = ""
    subnet: str
    bridge: str
    nat_backend: str
    cgroup_version: int
    running_job_count: int = msgspec.field(name="jobs_running")
    discovery: str
    gateway: str = ""
    run_dir: str = ""
    features: dict[str, str] = {}
    sysctls: dict[str, str] = {}
    network_problems: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A host that belongs to the cluster, whether it is up or not. It is stored in the table `NODES`.

    A node that `is_draining` gets no new jobs, and the controller moves its existing jobs. On a mesh, `mesh_key` is its
    WireGuard public key and `endpoint` is its UDP ADDRESS:PORT.

    `id` is the readable name, which a later node may reuse. `uuid` is the random identity, which is never reused.
    `certificate` is the PEM of the node's own key. `address_serial` counts its address changes. A node that
    `is_superseded` belongs to an earlier generation. It is listed until it is removed, but is not a member.
    """

    id: str
    uuid: str = ""
    address: str
    joined_at: float = 0.0
    is_draining: bool = False
    tags: dict[str, str] = {}
    mesh_key: str = ""
    endpoint: str = ""
    certificate: str = ""
    address_serial: int = 0
    is_superseded: bool = False


class FloatingAddress(msgspec.Struct, frozen=True):
    """The cluster's address for visitors: an IPv4 address, or with a hook also the name of a DNS record."""

    address: str
    has_hook: bool = False


class AddressHolder(msgspec.Struct, frozen=True):
    """The node that holds the floating address. It `has_traffic` once it has announced that, and its hook has run."""

    node: str
    has_traffic: bool = False


class ClusterRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of the cluster. All fields are empty before the first node has written it.

    `generation` is `NUMBER-RANDOM`. `store_id` is the Raft cluster in which the generation began, empty with an
    external etcd. `removed_nodes` are the most recently removed nodes, oldest first.
    """

    id: str = ""
    generation: str = ""
    store_id: str = ""
    removed_nodes: tuple[Node, ...] = ()


class ClusterLockRecord(msgspec.Struct, frozen=True):
    """The operation that has the cluster's lock. `value` is the text that the lock stores."""

    value: str
    operation: str
    node: str = ""
    since: str = ""


class ClusterVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The level of data that every node can read. See `hostd.cluster_version`."""

    number: int


class NodeVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster version that a node will always be able to read, and why that is not yet a higher one."""

    number: int
    waiting_for: str = ""


class Roster(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster and its nodes by name, as of a revision of the store."""

    cluster: ClusterRecord = ClusterRecord()
    nodes: dict[str, Node] = {}
    revision: int = 0

    @property
    def members(self) -> dict[str, Node]:
        """Return the nodes of the current generation by name."""
        return {name: node for name, node in self.nodes.items() if not node.is_superseded}


MembershipStatus = Literal["member", "removed", "superseded", "replaced", "unknown"]
"""A node's membership status in a cluster. `replaced` means that another node now has its name."""


class Greeting(msgspec.Struct, frozen=True, kw_only=True):
    """A node's current address, as it announces it to a peer."""

    address: NameStr
    address_serial: int

    def __post_init__(self) -> None:
        IPv4Address(self.address)


class GreetingReply(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's membership status and, for a member only, the peer's roster."""

    membership_status: MembershipStatus
    roster: Roster | None = None


class NodeStatus(Node, frozen=True, kw_only=True):
    """A node's status as observed by another node.

    `raft_role` is `leader`, `voter`, `learner` or empty. It is `external` if the cluster uses an external etcd.
    """

    is_up: bool = False
    raft_role: str = ""


DATABASE_RESTART_NOTICE = "Each database that restarts or moves will be unavailable briefly, and closes its sessions."
"""Printed by the commands that interrupt databases."""
DRILL_NOTICE = (
    "This cluster is a drill. It was restored without workers, schedules, alert channels, log drains, webhooks, "
    "ACME and access to a bucket."
)


class StoreView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster, read from the store by a node that is in contact with a quorum.

    `services` maps `hostd` and each platform service to the nodes where it is up. `controller_leader` is a node name,
    or empty. `problems` are the conditions stored in the table `PROBLEMS`.
    """

    is_external: bool = False
    members: tuple[StoreMember, ...]
    services: dict[str, tuple[str, ...]]
    controller_leader: str
    problems: tuple[Condition, ...] = ()
    is_drill: bool | msgspec.UnsetType = msgspec.UNSET


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report on its own state.

    `clock_offsets_s` is how far the clock of each node that responds to probes is ahead of this node's. `store` is
    `None` if the node runs no discovery or cannot read the store. `store_error` then has the reason.
    """

    host_id: str
    version: str
    running_job_count: int = msgspec.field(default=0, name="jobs_running")
    disk_bytes: int = 0
    disk_free_bytes: int = 0
    memory_bytes: int = 0
    memory_available_bytes: int = 0
    job_memory_bytes: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """By job ID, for the jobs that use the most."""
    conditions: tuple[Condition, ...] = ()
    network_problems: tuple[str, ...] = ()
    clock_offsets_s: dict[str, float] = {}
    store: StoreView | None = None
    store_error: str = ""


class ClusterReport(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes known to the node `host_id`, and the reports of those that responded, by name."""

    host_id: str
    nodes: tuple[Node, ...]
    reports: dict[str, NodeReport]

    @property
    def local_report(self) -> NodeReport:
        """The report of the node that collected the others."""
        return self.reports[self.host_id]

    @property
    def store(self) -> StoreView | None:
        """The local node's view of the store, or else that of any other node."""
        return next((report.store for report in (self.local_report, *self.reports.values()) if report.store), None)


class JoinTokenRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a `JoinToken` that is valid for `ttl_s` seconds."""

    ttl_s: int = msgspec.field(name="valid_s", default=3600)


class JoinToken(msgspec.Struct, frozen=True, kw_only=True):
    """A URL and a secret that let one host join the cluster until `expires_at` (seconds since the epoch)."""

    url: str
    secret: str
    expires_at: float
    command: str = ""
    """The shell command that uses the token. Older daemons omit it."""


class NewCa(msgspec.Struct, frozen=True, kw_only=True):
    """The CA that replaces the cluster's current CA. All fields are PEM.

    `probe_certificate` is a certificate with its key from the CA that is being replaced, to verify that nodes
    refuse it afterwards.
    """

    certificate: TextStr
    key: TextStr = ""
    probe_certificate: TextStr = ""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A host's request to join the cluster, with its preferred name and its mesh parameters.

    `secret` is random and known only to this host. A repeated request must have the same one. `previous_uuid` is the
    host's former ID, if it was a node before.
    """

    host_id: NameStr
    uuid: NameStr
    certificate: TextStr
    secret: NameStr
    address: NameStr
    mesh_key: NameStr
    mesh_port: int
    previous_uuid: NameStr = ""

    def __post_init__(self) -> None:
        IPv4Address(self.address)
        for name, pattern in (
            ("host_id", r"[a-z0-9]{1,32}"),
            ("uuid", r"[0-9a-f]{32}"),
            ("secret", r"[0-9a-f]{32}"),
            ("mesh_key", r"[A-Za-z0-9+/]{43}="),
            ("certificate", r"-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]{1,2000}-----END CERTIFICATE-----\n"),
        ):
            if not re.fullmatch(pattern, getattr(self, name)):
                raise ValueError(f"{name} is malformed")
        if not 0 < self.mesh_port < 65536:
            raise ValueError("mesh_port is out of range")


class JoinResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a `JoinRequest`: the new node's name, the CA with its key, and the roster.

    `store`, `store_ca` and `store_cert` are empty unless the cluster uses an external etcd. `mesh_subnet` is the
    address range of the mesh, or empty if there is none.
    """

    host_id: str
    ca_pem: str = msgspec.field(name="authority")
    ca_key_pem: str = msgspec.field(name="authority_key")
    roster: Roster
    store: str = ""
    store_ca: str = ""
    store_cert: str = ""
    mesh_subnet: str = ""


class JoinTokenRecord(msgspec.Struct, frozen=True):
    """A token in the store: the node that issued it and, once used, the new node and the hash of its secret."""

    issuer_uuid: str
    node: Node | None = None
    secret_hash: str = ""
