"""The store tables that hostd reads or writes."""

from __future__ import annotations

import discovery.tables
from discovery.kit.table import INCLUDE, OMIT, Owner, Table, TableCatalog, check_name
from hostd.types.cluster import (
    AddressHolder,
    ClusterLockRecord,
    ClusterRecord,
    ClusterVersion,
    FloatingAddress,
    JoinTokenRecord,
    Node,
    NodeVersion,
)
from hostd.types.conditions import Condition, Silence
from hostd.types.jobs import Suspension
from hostd.types.logs import LogDrain
from hostd.types.network import AppNetwork, ExtraPorts, NetworkPolicy
from hostd.types.patching import PatchRun, PatchWindow
from hostd.types.volumes import VolumeRecord

CATALOG = TableCatalog(discovery.tables.CATALOG)

PROBLEMS = CATALOG.add(Table("/problems/", list[Condition], owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""The current conditions of each source, which `hostd doctor` and the alerts report."""
SILENCES = CATALOG.add(Table("/controller/silences/", Silence, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""By ID, each under a lease. An unreadable one covers nothing."""

NODES = CATALOG.add(Table("/discoverd/nodes/", Node, owner=Owner.NODE, backup=OMIT))
ROSTER = CATALOG.add(Table("/discoverd/nodes", ClusterRecord, owner=Owner.CLUSTER, backup=OMIT))
"""The prefix of `NODES` starts with this key, so one read returns a consistent `Roster`."""
JOIN_TOKENS = CATALOG.add(Table("/discoverd/tokens/", JoinTokenRecord, owner=Owner.CLUSTER, backup=OMIT))
ROUTED_TCP_PORTS = CATALOG.add(
    Table(
        "/discoverd/routed_ports/", list[int], owner=Owner.CLUSTER, backup=OMIT, name_pattern=r"[^/]+", is_derived=True
    )
)
"""By host address, the ports of the TCP routes that its router listens on."""
ROUTED_UDP_PORTS = CATALOG.add(
    Table("/discoverd/routed_ports/udp/", list[int], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
NETWORK_POLICY = CATALOG.add(
    Table("/discoverd/network_policy", NetworkPolicy, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
APP_NETWORKS = CATALOG.add(
    Table("/discoverd/network_apps/", AppNetwork, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By app ID. A record outlives its app for as long as the app's fixed ports are reserved."""
EXTRA_APP_PORTS = CATALOG.add(Table("/controller/extra_ports", ExtraPorts, owner=Owner.CLUSTER, backup=INCLUDE))
"""Set by `hostd router extend-ports`. The range only grows."""

FLOATING_ADDRESS = CATALOG.add(Table("/discoverd/address/settings", FloatingAddress, owner=Owner.CLUSTER, backup=OMIT))
"""Set by `hostd address`. A restored cluster or a drill must not take the address from the original."""
ADDRESS_HOLDER = CATALOG.add(
    Table("/discoverd/address/holder", AddressHolder, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""Under the holder's lease."""

INTERNAL_PREFIX = "/router/internal/"
INTERNAL_ROUTES = CATALOG.add(
    Table(
        "/router/internal/routes/",
        str,
        owner=Owner.CLUSTER,
        backup=OMIT,
        is_json=False,
        check=check_name,
        is_derived=True,
    )
)
"""By port, the service that it forwards to."""
PRIMARIES = CATALOG.add(
    Table(
        "/router/internal/primaries/",
        str,
        owner=Owner.CLUSTER,
        backup=OMIT,
        name_pattern=r"[^/]+/job",
        is_json=False,
        check=check_name,
        is_derived=True,
    )
)
"""By `SERVICE/job`, the job ID of the primary. The job writes it, so the value is untrusted."""
STANDBYS = CATALOG.add(
    Table(
        "/router/internal/primaries/",
        str,
        owner=Owner.CLUSTER,
        backup=OMIT,
        name_pattern=r"[^/]+/standbys/[0-9]{1,9}",
        is_json=False,
        check=check_name,
        is_derived=True,
    )
)
"""By `SERVICE/standbys/MEMBER`, the job ID of a streaming standby. The job writes it under its heartbeat's lease."""
FORWARDED_PORTS = CATALOG.add(
    Table("/discoverd/routed_ports/internal/", list[int], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By host address, the ports that its internal routes lead to. They stay reserved, also while its hostd is down."""

UPDATING_NODE = CATALOG.add(
    Table("/update/lock", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""The name of the node that switches its version, under a lease. Its database primaries hand over to a standby."""
CLUSTER_LOCK = CATALOG.add(
    Table("/update/command", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""The operation that is changing the cluster, with its node and start time. See `hostd.cluster_lock`."""
CLUSTER_LOCK_HOLDER = CATALOG.add(
    Table("/update/holder", ClusterLockRecord, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""The facts in `CLUSTER_LOCK` as fields. It applies only while its `value` is that of the lock."""
UPDATE_VERSION = CATALOG.add(
    Table("/update/version", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""The version of the code that the cluster was installed with or last updated to."""
PENDING_UPDATES = CATALOG.add(
    Table("/update/pending/", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""By node UUID, the version that the node must switch to when it returns."""
CLUSTER_VERSION = CATALOG.add(Table("/update/cluster_version", ClusterVersion, owner=Owner.CLUSTER, backup=OMIT))
NODE_VERSIONS = CATALOG.add(Table("/update/nodes/", NodeVersion, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""By node UUID, while the node waits for the cluster version to rise."""

PATCH_RUN = CATALOG.add(Table("/controller/patch/run", PatchRun, owner=Owner.CLUSTER, backup=OMIT))
"""The current or last run of `hostd patch`."""
PATCH_WINDOW = CATALOG.add(Table("/controller/patch/window", PatchWindow, owner=Owner.CLUSTER, backup=INCLUDE))
"""Set by `hostd patch window`."""

SUSPENSIONS = CATALOG.add(Table("/controller/desired/suspended/", Suspension, owner=Owner.APP, backup=INCLUDE))
"""An app is suspended while it has a record, readable or not."""

DRILL = CATALOG.add(Table("/controller/drill", str, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""The backup that `hostd restore --drill` restored. The cluster is a drill while the record exists, readable or not."""

# The controller writes these.
CONTROLLER_LEADER = CATALOG.add(
    Table("/controller/leader", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""The job ID of the controller leader, under its lease."""
VOLUMES = CATALOG.add(
    Table("/controller/desired/volumes/", VolumeRecord, owner=Owner.APP, backup=INCLUDE, separator=".")
)
"""By `APP_ID.NAME`."""
REDUNDANT_VOLUMES = CATALOG.add(
    Table("/controller/redundant_volumes/", list[str], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By appliance name, the IDs of the volumes whose data is also on another member, which is the primary."""
APP_LOG_DRAINS = CATALOG.add(Table("/controller/log_drains/apps/", list[LogDrain], owner=Owner.APP, backup=INCLUDE))
CLUSTER_LOG_DRAINS = CATALOG.add(
    Table("/controller/log_drains/cluster", list[LogDrain], owner=Owner.CLUSTER, backup=INCLUDE)
)
