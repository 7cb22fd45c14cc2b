"""The hostd daemon. It opens a node's components in order, runs them, and closes them in reverse order.

SIGTERM stops the daemon and leaves all jobs running, for the next daemon to adopt. `POST /shutdown?jobs` also stops the
jobs. If the spawner dies, a new one is started and adopts the running processes. A background task that fails is
retried alone, and becomes a condition of the node. The components are reopened when the node is retired, when its
address changes, and when an API listener fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from ipaddress import IPv4Address
from typing import NamedTuple
from zlib import crc32

import msgspec

from discovery import clock
from discovery.client import Services
from discovery.kit import logging as wire_logging
from discovery.kit.health import TaskHealth, first_leaf
from discovery.kit.heap import with_heap_trimming
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor, supervise
from discovery.types import Instance
from discovery.wire.errors import Unauthorized, Unavailable
from discovery.wire.http import server
from discovery.wire.tls.services import CA_FILE, TlsFiles
from discovery.wire.version import VERSION
from hostd.api import HostApi
from hostd.conditions import Conditions
from hostd.config import HostdConfig, stored_mesh_address, with_host_ip
from hostd.fencing import Fence
from hostd.files.retained import RetainedFileStore
from hostd.host import failed_volumes, stuck_starts
from hostd.host.canary import Canary
from hostd.host.eviction import Evictor
from hostd.host.limit_check import NodeLimitCheck
from hostd.host.service import HostService
from hostd.jobs.batch import BatchQueue
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.jobs import LIMIT_POLL_INTERVAL_S, SWEEP_INTERVAL_S, JobManager
from hostd.jobs.records import JobRecords
from hostd.jobs.recovery import JobRecovery
from hostd.jobs.routers import ClusterRouters
from hostd.jobs.store import JobStore
from hostd.limits import LIMIT_CHECK_INTERVAL_S
from hostd.logs.logs import LogManager
from hostd.node import dirs, identity, self_update, state_format, swap, systemd, tls_listener, updates
from hostd.node.checks import NodeChecks
from hostd.node.cluster import mesh
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.node.cluster.probes import PeerProber
from hostd.node.cluster.roster import read_nodes
from hostd.node.compatibility import VersionReporter
from hostd.node.discovery_process import DiscoveryProcess
from hostd.node.floating_address import FloatingAddressAgent
from hostd.node.grants import StoreGrants
from hostd.node.patching.agent import PatchAgent
from hostd.node.registry import DiscoveryRegistry, Registry
from hostd.problems import task_conditions
from hostd.runtime import priority
from hostd.runtime.cgroup.detect import find_disk, open_cgroups
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.launch import Launcher, NullGrantIssuer, proxy_variables
from hostd.runtime.network import subnet
from hostd.runtime.network.manager import NetworkStep
from hostd.runtime.security.idmap import UidAllocator
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.client import ProcessStep, Spawner
from hostd.runtime.storage.manager import StorageStep
from hostd.types.jobs import JobSpec
from hostd.types.platform import HOST_PORT, HOST_SERVICE, INTERNAL_ROUTES_META_KEY
from netns.floating import ensure_floating
from netns.links import open_links

log = logging.getLogger(__name__)

_REOPEN_DELAY_MIN_S, _REOPEN_DELAY_MAX_S = 1.0, 30.0
_IDENTITY_CHECK_INTERVAL_S = 5.0


class HostDaemon:
    """The services of a running node, built on its `HostContext`."""

    def __init__(self, context: HostContext, supervisor: Supervisor) -> None:
        self._context = context
        execs = ExecManager(context, supervisor)
        self._jobs = JobManager(context, execs, supervisor)
        self.host = HostService(context, self._jobs, supervisor.health)
        self._recovery = JobRecovery(context, self._jobs, execs)
        self.fence = Fence(context.config.host_id, f"unix://{context.config.discovery_socket}")
        self.create_app = HostApi(self._jobs, execs, self.host, self.fence).application
        supervisor.health.subscribe(partial(self._report_failing_tasks, supervisor.health))

    def _report_failing_tasks(self, health: TaskHealth) -> None:
        node = self._context.config.host_id
        hint = f"It is retried automatically. hostd's log on {node} shows the error."
        self._context.conditions.set_group("hostd tasks", task_conditions(health, f"hostd on node {node}", hint))

    async def open(self) -> None:
        """Register the host, adopt the running jobs, and mark the host as ready."""
        config = self._context.config
        self._instance = Instance(
            id=config.host_id,
            service=HOST_SERVICE,
            host=config.host_ip,
            port=tls_listener.split_address(config.api_listen)[1] or HOST_PORT,
            meta={
                "url": f"unix://{config.api_socket}",
                "version": VERSION,
                "memory_bytes": str(self._context.checks.memory().size_bytes),
                "cpus": str(os.cpu_count() or 1),
                INTERNAL_ROUTES_META_KEY: "true",
            },
        )
        self._context.registry.register_nowait(self._instance)  # Routers expect a host to register before its jobs.
        if self._context.retirement is not None:
            self._jobs.refuse_all(self._context.retirement.message)
        await self._recovery.open()
        if self._context.cluster is not None:
            await self._context.cluster.open()
        self.host.is_ready = True

    def start(self, supervisor: Supervisor) -> None:
        """Start the background tasks."""
        context, host, jobs = self._context, self.host, self._jobs
        config, conditions = context.config, context.conditions
        self._recovery.start(supervisor)
        if context.retirement is not None:
            supervisor.start("address removal", partial(ensure_floating, None))
            supervisor.start("retirement", self.stop_all)
            return
        conditions.publish(self._instance, context.registry.register_nowait)
        context.registry.start(supervisor)
        context.network.start(supervisor)
        context.network.link_forwarder.start(supervisor)
        context.checks.watch_resources(supervisor)
        host.recorder.start(supervisor)
        host.gc.start(supervisor)
        Canary(config.host_id, jobs, host.images, conditions).start(supervisor)
        supervisor.start("job counters", partial(host.counters.follow, context.records))
        supervisor.loop("image unpacking", context.storage.unpack_images)
        supervisor.every("log rotation", dirs.LOG_CHECK_INTERVAL_S, partial(dirs.rotate_logs, config))
        supervisor.every("limit check", LIMIT_POLL_INTERVAL_S, jobs.poll_limits)
        supervisor.loop("eviction", Evictor(context, jobs).check)
        supervisor.start("swap", partial(asyncio.to_thread, swap.resume, config.swap_file))
        supervisor.every("limit warnings", LIMIT_CHECK_INTERVAL_S, NodeLimitCheck(context, host.recorder).check)
        supervisor.every("job sweep", SWEEP_INTERVAL_S, partial(jobs.sweep, self._recovery.leftovers))
        supervisor.every("key file check", SWEEP_INTERVAL_S, host.encryption.check_key_file)
        check_volumes = partial(failed_volumes.check, config.host_id, context.storage.volumes, jobs, conditions)
        supervisor.every("volume check", failed_volumes.CHECK_INTERVAL_S, check_volumes)
        start_check = stuck_starts.StuckStartCheck(config.host_id, context.records, conditions)
        supervisor.every("stuck start check", stuck_starts.CHECK_INTERVAL_S, start_check.check)
        if isinstance(context.launcher.grants, StoreGrants):
            context.launcher.grants.start(supervisor, self._jobs_with_grants)
        if context.cluster is not None:
            self._start_cluster_tasks(supervisor, context.cluster)

    def _start_cluster_tasks(self, supervisor: Supervisor, cluster: ClusterView) -> None:
        context, store = self._context, cluster.store
        informers = Informers(store, supervisor)
        cluster.membership.on_retired = partial(self.host.shut_down, stop_jobs=False)
        cluster.start(supervisor)
        cluster.follow_route_ports(supervisor, context.network.set_route_ports)
        if context.discovery is not None:
            context.discovery.start(supervisor, cluster.membership.resync)
        if context.peer_prober is not None:
            cluster.member_listeners.append(context.peer_prober.start(supervisor, context.conditions).wake)
        context.checks.watch_store(supervisor, store, lambda: context.registry.last_error)
        self.host.join_server.start(supervisor)
        self.host.log_drains.start(supervisor, informers)
        supervisor.loop("image copy", partial(self.host.images.copy_from, cluster.peer_addresses))
        context.network.isolation.start(supervisor, informers, context.network.begin_epoch)
        if services := context.network.link_forwarder.services:
            context.network.internal_routes.start(supervisor, store, services, context.launcher.network_namespace)
        updates.catch_up(context.config, store, supervisor, informers)
        FloatingAddressAgent(context.config, store, context.conditions).start(supervisor, informers)
        PatchAgent(context.config, store, context.conditions).start(supervisor, informers)
        encryption = supervisor.queue("encryption at rest", lambda _: self.host.encryption.reconcile())
        reporter = VersionReporter(context.config, store, context.storage.layers, self._active_specs, encryption.wake)
        reporter.start(supervisor, informers)

    def _active_specs(self) -> list[JobSpec]:
        return [record.job.spec for record in self._context.records.active()]

    def _jobs_with_grants(self) -> set[str]:
        return {record.job.spec.id for record in self._context.records.active() if record.job.spec.store_prefixes}

    async def stop_all(self) -> None:
        """Stop all jobs, then discovery."""
        await self._jobs.stop_all()
        if isinstance(self._context.registry, DiscoveryRegistry):
            await self._context.registry.leave()
        if self._context.discovery is not None:
            await self._context.discovery.stop()


class _DiscoveryClients(NamedTuple):
    """The components that need the discovery daemon. A host without one gets the defaults."""

    registry: Registry
    services: Services | None = None
    cluster: ClusterView | None = None
    join_server: JoinServer | None = None


@contextlib.asynccontextmanager
async def open_context(config: HostdConfig) -> AsyncIterator[HostContext]:
    """Open the node's components. Closing them leaves the jobs running."""
    async with contextlib.AsyncExitStack() as stack:
        conditions = Conditions(config.host_id)
        store = JobStore(config.database)
        await store.open()
        stack.push_async_callback(store.close)
        records = JobRecords(store)
        await records.load()
        logs = LogManager(config.logs_dir, segment_bytes=config.log_segment_bytes)
        stack.callback(logs.close)
        spawner = await Spawner.open(config.run_dir, is_outdated=self_update.is_spawner_outdated)
        stack.push_async_callback(spawner.close)
        retirement = identity.retirement(config)
        conditions.set("removed", retirement)
        member_ips = [] if retirement else [IPv4Address(node.address) for node in read_nodes(config).values()]
        network = NetworkStep(config, spawner, member_ips)
        stack.push_async_callback(network.close)
        clients = _DiscoveryClients(Registry())
        if config.has_discovery and retirement is None:
            clients = _open_clients(stack, config, await _open_registry(config, store, records, spawner), network)
        grants = StoreGrants(config) if config.store_url and retirement is None else NullGrantIssuer()
        if isinstance(grants, StoreGrants):
            stack.push_async_callback(grants.close)
        cgroups = _open_cgroups(config, spawner)
        storage = _create_storage_step(config, clients, cgroups)
        stack.push_async_callback(storage.close)
        retained_files = RetainedFileStore(config, storage)
        await asyncio.to_thread(retained_files.open)
        stack.push_async_callback(retained_files.close)
        checks = NodeChecks(config, cgroups, conditions)
        yield HostContext(
            config=config,
            conditions=conditions,
            checks=checks,
            retirement=retirement,
            store=store,
            records=records,
            logs=logs,
            spawner=spawner,
            network=network,
            storage=storage,
            retained_files=retained_files,
            cgroups=cgroups,
            launcher=_create_launcher(config, cgroups, network, storage, spawner, grants),
            launch_slots=asyncio.Semaphore(config.concurrent_job_starts_max),
            download_slots=asyncio.Semaphore(config.concurrent_job_starts_max),
            batch_queue=BatchQueue(config.host_id, checks, cgroups),
            registry=clients.registry,
            routers=ClusterRouters(config, clients.registry, records),
            discovery=DiscoveryProcess(config, spawner, cgroups) if config.has_discovery else None,
            cluster=clients.cluster,
            join_server=clients.join_server,
            peer_prober=_create_prober(config, clients.cluster),
        )


