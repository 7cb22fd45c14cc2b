"""The host-level operations of the API: status, reports, metrics and shutdown."""

from __future__ import annotations

import asyncio

from discovery.wire.errors import Unavailable
from discovery.wire.version import VERSION
from hostd.host import metrics, report, usage
from hostd.host.gc import Space
from hostd.host.images import Images
from hostd.host.volumes import Volumes
from hostd.jobs.context import Parts
from hostd.jobs.jobs import Jobs
from hostd.node import identity, self_update
from hostd.node.cluster import mesh
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.types import ClusterReport, HostStatus, NodeReport, Stats


class Host:
    """One host. `shutdown_requested` completes when hostd must exit, with True if the jobs must stop as well."""

    def __init__(self, parts: Parts, jobs: Jobs) -> None:
        self.images = Images(parts.files, parts.records)
        self.volumes = Volumes(parts.files, parts.cgroups)
        self.space = Space(parts.config, parts.files, jobs)
        self.counts = metrics.JobCounters()
        self.conditions = parts.conditions
        self.is_ready = False
        self.ending: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.config = parts.config
        self._parts = parts
        self._jobs = jobs

    @property
    def cluster(self) -> ClusterView:
        """The host's cluster. Raises `Unavailable` if the host is not in one."""
        if (retirement := self._parts.retirement) is not None:
            raise Unavailable(retirement.message, hint=retirement.hint)
        if self._parts.cluster is None:
            raise Unavailable(
                "this host is not in a cluster because discovery is disabled", hint="set has_discovery = true"
            )
        return self._parts.cluster

    @property
    def joining(self) -> JoinServer:
        """The server that admits new nodes. Raises `Unavailable` if the host is not in a cluster."""
        assert self.cluster
        assert self._parts.joining
        return self._parts.joining

    async def enter_mesh(self) -> None:
        """Move a single-node cluster onto a mesh. hostd then reopens its components with its mesh address.

        Raises `Conflict` if the cluster has other nodes, or `Unavailable`.
        """
        if await mesh.create(self.config, self.cluster.nodes):
            self.shut_down(has_jobs=False)

    def shut_down(self, *, has_jobs: bool) -> None:
        """Request a shutdown. With `stop_jobs`, the jobs are stopped as well."""
        if not self.ending.done():
            self.ending.set_result(has_jobs)

    async def stats(self, *, has_pressure: bool) -> Stats:
        """Measure the resource usage of the machine and of each active job."""
        return await usage.measure(self._parts, self._jobs.met, has_pressure=has_pressure)

    async def metrics(self) -> bytes:
        """Return resource usage and job counters in the Prometheus text format."""
        stats = await self.stats(has_pressure=True)
        # Hundreds of jobs have thousands of samples, and formatting them would block the event loop.
        return await asyncio.to_thread(metrics.render, stats, self.counts)

    def _check_ready(self) -> None:
        if not self.is_ready:
            raise Unavailable("this host is starting up", hint="try again in a moment")

    async def report(self) -> NodeReport:
        """Describe this node and the store. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        return await report.node_report(self._parts)

    async def cluster_report(self) -> ClusterReport:
        """Collect the reports of all nodes. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        return await report.cluster_report(self._parts)

    async def status(self) -> HostStatus:
        """Return the host's status. Raises `Unavailable` while hostd starts."""
        self._check_ready()
        config, parts = self.config, self._parts
        return HostStatus(
            host_id=config.host_id,
            uuid=identity.node_uuid(config),
            cluster_id=parts.cluster.cluster_id if parts.cluster else "",
            generation=parts.cluster.generation if parts.cluster else "",
            version=VERSION,
            program=self_update.fingerprint(),
            host_ip=config.host_ip,
            outside_ip=config.outside_ip,
            subnet=config.subnet,
            bridge=config.bridge,
            nat_backend=parts.network.backend,
            cgroup_version=parts.cgroups.version,
            jobs_running=len(parts.records.active()),
            discovery=f"unix://{config.discovery_socket}" if parts.discovery else "",
            gateway=config.gateway,
            run_dir=str(config.run_dir),
            features=self._features(),
            sysctls=parts.network.sysctls(),
            obstacles=await parts.network.find_problems(),
            conditions=self.conditions.current(),
        )

    def _features(self) -> dict[str, str]:
        parts, discovery = self._parts, self._parts.discovery
        found = {
            "cgroup controllers missing": ", ".join(parts.cgroups.missing) or "none",
            "temp disks": str(parts.files.disks),
            "spawner": f"pid {parts.spawner.pid}",
        }
        if discovery is not None:
            found["discovery"] = f"pid {discovery.pid}" if discovery.pid else "not running"
        found["store for jobs"] = self.config.store_url or "no"
        return found
