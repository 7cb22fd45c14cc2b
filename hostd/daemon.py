"""The hostd daemon: wiring only. Opens the parts of a node in order, runs them, closes them in reverse.

Started by systemd or by `hostd up`. A SIGTERM ends the daemon and leaves every job running, to be
adopted by the next one; `POST /shutdown?jobs` ends everything. If the spawner dies, another one is started
and takes over all that lives. If a task of ours fails, all parts are closed and opened again, which is the same
as a restart.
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
from ipaddress import IPv4Address
from zlib import crc32

import msgspec

from discovery.client import Services
from discovery.types import Instance
from discovery.wire import clock
from discovery.wire import logging as wire_logging
from discovery.wire.errors import Unauthorized, Unavailable
from discovery.wire.http import server as serve
from discovery.wire.tls.services import CA_FILE, TlsFiles
from discovery.wire.version import VERSION
from hostd import config as settings_of
from hostd.api import Api
from hostd.conditions import Conditions
from hostd.config import Config, stored_mesh_address
from hostd.fencing import Fence
from hostd.host.canary import Canary
from hostd.host.service import HostService
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.jobs import JobManager
from hostd.jobs.records import JobRecords
from hostd.jobs.recovery import Recovery
from hostd.jobs.store import JobStore
from hostd.logs.logs import LogManager
from hostd.node import dirs, identity, self_update, state_format, systemd, tls_listener, updates
from hostd.node.checks import NodeChecks
from hostd.node.cluster import mesh
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.node.cluster.probes import PeerProber
from hostd.node.cluster.roster import read_nodes
from hostd.node.discovery_process import DiscoveryProcess
from hostd.node.grants import StoreGrants
from hostd.node.registry import DiscoveryRegistry, Registry
from hostd.runtime.cgroup.detect import find_disk, open_cgroups
from hostd.runtime.launch import Launcher, NoStore, proxy_variables
from hostd.runtime.network import subnet
from hostd.runtime.network.manager import NetworkStep
from hostd.runtime.security.idmap import UidAllocator
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.client import ProcessStep, Spawner
from hostd.runtime.storage.manager import FilesStep
from netns.links import open_links

log = logging.getLogger(__name__)

HOST_SERVICE = "hostd"
HOST_PORT = 1113
"""Where hostd answers other hosts, if the settings say nothing else."""
_REOPEN_FIRST_S, _REOPEN_MAX_S = 1.0, 30.0


class Node:
    """The parts of this node, open and connected."""

    def __init__(self, parts: HostContext, group: asyncio.TaskGroup) -> None:
        self._parts = parts
        execs = ExecManager(parts, group)
        self._jobs = JobManager(parts, execs, group)
        self.host = HostService(parts, self._jobs)
        self._takeover = Recovery(parts, self._jobs, execs)
        self.fence = Fence(parts.config.host_id, f"unix://{parts.config.discovery_socket}")
        self.make_app = Api(self._jobs, execs, self.host, self.fence).application

    async def open(self) -> None:
        """Take over what lives, and begin to serve."""
        config = self._parts.config
        self._instance = Instance(
            id=config.host_id,
            service=HOST_SERVICE,
            host=config.host_ip,
            port=tls_listener.split_address(config.api_listen)[1] or HOST_PORT,
            meta={
                "url": f"unix://{config.api_socket}",
                "version": VERSION,
                "memory_bytes": str(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")),
                "cpus": str(os.cpu_count() or 1),
            },
        )
        self._parts.registry.register_nowait(self._instance)
        if self._parts.retirement is not None:
            self._jobs.refuse_all(self._parts.retirement.message)
        await self._takeover.open()
        if self._parts.cluster is not None:
            await self._parts.cluster.open()
        self.host.is_ready = True

    def start(self, group: asyncio.TaskGroup) -> None:
        """Start the node's own tasks, which run for ever."""
        parts = self._parts
        group.create_task(self._takeover.run())
        if parts.retirement is not None:
            group.create_task(self.end_all())
            return
        group.create_task(parts.conditions.publish(self._instance, parts.registry.register_nowait))
        group.create_task(self.host.counters.follow(parts.records))
        group.create_task(parts.network.run())
        group.create_task(dirs.rotate_logs(parts.config))
        group.create_task(self.host.gc.run())
        group.create_task(parts.files.unpack_images())
        group.create_task(self._jobs.watch_limits())
        group.create_task(self._jobs.sweep(self._takeover.leftovers))
        group.create_task(parts.checks.watch_resources())
        group.create_task(Canary(parts.config.host_id, self._jobs, self.host.images, parts.conditions).run())
        if parts.peers is not None:
            group.create_task(parts.peers.run(parts.conditions))
        if parts.discovery is not None:
            group.create_task(parts.discovery.run())
            group.create_task(parts.checks.watch_store(lambda: parts.registry.last_error))
        if isinstance(parts.launcher.grants, StoreGrants):
            group.create_task(parts.launcher.grants.run(self._granted))
        if isinstance(parts.registry, DiscoveryRegistry):
            group.create_task(parts.registry.run())
        if parts.cluster is not None and parts.join_server is not None:
            group.create_task(parts.cluster.run())
            group.create_task(parts.cluster.follow_routed(parts.network.set_route_ports))
            group.create_task(parts.join_server.run())
            group.create_task(updates.catch_up(parts.config))
            group.create_task(self.host.images.copy_from(parts.cluster.others))

    def _granted(self) -> set[str]:
        return {record.job.spec.id for record in self._parts.records.active() if record.job.spec.store_prefixes}

    async def end_all(self) -> None:
        """End every job, then discovery."""
        await self._jobs.stop_all()
        if isinstance(self._parts.registry, DiscoveryRegistry):
            await self._parts.registry.leave()
        if self._parts.discovery is not None:
            await self._parts.discovery.stop()


