"""The node components that all jobs share."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from msgspec.structs import replace

from hostd import admission
from hostd.conditions import Conditions
from hostd.config import HostdConfig
from hostd.files.retained import RetainedFileStore
from hostd.jobs.batch import BatchQueue
from hostd.jobs.records import JobRecords
from hostd.jobs.routers import ClusterRouters
from hostd.jobs.store import JobStore
from hostd.logs.logs import LogManager
from hostd.node.checks import NodeChecks
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.node.cluster.probes import PeerProber
from hostd.node.discovery_process import DiscoveryProcess
from hostd.node.registry import Registry
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.launch import Launcher
from hostd.runtime.network.manager import NetworkStep
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.storage.manager import StorageStep
from hostd.types.conditions import Condition
from hostd.types.jobs import JobSpec


@dataclass(frozen=True, kw_only=True)
class HostContext:
    """The open components of one node.

    `launch_slots` limits concurrent launches. The last four fields are `None` on a host without discovery.
    """

    config: HostdConfig
    conditions: Conditions
    checks: NodeChecks
    retirement: Condition | None
    """Set if the node was removed from its cluster. Such a node runs no jobs."""
    store: JobStore
    records: JobRecords
    logs: LogManager
    spawner: Spawner
    network: NetworkStep
    storage: StorageStep
    retained_files: RetainedFileStore
    cgroups: CgroupStep
    launcher: Launcher
    launch_slots: asyncio.Semaphore
    download_slots: asyncio.Semaphore
    """Used instead by launches that lack a layer. They can take minutes, and must not delay the others."""
    batch_queue: BatchQueue
    registry: Registry
    routers: ClusterRouters
    discovery: DiscoveryProcess | None
    cluster: ClusterView | None
    join_server: JoinServer | None
    peer_prober: PeerProber | None

    async def with_numeric_user(self, spec: JobSpec) -> JobSpec:
        """Resolve the names of a job's user and group in its image. Raises `InvalidSpec` and layer errors."""
        if not admission.has_user_name(spec):
            return spec
        user = await self.storage.resolve_user(spec.layers, spec.user)
        spec = replace(spec, user=user.numeric, env=({"HOME": user.home} if user.home else {}) | spec.env)
        admission.check(spec)  # The image chose the IDs.
        return spec
