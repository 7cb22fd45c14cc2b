"""The host-level operations of the API: status, reports, metrics and shutdown."""

from __future__ import annotations

import asyncio

from discovery.kit.health import TaskHealth
from discovery.kit.metrics import task_metrics
from discovery.wire.errors import Unavailable
from discovery.wire.version import VERSION
from hostd.host import report, usage
from hostd.host.drains.manager import LogDrainManager
from hostd.host.encryption import NodeEncryption
from hostd.host.files import JobFileService
from hostd.host.gc import DiskCollector
from hostd.host.history.recorder import UsageRecorder
from hostd.host.images import ImageService
from hostd.host.job_counters import JobCounters
from hostd.host.route_stats import fetch_route_stats
from hostd.host.volumes import VolumeService
from hostd.jobs.context import HostContext
from hostd.jobs.jobs import JobManager
from hostd.node import identity, self_update
from hostd.node.cluster import mesh
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.types.cluster import ClusterReport, HostStatus, NodeReport
from hostd.types.images import LayerList
from hostd.types.limits import MIB
from hostd.types.stats import Stats

OPTIONAL_UNPACK_SPARE_MIN_BYTES = 128 * MIB
"""Enough for the unpacking processes of one build, and for the pages that they write."""


class HostService:
    """One host. `shutdown_requested` completes when hostd must exit, with True if the jobs must stop as well."""

    def __init__(self, context: HostContext, jobs: JobManager, health: TaskHealth) -> None:
        self.images = ImageService(context.config, context.storage, context.records)
        self.volumes = VolumeService(context.storage)
        self.gc = DiskCollector(context.config, context.storage, jobs, context.retained_files)
        self.files = JobFileService(context)
        self.encryption = NodeEncryption(context.config, context.store)
        self.log_drains = LogDrainManager(context)
        self.recorder = UsageRecorder(context)
        self.counters = JobCounters()
        self.conditions = context.conditions
        self.routers = context.routers
        self.is_ready = False
        self.shutdown_requested: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.config = context.config
        self._context = context
        self._jobs = jobs
        self._health = health

    async def unpack_layers(self, request: LayerList) -> None:
        """Fetch and unpack layers. Raises the layer errors of `StorageStep.apply`.

        No job's limit covers the memory that this takes. On a full node, it would push out the apps' pages while the
        build that made the layers still holds its own memory.
        """
        if request.is_optional and self._context.checks.memory().spare_bytes < OPTIONAL_UNPACK_SPARE_MIN_BYTES:
            return
        await self.images.unpack(request.layers)

    @property
    def cluster(self) -> ClusterView:
        """The host's cluster. Raises `Unavailable` if the host is not in one."""
        if (retirement := self._context.retirement) is not None:
            raise Unavailable(retirement.message, hint=retirement.hint)
        if self._context.cluster is None:
            raise Unavailable(
                "this host is not in a cluster because discovery is disabled", hint="set has_discovery = true"
            )
        return self._context.cluster

    @property
    def join_server(self) -> JoinServer:
        """The server that admits new nodes. Raises `Unavailable` if the host is not in a cluster."""
        assert self.cluster
        assert self._context.join_server
        return self._context.join_server

    async def enable_mesh(self) -> None:
        """Move a single-node cluster onto a mesh. hostd then reopens its components with its mesh address.

        Raises `Conflict` if the cluster has other nodes, or `Unavailable`.
        """
        if await mesh.create(self.config, self.cluster.nodes):
            self.shut_down(stop_jobs=False)

    def shut_down(self, *, stop_jobs: bool) -> None:
        """Request a shutdown. With `stop_jobs`, the jobs are stopped as well."""
        if not self.shutdown_requested.done():
            self.shutdown_requested.set_result(stop_jobs)

    async def stats(self, *, include_pressure: bool) -> Stats:
        """Measure the resource usage of the host and of each active job."""
        return await usage.collect_stats(self._context, self._jobs.limit_events, include_pressure=include_pressure)

    async def metrics(self) -> bytes:
        """Return resource usage, job counters and the routes' traffic in the Prometheus text format."""
        from hostd.host import metrics  # Most nodes are never scraped.

        stats = await self.stats(include_pressure=True)
        routes = await fetch_route_stats(self._jobs.list({}, active_only=True))
        counters = [*self.counters.readings(), *task_metrics("hostd", self._health)]
        # Hundreds of jobs have thousands of samples, and formatting them would block the event loop.
        return await asyncio.to_thread(metrics.render, stats, counters, routes)

    def _check_ready(self) -> None:
        if not self.is_ready:
            raise Unavailable("this host is starting up", hint="try again in a moment")

    async def report(self) -> NodeReport:
        """Describe this node and the store. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        return await report.node_report(self._context)

    async def cluster_report(self) -> ClusterReport:
        """Collect the reports of all nodes. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        return await report.cluster_report(self._context)

    async def status(self) -> HostStatus:
        """Return the host's status. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        config, context = self.config, self._context
        return HostStatus(
            host_id=config.host_id,
            uuid=identity.node_uuid(config),
            cluster_id=context.cluster.cluster_id if context.cluster else "",
            generation=context.cluster.generation if context.cluster else "",
            version=VERSION,
            version_id=self_update.current_version(),
            host_ip=config.host_ip,
            external_ip=config.external_ip,
            subnet=config.subnet,
            bridge=config.bridge,
            nat_backend=context.network.backend,
            cgroup_version=context.cgroups.version,
            running_job_count=len(context.records.active()),
            discovery=f"unix://{config.discovery_socket}" if context.discovery else "",
            gateway=config.gateway,
            run_dir=str(config.run_dir),
            features=self._features(),
            sysctls=context.network.sysctls(),
            network_problems=await context.network.find_problems(),
            conditions=self.conditions.current(),
        )

    def _features(self) -> dict[str, str]:
        context, discovery = self._context, self._context.discovery
        features = {
            "cgroup controllers missing": ", ".join(context.cgroups.missing_controllers) or "none",
            "temp disks": str(context.storage.disks),
            "spawner": f"pid {context.spawner.pid}",
        }
        if discovery is not None:
            features["discovery"] = f"pid {discovery.pid}" if discovery.pid else "not running"
        features["store URL for jobs"] = self.config.store_url or "none"
        return features