@contextlib.asynccontextmanager
async def open_parts(config: Config) -> AsyncIterator[HostContext]:
    """Open the parts; closing them leaves the jobs running."""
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
        members = [] if retirement else [IPv4Address(node.address) for node in read_nodes(config).values()]
        network = NetworkStep(config, spawner, members)
        stack.push_async_callback(network.close)
        services: Services | None = None
        registry = Registry()
        cluster: ClusterView | None = None
        joining: JoinServer | None = None
        if config.has_discovery and retirement is None:
            services = Services(f"unix://{config.discovery_socket}")
            stack.push_async_callback(services.close)
            registry = await _open_registry(config, store, records, spawner)
            stack.push_async_callback(registry.close)
            cluster = ClusterView(config, network.set_members)
            stack.push_async_callback(cluster.close)
            joining = JoinServer(config, cluster)
            stack.push_async_callback(joining.close)
        grants = StoreGrants(config) if config.store_url and retirement is None else NoStore()
        if isinstance(grants, StoreGrants):
            stack.push_async_callback(grants.close)
        files = FilesStep(
            config.state_dir,
            resolve=_resolver(services),
            service_tls=TlsFiles(config.tls_dir / CA_FILE, config.member_pem).client_context,
            peer_addresses=cluster.others if cluster else tuple,
            disk_pool=config.temp_disk_pool,
        )
        stack.push_async_callback(files.close)
        cgroups = open_cgroups(config.cgroup_parent, device=find_disk(config.state_dir))
        launcher = Launcher(
            cgroups=cgroups,
            network=network,
            files=files,
            process=ProcessStep(spawner),
            users=UidAllocator(start=crc32(str(config.state_dir).encode())),
            seccomp=SeccompCache(config.state_dir / "seccomp"),
            nameserver=config.gateway if config.has_discovery else "",
            proxy_env=proxy_variables(os.environ, has_credentials=config.shares_proxy_credentials),
            grants=grants,
        )
        yield HostContext(
            config=config,
            conditions=conditions,
            checks=NodeChecks(config, cgroups, conditions),
            retirement=retirement,
            store=store,
            records=records,
            logs=logs,
            spawner=spawner,
            network=network,
            files=files,
            cgroups=cgroups,
            launcher=launcher,
            launch_slots=asyncio.Semaphore(config.starts_max),
            registry=registry,
            discovery=DiscoveryProcess(config, spawner) if config.has_discovery else None,
            cluster=cluster,
            join_server=joining,
            peers=_peers(config, cluster),
        )


async def _open_registry(config: Config, store: JobStore, records: JobRecords, spawner: Spawner) -> DiscoveryRegistry:
    async def save_lease(lease: int) -> None:
        await store.save(metadata={"lease": str(lease)}, may_defer=True)

    async def kill_after(seconds: float) -> None:
        if ids := [record.job.spec.id for record in records.active() if record.job.spec.is_singleton]:
            await spawner.fence(ids, seconds)

    old_lease = int(await store.get_metadata("lease", "0"))
    address = f"unix://{config.discovery_socket}"
    return DiscoveryRegistry(address, old_lease=old_lease, save_lease=save_lease, kill_after=kill_after)


def _peers(config: Config, cluster: ClusterView | None) -> PeerProber | None:
    port = tls_listener.split_address(config.api_listen)[1]
    if cluster is None or not port:
        return None
    device = config.mesh_device if stored_mesh_address(config.state_dir) else ""
    return PeerProber(config.host_id, (config.host_ip, port), self_update.version(), lambda: cluster.nodes, device)


def _resolver(services: Services | None) -> Callable[[str], Awaitable[list[tuple[str, int]]]]:
    async def resolve(service: str) -> list[tuple[str, int]]:
        if services is None:
            return []
        return [(instance.host, instance.port) for instance in await services.instances(service)]

    return resolve