def _open_clients(
    stack: contextlib.AsyncExitStack, config: HostdConfig, registry: DiscoveryRegistry, network: NetworkStep
) -> _DiscoveryClients:
    stack.push_async_callback(registry.close)
    services = Services(f"unix://{config.discovery_socket}")
    stack.push_async_callback(services.close)
    network.link_forwarder.services = services
    cluster = ClusterView(config, network.set_members)
    stack.push_async_callback(cluster.close)
    join_server = JoinServer(config, cluster)
    stack.push_async_callback(join_server.close)
    return _DiscoveryClients(registry, services, cluster, join_server)


def _open_cgroups(config: HostdConfig, spawner: Spawner) -> CgroupStep:
    cgroups = open_cgroups(config.cgroup_parent, device=find_disk(config.state_dir))
    cgroups.protect_daemon("spawner", spawner.pid)
    cgroups.protect_daemon("hostd", os.getpid())
    return cgroups


def _create_storage_step(config: HostdConfig, clients: _DiscoveryClients, cgroups: CgroupStep) -> StorageStep:
    return StorageStep(
        config.state_dir,
        resolve=_resolver(clients.services),
        service_tls=TlsFiles(config.tls_dir / CA_FILE, config.member_pem).client_context,
        peer_addresses=clients.cluster.peer_addresses if clients.cluster else tuple,
        disk_pool_size=config.temp_disk_pool_count,
        freezer=cgroups,
    )


