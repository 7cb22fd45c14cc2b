"""The controller daemon, which runs as an ordinary job: `python3 -m controller.start controller`.

Any number of controllers can run. All of them serve the API, and the elected leader also schedules and deploys.

Environment variables:
    CONTROLLER_KEY: Comma-separated cluster keys. Required.
    DISCOVERD: Address of the discovery service. Required.
    PORT: Port to listen on. Required.
    BIND_ADDRESS: Address to listen on. Defaults to all addresses.
    PUSH_KEY: Comma-separated restricted keys for git-receive.
    DASHBOARD_KEY: Comma-separated keys with which the dashboard states a browser's address.
    CONTROLLER_ID: Name in leader elections. Defaults to the hostname.
    HOSTD_NODES: Directory that contains a socket for each host.
    CLUSTER_DOMAIN: Domain under which apps get their default routes, until `hostd domain set` changes it.
    GIT_ADDRESS: Address of git-receive, as reported to clients.
    APP_VOLUME_MIB: Size of an app's volume. Defaults to 10240.
    CLIENT_DIR: Directory with the client's installer and wheels, which anyone may download.
    TLS_DIR: Directory with the service certificate. If it is set, the API is served over TLS only.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from controller.loops.alerts.dispatcher import AlertDispatcher
from controller.loops.alerts.fallback import FallbackAlerts
from controller.loops.alerts.monitor import ProblemMonitor
from controller.loops.alias_domains import AliasDomains
from controller.loops.autoscaling.loop import Autoscaler
from controller.loops.blob_key import maintain_blob_key
from controller.loops.bucket_prefix import PrefixMover
from controller.loops.certificates.acme.executor import AcmeJobs
from controller.loops.certificates.acme.manager import AcmeManager
from controller.loops.certificates.manager import CertificateManager
from controller.loops.cron import Cron
from controller.loops.databases.evacuation import ServerEvacuator
from controller.loops.databases.manager import ResourceManager
from controller.loops.databases.rollback_copies import RollbackCleaner
from controller.loops.forks import ForkCleaner
from controller.loops.grants import GrantEnforcer
from controller.loops.limits import ClusterLimitCheck
from controller.loops.log_drains import report_failures
from controller.loops.missing_blobs import MissingBlobs
from controller.loops.network import NetworkPolicyPublisher
from controller.loops.recovery_kit.problems import KitProblems
from controller.loops.recovery_kit.writer import KitWriter
from controller.loops.release_feed.loop import FeedChecker
from controller.loops.rollouts.deployer import Deployer
from controller.loops.route_targets import RouteTargetCheck
from controller.loops.scheduler.gc import GarbageCollector
from controller.loops.scheduler.loop import Scheduler
from controller.loops.scheduler.problems import AppProblems
from controller.loops.scheduler.volume_usage import VolumeUsageCheck
from controller.loops.sleep import SleepManager
from controller.loops.trash import TrashManager
from controller.loops.volume_backups.defaults import DefaultPolicies
from controller.loops.volume_backups.manager import VolumeBackupManager
from controller.loops.webhooks.runner import DeliveryRunner
from controller.model.builds import CODE_KIND, SOURCE_KIND
from controller.model.changes import Submitter
from controller.model.compose import DOWN_KIND, UP_KIND
from controller.model.forks import FORK_KIND
from controller.model.promotion import PROMOTION_KIND
from controller.model.rehearsals import REHEARSAL_KIND
from controller.model.resource_commands import RESOURCE_KIND
from controller.model.restore_points import DATA_ROLLBACK_KIND
from controller.model.shared_variables import SHARED_ENV_KIND
from controller.server.api.app import create_application
from controller.server.api.local import LocalApi
from controller.server.api.routing import ApiBackend
from controller.server.attempt_changes import AttemptChanges
from controller.server.auth.authenticator import Authenticator, parse_keys
from controller.server.changes.engine.executor import ChangeExecutor
from controller.server.changes.engine.run import ChangeFunction, ChangeRun
from controller.server.changes.kinds import patch
from controller.server.changes.kinds.appconfig import apply
from controller.server.changes.kinds.code import run_code
from controller.server.changes.kinds.resources import run_command
from controller.server.changes.kinds.source import run_source
from controller.state.builds import BuildClient
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import start_task_runner
from controller.state.leader import RETRY_BACKOFF, FencedStore, Leadership
from controller.state.load import LoadTracker
from controller.state.store import DEFAULT_VOLUME_BYTES, ControllerStore
from discovery.client import Services
from discovery.kit.health import TaskHealth
from discovery.kit.heap import with_heap_trimming
from discovery.kit.informer import Informers
from discovery.kit.logging import configure
from discovery.kit.stored_task import TaskRunner
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.errors import Invalid
from discovery.wire.http.server import listen_tcp
from discovery.wire.tls.services import TlsFiles
from hostd.problems import report_task_failures
from hostd.types.jobs import TERMINAL_JOB_STATUSES
from hostd.types.limits import MIB
from hostd.types.volumes import VOLUME_MAX_BYTES, VOLUME_MIN_BYTES
from router.routes import Routes

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class ControllerSettings:
    """The configuration of a controller."""

    keys: tuple[str, ...]
    push_keys: tuple[str, ...] = ()
    dashboard_keys: tuple[str, ...] = ()
    discoverd: str
    port: int
    domain: str = ""
    git_address: str = ""
    bind_address: str = "0.0.0.0"  # noqa: S104 — in the job's network namespace, behind hostd's firewall
    controller_id: str = ""
    volume_bytes: int = DEFAULT_VOLUME_BYTES
    host_sockets_dir: str = ""
    client_dir: Path | None = None
    tls: TlsFiles | None = None


def read_settings(environment: Mapping[str, str]) -> ControllerSettings:
    """Read the settings from the environment. Raises `Invalid` if a variable is missing or malformed."""
    if missing_names := [name for name in ("CONTROLLER_KEY", "DISCOVERD", "PORT") if not environment.get(name)]:
        raise Invalid(f"{missing_names[0]} is not set", hint="start the controller with `hostd bootstrap`")
    if not environment["PORT"].isdecimal():
        raise Invalid(f"PORT={environment['PORT']!r} is not a port number")
    volume_mib = environment.get("APP_VOLUME_MIB", str(DEFAULT_VOLUME_BYTES // MIB))
    if not volume_mib.isdecimal() or not VOLUME_MIN_BYTES <= int(volume_mib) * MIB <= VOLUME_MAX_BYTES:
        raise Invalid(
            f"APP_VOLUME_MIB={volume_mib!r} is not a valid volume size",
            hint=f"use {VOLUME_MIN_BYTES // MIB} to {VOLUME_MAX_BYTES // MIB} MiB",
        )
    return ControllerSettings(
        keys=parse_keys(environment["CONTROLLER_KEY"]),
        push_keys=parse_keys(environment["PUSH_KEY"], "PUSH_KEY") if "PUSH_KEY" in environment else (),
        dashboard_keys=parse_keys(text, "DASHBOARD_KEY") if (text := environment.get("DASHBOARD_KEY")) else (),
        discoverd=environment["DISCOVERD"],
        port=int(environment["PORT"]),
        domain=environment.get("CLUSTER_DOMAIN", ""),
        client_dir=Path(environment["CLIENT_DIR"]) if environment.get("CLIENT_DIR") else None,
        git_address=environment.get("GIT_ADDRESS", ""),
        bind_address=environment.get("BIND_ADDRESS", "0.0.0.0"),  # noqa: S104 — as above
        controller_id=environment.get("CONTROLLER_ID") or socket.gethostname(),
        volume_bytes=int(volume_mib) * MIB,
        host_sockets_dir=environment.get("HOSTD_NODES", ""),
        tls=TlsFiles.from_environment(environment, is_server=True),
    )


class ControllerDaemon:
    """Create and run the components of one controller."""

    def __init__(self, settings: ControllerSettings, store: FencedStore, services: Services) -> None:
        self._settings = settings
        self._services = services
        self._missing_blobs = MissingBlobs(store, services, settings.tls) if settings.tls else None
        self.store = ControllerStore(store, volume_bytes=settings.volume_bytes)
        self.health = TaskHealth()
        self.routes = Routes(store)
        self.hosts = HostTracker(services, store, socket_dir=settings.host_sockets_dir)
        self.desired: DesiredState
        """The desired state of the latest term. It does not exist before the first one."""
        self.tasks: TaskRunner
        """The stored tasks of the latest term."""
        self.jobs = AppJobs(self.store, self.hosts)
        self.backend = ApiBackend(
            self.store,
            self.hosts,
            self.jobs,
            self.routes,
            builds=BuildClient(services, next(iter(settings.push_keys), ""), settings.tls),
            open_api=partial(self._open_api, has_seat=True),
            health=self.health,
            controller_id=settings.controller_id,
            domain=settings.domain,
            client_dir=settings.client_dir,
            git_address=settings.git_address,
            digest_key=settings.keys[0],
            dashboard_keys=settings.dashboard_keys,
        )
        self._deliveries = DeliveryRunner(
            self.store,
            self.backend.webhooks,
            self.backend.attempts,
            builds=self.backend.builds,
            changes=AttemptChanges(self.backend),
            review_apps=self.backend.review_apps,
            resources=self.backend.resources,
            routes=self.routes,
            audit=self.backend.audit,
        )
        self._authenticator = Authenticator(self.backend.directory, settings.keys, settings.push_keys)
        self.application = create_application(self.backend, self._authenticator)

    def _open_api(self, submitter: Submitter, *, has_seat: bool = False) -> LocalApi:
        return LocalApi(self.backend, self._authenticator, submitter, has_seat=has_seat)

    def _has_ended(self, job_id: str) -> bool:
        job = self.hosts.job(job_id)
        return job is not None and job.status in TERMINAL_JOB_STATUSES

    def _reason_to_defer(self) -> str:
        """Return the problem with this controller's node if another controller runs on a healthy one."""
        own_job = self.hosts.fleet.jobs.get(self._settings.controller_id)
        if own_job is None or not (conditions := self.hosts.by_id[own_job.host_id].conditions):
            return ""
        controller_hosts = [
            self.hosts.by_id[job.host_id] for job in self.hosts.fleet.jobs_of(own_job.group.app_id) if job.state == "up"
        ]
        return (
            conditions[0].message if any(host.is_current and not host.conditions for host in controller_hosts) else ""
        )

    async def run(self, *, started: asyncio.Event | None = None) -> None:
        """Serve the API and take part in leader elections until cancelled."""
        async with AsyncExitStack() as cleanup, supervise(self.health) as supervisor:
            self.backend.records.start(supervisor, self._settings.controller_id)
            report_task_failures(supervisor, self.store.raw, "controller", self._settings.controller_id)
            self.hosts.watch(supervisor)
            cleanup.push_async_callback(self.hosts.aclose)
            self.backend.audit.start(supervisor)
            cleanup.push_async_callback(self.backend.audit.flush)
            self.backend.changes.start(supervisor)
            self.backend.deployment_cache.start(supervisor)
            FallbackAlerts(self.backend.alert_channels, self.backend.failing_tasks).start(supervisor)
            context = self._settings.tls.server_context if self._settings.tls else None
            async with listen_tcp(self.application, self._settings.bind_address, self._settings.port, context) as port:
                log.info("controller listening on port %d", port)
                self.port = port
                gc.collect()
                gc.freeze()  # Startup objects are long-lived, so later collections can skip them.
                if started is not None:
                    started.set()
                await self._start_election(supervisor)

    def _start_election(self, supervisor: Supervisor) -> asyncio.Task[None]:
        leadership = Leadership(
            self.store.raw,
            Informers(self.store.raw, supervisor),
            self._settings.controller_id,
            has_ended=self._has_ended,
            reason_to_defer=self._reason_to_defer,
        )
        self.hosts.subscribe_jobs(supervisor, leadership.wake)
        self.hosts.subscribe_hosts(supervisor, leadership.wake)

        async def campaign() -> None:
            while True:
                await self._lead(leadership)

        return supervisor.start("leader election", campaign, backoff=RETRY_BACKOFF)

    async def _lead(self, leadership: Leadership) -> None:
        """Wait to be elected, then run the leader's tasks until leadership is lost."""
        async with leadership.lead() as term, supervise(self.health) as supervisor:
            await self.hosts.fence()
            # Reload for each term, because a watch from before the election may lag behind the previous leader.
            informers = Informers(self.store.raw, supervisor)
            self.desired = DesiredState(informers)
            self.tasks = start_task_runner(supervisor, self.store.raw, informers, self.desired, self.hosts)
            scheduler = self._start_scheduling(supervisor, informers)
            self._start_edge(supervisor, informers, scheduler)
            self._start_resources(supervisor, informers)
            self._start_reporting(supervisor, informers)
            self._start_recovery_kit(supervisor, informers)
            self._start_changes(supervisor, informers)
            await term.lost.wait()

    async def _run_compose_up(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.compose.up import (
            run_up,  # A cluster without compose projects does not load it.
        )

        await run_up(self.backend.compose, run, self.backend.digest_key)

    async def _run_compose_down(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.compose.down import run_down

        await run_down(run)

    async def _run_fork(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.fork import run_fork

        await run_fork(self.backend.forks, run)

    async def _run_rehearsal(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.rehearsal import run_rehearsal

        await run_rehearsal(run)

    async def _delete_fork(self, fork_id: str) -> None:
        await self.backend.forks.delete(fork_id)
        await self.backend.directory.forget_purged_apps()

    async def _run_promotion(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.promotion import run_promotion

        await run_promotion(run)

    async def _run_shared_env_edit(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.shared_variables import run_edit

        await run_edit(self.backend.provisioner, run)

    async def _run_data_rollback(self, run: ChangeRun) -> None:
        from controller.server.changes.kinds.data_rollback import run_rollback

        await run_rollback(self.backend.data_rollbacks, run)

    def change_functions(self) -> dict[str, ChangeFunction]:
        """Return the function of each kind of change."""
        return {
            CODE_KIND: run_code,
            RESOURCE_KIND: run_command,
            patch.KIND: patch.run_patch,
            DATA_ROLLBACK_KIND: self._run_data_rollback,
            apply.KIND: apply.run_apply,
            SOURCE_KIND: run_source,
            PROMOTION_KIND: self._run_promotion,
            SHARED_ENV_KIND: self._run_shared_env_edit,
            UP_KIND: self._run_compose_up,
            DOWN_KIND: self._run_compose_down,
            FORK_KIND: self._run_fork,
            REHEARSAL_KIND: self._run_rehearsal,
        }

    def _start_changes(self, supervisor: Supervisor, informers: Informers) -> None:
        executor = ChangeExecutor(self.store.raw, self.tasks, self._open_api, self.change_functions())
        executor.start(supervisor, informers)
        ForkCleaner(self.store.raw, self.desired, self.backend.audit, self._delete_fork).start(supervisor, informers)

    def _start_scheduling(self, supervisor: Supervisor, informers: Informers) -> Scheduler:
        scheduler = Scheduler(self.store, self.desired, self.hosts)
        scheduler.start(supervisor, informers)
        GarbageCollector(self.store, self.desired, self.hosts, scheduler.ports).start(supervisor, informers)
        Deployer(self.store, self.desired, self.hosts, scheduler).start(supervisor)
        GrantEnforcer(self.store, self.desired, self.hosts).start(supervisor, informers)
        TrashManager(self.store, self.desired, self.backend.audit).start(supervisor)
        problems = AppProblems(self.store, self.desired, self.hosts, lambda: scheduler.waiting_reasons)
        problems.start(supervisor)
        scheduler.waiting_changes.add(supervisor, problems.check)
        limits = ClusterLimitCheck(self.store.raw, informers, self.hosts.fleet, scheduler.ports, self.backend.records)
        limits.start(supervisor)
        VolumeUsageCheck(self.store.raw, self.desired, self.hosts).start(supervisor)
        return scheduler

    def _start_edge(self, supervisor: Supervisor, informers: Informers, scheduler: Scheduler) -> None:
        RouteTargetCheck(self.store, self.desired).start(supervisor, informers)
        load = LoadTracker(informers)
        sleep = SleepManager(self.store, self._services, self.desired, self.hosts, load, scheduler.crash_history)
        sleep.start(supervisor, informers)
        Autoscaler(self.store, self.desired, self.hosts, load).start(supervisor, informers)
        AliasDomains(self.store.raw, self._settings.domain).start(supervisor, informers)
        CertificateManager(self.store.raw, self.desired).start(supervisor, informers)
        AcmeManager(self.store.raw, AcmeJobs(self.store, self.hosts, self.jobs, self.tasks)).start(
            supervisor, informers
        )

    def _start_resources(self, supervisor: Supervisor, informers: Informers) -> None:
        Cron(self.store, self.desired, self.hosts, self.jobs, self.tasks).start(supervisor, informers)
        ResourceManager(self.store, informers, self.desired, self.hosts, self.jobs, self.tasks).start(supervisor)
        RollbackCleaner(self.store).start(supervisor, informers)
        maintain_blob_key(supervisor, informers, self.store.raw)
        NetworkPolicyPublisher(self.store, informers, self.desired, self.hosts).start(supervisor)
        ServerEvacuator(self.store, self.desired, self.hosts).start(supervisor, informers)
        DefaultPolicies(self.store, informers, self.desired).start(supervisor)
        VolumeBackupManager(self.store, informers, self.desired, self.hosts, self.jobs, self.tasks).start(supervisor)

    def _start_recovery_kit(self, supervisor: Supervisor, informers: Informers) -> None:
        PrefixMover(self.store).start(supervisor, informers)
        KitWriter(self.store.raw, informers).start(supervisor)
        KitProblems(self.store.raw, informers).start(supervisor)

    def _start_reporting(self, supervisor: Supervisor, informers: Informers) -> None:
        monitor = ProblemMonitor(self.store, informers, self.hosts, self._settings.controller_id)
        monitor.start(supervisor)
        AlertDispatcher(self.backend.alert_channels, monitor.debouncer, monitor.tenant_of).start(supervisor, informers)
        report_failures(supervisor, informers, self.store, self.hosts)
        FeedChecker(self.store.raw, informers).start(supervisor)
        self._deliveries.start(supervisor, informers, self.desired)
        if self._missing_blobs:
            self._missing_blobs.start(supervisor)


async def serve(settings: ControllerSettings) -> None:
    """Run a controller until SIGTERM or SIGINT."""
    loop = asyncio.get_running_loop()
    async with FencedStore(settings.discoverd) as store, Services(settings.discoverd) as services:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(ControllerDaemon(settings, store, services).run(), name="controller")
            for signum in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(signum, task.cancel)


def main() -> None:
    """Start the daemon from the environment."""
    configure()
    try:
        settings = read_settings(os.environ)
    except Invalid as error:
        raise SystemExit(f"controller: {error.message} ({error.hint})") from error
    asyncio.run(with_heap_trimming(serve(settings)))


if __name__ == "__main__":
    main()