class _Done(Exception):
    """The way out of a task group whose tasks run for ever."""


async def serve_node(
    config: Config, stop: asyncio.Event, on_ready: Callable[[], None], must_reopen: Callable[[], bool]
) -> bool:
    """Open the node and serve until told to end; return whether the jobs were ended, too.

    Raises `ServiceError`, `OSError` (the node cannot be opened) or `ExceptionGroup` (something failed later).
    """
    has_jobs = False
    async with open_parts(config) as parts:
        try:
            async with asyncio.TaskGroup() as group:
                node = Node(parts, group)
                async with contextlib.AsyncExitStack() as doors:
                    doors.push_async_callback(node.fence.close)
                    await doors.enter_async_context(serve.listen_unix(node.make_app(), config.api_socket))
                    is_node = parts.cluster.is_node if parts.cluster else lambda _: False
                    if parts.retirement is None:
                        await doors.enter_async_context(tls_listener.listen(config, node.make_app, is_node))
                    await node.open()
                    on_ready()
                    group.create_task(_stop_when_told(node.host, stop))
                    group.create_task(_stop_when(node.host, must_reopen))
                    node.start(group)
                    if has_jobs := await node.host.shutdown_requested:
                        await node.end_all()
                raise _Done
        except* _Done:
            pass
        if has_jobs:
            await parts.network.teardown()
            await parts.cgroups.teardown()
            await parts.spawner.quit(kill_all=True)
    return has_jobs


async def _stop_when_told(host: HostService, stop: asyncio.Event) -> None:
    await stop.wait()
    host.shut_down(stop_jobs=False)


async def _stop_when(host: HostService, must_reopen: Callable[[], bool]) -> None:
    while not must_reopen():
        await asyncio.sleep(1.0)
    host.shut_down(stop_jobs=False)


def _reopen_check(settings: Config, config: Config) -> Callable[[], bool]:
    """Return a check for what makes hostd open everything again: it was retired, or its address was replaced."""
    was_retired = config.retired_file.is_symlink()

    def must_reopen() -> bool:
        if config.retired_file.is_symlink() != was_retired:
            return True
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((config.host_ip, 0))
            return False
        try:
            return settings_of.with_host_ip(settings).host_ip != config.host_ip
        except Unavailable:  # no other address yet
            return False

    return must_reopen


async def settle(settings: Config) -> Config:
    """Return the settings with this host's address, on the mesh if it has one, and the range of jobs' addresses.

    Raises `Unavailable`.
    """
    config = settings_of.with_host_ip(settings)
    await mesh.ensure(config, read_nodes(config))
    async with open_links() as links:
        chosen = await subnet.select_at_startup(links, config.bridge, config.subnet, config.subnet_file)
    return msgspec.structs.replace(config, subnet=str(chosen))


async def run(settings: Config) -> None:
    """Serve until a signal or a request ends the daemon; what fails on the way is opened again.

    Raises `ServiceError`, `OSError`: the node could not be opened the first time.
    """
    config = settings
    stop, ready, service = asyncio.Event(), asyncio.Event(), systemd.SystemdNotifier()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    def on_ready() -> None:
        gc.collect()
        gc.freeze()
        ready.set()
        log.info("ready: host %s at %s, API on %s", config.host_id, config.host_ip, config.api_socket)
        service.notify(systemd.READY)

    pause_s = _REOPEN_FIRST_S
    while True:
        began = clock.monotonic_s()
        try:
            config = await settle(settings)
            must_reopen = _reopen_check(settings, config)
            if await serve_node(config, stop, on_ready, must_reopen):
                dirs.remove_run_dirs(config)
            elif not stop.is_set() and (must_reopen() or settings_of.with_host_ip(settings).host_ip != config.host_ip):
                continue  # the latter: it has been put on a mesh
            service.notify(systemd.STOPPING)
            return
        except Exception as error:
            if not ready.is_set():
                raise first_of(error) from error
            log.exception("a part of hostd failed; opening everything again in %g s", pause_s)
        if stop.is_set():
            return
        await asyncio.sleep(pause_s)
        was_calm = clock.monotonic_s() - began > _REOPEN_MAX_S * 2
        pause_s = _REOPEN_FIRST_S if was_calm else min(pause_s * 2, _REOPEN_MAX_S)


def first_of(error: BaseException) -> BaseException:
    """Return the innermost first error of nested groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def main(config: Config) -> int:
    """Run the daemon; return its exit status."""
    wire_logging.configure()
    os.umask(0o077)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # a job costs half a dozen
    if os.geteuid() != 0:
        raise Unauthorized("hostd has to run as root", hint="sudo hostd up")
    state_format.initialize(config.state_dir)
    dirs.create_dirs(config)
    with dirs.locked(config):
        state_format.migrate(config.state_dir)
        asyncio.run(run(config))
    return 0