def _create_launcher(
    config: HostdConfig,
    cgroups: CgroupStep,
    network: NetworkStep,
    storage: StorageStep,
    spawner: Spawner,
    grants: StoreGrants | NullGrantIssuer,
) -> Launcher:
    return Launcher(
        cgroups=cgroups,
        network=network,
        storage=storage,
        process=ProcessStep(spawner),
        uid_allocator=UidAllocator(start_index=crc32(str(config.state_dir).encode())),
        seccomp=SeccompCache(config.state_dir / "seccomp"),
        nameserver=config.gateway if config.has_discovery else "",
        proxy_env=proxy_variables(os.environ, include_credentials=config.shares_proxy_credentials),
        grants=grants,
    )


async def _open_registry(
    config: HostdConfig, store: JobStore, records: JobRecords, spawner: Spawner
) -> DiscoveryRegistry:
    async def save_lease(lease: int) -> None:
        await store.save(metadata={"lease": str(lease)}, may_defer=True)

    async def kill_after(delay_s: float) -> None:
        if singleton_ids := [record.job.spec.id for record in records.active() if record.job.spec.is_singleton]:
            await spawner.fence(singleton_ids, delay_s)

    old_lease = int(await store.get_metadata("lease", "0"))
    address = f"unix://{config.discovery_socket}"
    return DiscoveryRegistry(address, old_lease=old_lease, save_lease=save_lease, kill_after=kill_after)


def _create_prober(config: HostdConfig, cluster: ClusterView | None) -> PeerProber | None:
    port = tls_listener.split_address(config.api_listen)[1]
    if cluster is None or not port:
        return None
    device = config.mesh_device if stored_mesh_address(config.state_dir) else ""
    return PeerProber(config.host_id, (config.host_ip, port), self_update.full_version(), lambda: cluster.nodes, device)


def _resolver(services: Services | None) -> Callable[[str], Awaitable[list[tuple[str, int]]]]:
    async def resolve(service: str) -> list[tuple[str, int]]:
        if services is None:
            return []
        return [(instance.host, instance.port) for instance in await services.instances(service)]

    return resolve


async def serve_node(
    config: HostdConfig, stop: asyncio.Event, on_ready: Callable[[], None], must_reopen: Callable[[], bool]
) -> bool:
    """Open the node and serve until shutdown. Return whether the jobs were stopped as well.

    Raises:
        ServiceError, OSError: the node could not be opened.
        ExceptionGroup: an API listener failed later.
    """
    async with open_context(config) as context:
        async with supervise() as supervisor, contextlib.AsyncExitStack() as listeners:
            daemon = HostDaemon(context, supervisor)
            listeners.push_async_callback(daemon.fence.close)
            await listeners.enter_async_context(server.listen_unix(daemon.create_app(), config.api_socket))
            is_node = context.cluster.is_node if context.cluster else lambda _: False
            if context.retirement is None:
                await listeners.enter_async_context(tls_listener.listen(config, supervisor, daemon.create_app, is_node))
            await daemon.open()
            on_ready()
            supervisor.start("shutdown signal", partial(_stop_on_event, daemon.host, stop))
            supervisor.every("identity check", _IDENTITY_CHECK_INTERVAL_S, partial(_stop_if, daemon.host, must_reopen))
            daemon.start(supervisor)
            if stop_jobs := await daemon.host.shutdown_requested:
                await daemon.stop_all()
        if stop_jobs:
            await ensure_floating(None)
            await context.network.teardown()
            await context.cgroups.teardown()
            await context.spawner.quit(kill_all=True)
    return stop_jobs


async def _stop_on_event(host: HostService, stop: asyncio.Event) -> None:
    await stop.wait()
    host.shut_down(stop_jobs=False)


async def _stop_if(host: HostService, must_reopen: Callable[[], bool]) -> None:
    if must_reopen():
        host.shut_down(stop_jobs=False)


def _reopen_predicate(settings: HostdConfig, config: HostdConfig) -> Callable[[], bool]:
    """Return a predicate that is true once hostd must reopen: the node was retired, or its address changed."""
    was_retired = config.retired_file.is_symlink()

    def must_reopen() -> bool:
        if config.retired_file.is_symlink() != was_retired:
            return True
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((config.host_ip, 0))
            return False
        try:
            return with_host_ip(settings).host_ip != config.host_ip
        except Unavailable:  # the host has no new address yet
            return False

    return must_reopen


async def resolve_network_config(settings: HostdConfig) -> HostdConfig:
    """Fill in the host's address and the jobs' subnet, and set up the mesh if there is one.

    Raises `Unavailable`.
    """
    config = with_host_ip(settings)
    await mesh.ensure(config, read_nodes(config))
    async with open_links() as links:
        selected_subnet = await subnet.select_at_startup(links, config.bridge, config.subnet, config.subnet_file)
    return msgspec.structs.replace(config, subnet=str(selected_subnet))


async def run(settings: HostdConfig) -> None:
    """Serve until a signal or a shutdown request. After a failure, reopen the node with exponential backoff.

    Raises `ServiceError` or `OSError` if the node cannot be opened the first time.
    """
    config = settings
    stop, ready, notifier = asyncio.Event(), asyncio.Event(), systemd.SystemdNotifier()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)

    def on_ready() -> None:
        gc.collect()
        gc.freeze()
        ready.set()
        log.info("ready: host %s at %s, API on %s", config.host_id, config.host_ip, config.api_socket)
        notifier.notify(systemd.STATE_READY)

    delay_s = _REOPEN_DELAY_MIN_S
    while True:
        started_at_s = clock.monotonic_s()
        try:
            config = await resolve_network_config(settings)
            must_reopen = _reopen_predicate(settings, config)
            if await serve_node(config, stop, on_ready, must_reopen):
                dirs.remove_run_dirs(config)
            elif not stop.is_set() and (must_reopen() or with_host_ip(settings).host_ip != config.host_ip):
                continue  # host_ip also changes when the node joins a mesh
            notifier.notify(systemd.STATE_STOPPING)
            return
        except Exception as error:
            if not ready.is_set():
                raise first_leaf(error) from error
            was_stable = clock.monotonic_s() - started_at_s > _REOPEN_DELAY_MAX_S * 2
            if was_stable:
                delay_s = _REOPEN_DELAY_MIN_S
            log.exception("a component failed; reopening the node in %g s", delay_s)
        if stop.is_set():
            return
        await asyncio.sleep(delay_s)
        delay_s = min(delay_s * 2, _REOPEN_DELAY_MAX_S)


def main(config: HostdConfig) -> int:
    """Run the daemon and return its exit status."""
    wire_logging.configure()
    os.umask(0o077)
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # each job needs about six file descriptors
    if os.geteuid() != 0:
        raise Unauthorized("hostd must run as root", hint="run `sudo hostd up`")
    state_format.initialize(config.state_dir)
    dirs.create_dirs(config)
    with dirs.lock_state_dir(config):
        priority.raise_own_priority()
        asyncio.run(with_heap_trimming(run(config)))
    return 0
