"""Send the scheduler's starts and stops to the hosts. Each is a task, so a slow host does not delay the others."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from controller.model.apps import APPLIANCE_META_KEY, App, is_system
from controller.model.errors import VolumeUnavailable
from controller.model.releases import Artifact, Release
from controller.state.fleet import translate
from controller.state.fleet.diff import ObservedJob, StopAction
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.ports import PortReservations
from controller.state.fleet.volumes import AppVolumes
from controller.state.store import ControllerStore
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informer, Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import DeadlineExceeded, Invalid, NotFound, ServiceError
from hostd import admission, cluster_version
from hostd.errors import HostFull, StaleLeader
from hostd.tables import CLUSTER_VERSION
from hostd.types.jobs import Job, JobSpec
from router.tables import ROUTES, SETTINGS
from router.types import EdgeSettings, Route

log = logging.getLogger(__name__)
T = TypeVar("T")
START_ATTEMPTS_MAX = 4
STOP_TIMEOUT_S = 10.0
"""How long a host may take to acknowledge a stop request."""
VOLUME_RETRY_DELAY_S = 1.0
_BACKOFF = Backoff(min_s=0.5, max_s=2.0)


@dataclass(kw_only=True)
class JobStart:
    """A job that has been placed, and that its host has not confirmed yet."""

    job: ObservedJob
    host: translate.TargetHost
    app: App
    release: Release
    artifacts: Sequence[Artifact]
    resource_env: Mapping[str, str]
    volume_names: Sequence[str]
    sent_spec: JobSpec | None = None
    """A retry must send the same spec, because the host may have received it."""
    attempt_count: int = 0


class JobCommands:
    """The starts and stops in flight during one term."""

    def __init__(
        self,
        supervisor: Supervisor,
        informers: Informers,
        store: ControllerStore,
        hosts: HostTracker,
        ports: PortReservations,
        on_unavailable_volume: Callable[[], object],
    ) -> None:
        self._supervisor = supervisor
        self._store = store
        self._hosts = hosts
        self._fleet = hosts.fleet
        self._ports = ports
        self._volumes = AppVolumes(store, hosts)
        self._on_unavailable_volume = on_unavailable_volume
        self._starts: dict[str, tuple[JobStart, asyncio.Task[None]]] = {}
        self._stopping_job_ids: set[str] = set()
        self._planned_stops: dict[str, Sequence[StopAction]] = {}
        self._spec_lock = asyncio.Lock()
        self._routes_by_service: defaultdict[str, dict[str, Route]] = defaultdict(dict)
        self._services_by_route: dict[str, str] = {}
        self._edge_settings = informers.of(SETTINGS)
        self._cluster_version = informers.of(CLUSTER_VERSION)
        self._routes = informers.of(ROUTES)
        self._routes.subscribe(self._route_changed)
        supervisor.on_cancel(hosts.drop_unconfirmed_jobs)  # a later term must not wait for this term's requests

    def starts_of(self, app_id: str) -> list[JobStart]:
        """Return an app's starts in flight."""
        return [self._starts[job.id][0] for job in self._fleet.jobs_of(app_id) if job.id in self._starts]

    def start(self, start: JobStart) -> None:
        """Count a job against its host immediately, and send it for as long as it is in the fleet."""
        job = start.job
        log.info("starting %s on %s", job.id, job.host_id)
        self._fleet.put(job)
        task = self._supervisor.start("job start", lambda: self._attempt_start(start), key=job.id, backoff=_BACKOFF)
        self._starts[job.id] = start, task
        task.add_done_callback(lambda _: self._starts.pop(job.id))

    def set_stops(self, app_id: str, stops: Sequence[StopAction]) -> None:
        """Stop these jobs of an app, and no longer retry its other stops."""
        self._planned_stops.pop(app_id, None)
        if stops:
            self._planned_stops[app_id] = stops
        # The plan counts on the jobs that it keeps. If an earlier stop may still reach one, wait for the outcome.
        kept_ids = {job.id for job in self._fleet.jobs_of(app_id) if job.state != "stopping"}
        kept_ids -= {stop.job_id for stop in stops}
        if kept_ids & self._stopping_job_ids:
            return
        for stop in stops:
            if stop.job_id not in self._stopping_job_ids:
                self._stop(app_id, stop)

    def withdraw(self, app_id: str) -> None:
        """Drop an app's commands that have not reached a host."""
        self.set_stops(app_id, ())
        for start in self.starts_of(app_id):
            if start.sent_spec is None:
                self._fleet.remove(start.job.id)

    # Starting

    async def _attempt_start(self, start: JobStart) -> None:
        job = start.job
        if job.id not in self._fleet.jobs:
            return
        try:
            spec = start.sent_spec or await self._build_spec(start)
        except Invalid as error:  # An older version stored the release, or a referenced value has grown.
            labels = translate.job_labels(start.app, start.release.id, job.group.type)
            self._record_rejection(job.host_id, JobSpec(id=job.id, layers=(), args=(), labels=labels), error)
            return
        try:
            if start.sent_spec is None:
                admission.check(spec)  # An older version may have stored a release that reserves too much.
                with_ports = await self._with_ports(start.app, job.host_id, spec)
                start.sent_spec = await self._volumes.attach(start.app, job.host_id, with_ports, start.volume_names)
            if job.id in self._fleet.jobs:
                await self._hosts.start(job.host_id, start.sent_spec)
        except (StaleLeader, RecordUnreadable):
            raise  # These are not failures of the job.
        except VolumeUnavailable as error:  # Nor is this. The job waits once the volume's record shows the problem.
            log.warning("failed to start %s: %s", job.id, error.message)
            self._on_unavailable_volume()
            await asyncio.sleep(VOLUME_RETRY_DELAY_S)
            self._fleet.remove(job.id)
        except ServiceError as error:
            if job.id not in self._fleet.jobs or self._hosts.job(job.id):
                return  # It was withdrawn, or only the response was lost.
            start.attempt_count += 1
            # A singleton has no attempt limit, because an unacknowledged attempt may have started it.
            has_attempts_left = start.attempt_count < START_ATTEMPTS_MAX or job.is_singleton
            if has_attempts_left and error.retry and not isinstance(error, HostFull):
                raise
            self._record_rejection(job.host_id, spec, error)

    async def _build_spec(self, start: JobStart) -> JobSpec:
        type = start.job.group.type
        release = replace(start.release, processes={type: start.release.processes[type]})
        ports = translate.ports_of(start.app.name, type, release.processes[type])
        routes = await self._routes_to({port.service for port in ports})
        async with self._spec_lock:
            await asyncio.sleep(0)  # With the lock, the event loop serves requests between any two specs.
            spec = translate.job_spec(
                app=start.app,
                release=translate.with_resource_env(release, start.resource_env),
                type=type,
                artifacts=start.artifacts,
                host=start.host,
                id=start.job.id,
                tcp_services={route.service for route in routes if route.kind == "tcp"},
            )
        if not routes or is_system(start.app):
            return spec
        version = await self._record_of(self._cluster_version)
        if cluster_version.number_of(version) < cluster_version.RELEASE_1_1:
            return spec
        urls = translate.routed_urls(routes, await self._record_of(self._edge_settings) or EdgeSettings())
        return replace(spec, routed_urls=urls) if urls else spec

    async def _record_of(self, informer: Informer[T]) -> T | None:
        """Return a table's only record. Neither a failing watch nor an unreadable record may prevent a start."""
        if not informer.synced.is_set():
            with suppress(RecordUnreadable):
                return await informer.table.get(self._store.raw)
        return informer.last_known.get("")

    def _route_changed(self, name: str) -> None:
        if (service := self._services_by_route.pop(name, None)) is not None:
            del self._routes_by_service[service][name]
            if not self._routes_by_service[service]:
                del self._routes_by_service[service]
        if route := self._routes.last_known.get(name):
            self._services_by_route[name] = route.service
            self._routes_by_service[route.service][name] = route

    async def _routes_to(self, services: set[str]) -> list[Route]:
        if self._routes.synced.is_set() or not services:
            return [route for service in services for route in self._routes_by_service.get(service, {}).values()]
        return [route for route in (await ROUTES.list(self._store.raw)).readable.values() if route.service in services]

    async def _with_ports(self, app: App, host_id: str, spec: JobSpec) -> JobSpec:
        """Confine an app's job to its reserved ports. The network policy protects only those.

        System apps other than databases are exempt, because they prove their identity and all jobs may reach them.
        """
        if not spec.ports or (is_system(app) and APPLIANCE_META_KEY not in app.meta):
            return spec
        host = self._fleet.hosts.get(host_id)
        return await self._ports.assign(
            spec, host.jobs_by_workload.get((app.id, spec.labels["type"]), 1) if host else 1
        )

    def _record_rejection(self, host_id: str, spec: JobSpec, error: ServiceError) -> None:
        log.error("%s was rejected by its host: %s", spec.id, error.message)
        now_s = clock.now_s()
        self._fleet.remove(spec.id)
        self._hosts.record_rejection(
            Job(spec=spec, host_id=host_id, status="failed", created_at=now_s, ended_at=now_s, error=error.to_body())
        )

    # Stopping

    def _stop(self, app_id: str, stop: StopAction) -> None:
        log.info("stopping %s on %s: %s", stop.job_id, stop.host_id, stop.reason)
        self._stopping_job_ids.add(stop.job_id)
        task = self._supervisor.start(
            "job stop", lambda: self._attempt_stop(app_id, stop), key=stop.job_id, backoff=_BACKOFF
        )
        task.add_done_callback(lambda _: self._stopping_job_ids.discard(stop.job_id))

    async def _attempt_stop(self, app_id: str, stop: StopAction) -> None:
        if stop.job_id not in self._fleet.jobs:
            return
        is_confirmed = self._hosts.job(stop.job_id) is not None
        # The stop of an unconfirmed job is always completed, because it cancels the start.
        if is_confirmed and stop not in self._planned_stops.get(app_id, ()):
            return
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await (self._hosts.stop(stop.job_id) if is_confirmed else self._stop_unconfirmed(stop))
        except NotFound:
            if is_confirmed or self._hosts.job(stop.job_id) is None:
                self._fleet.remove(stop.job_id)
        except TimeoutError:
            raise DeadlineExceeded(f"host {stop.host_id} did not acknowledge the stop") from None

    async def _stop_unconfirmed(self, stop: StopAction) -> None:
        """Stop a job that its host may have, if only the response was lost. The host's events then report it."""
        if stop.job_id in self._starts:
            _, task = self._starts[stop.job_id]
            task.cancel()
        await self._hosts.by_id[stop.host_id].client.stop(stop.job_id)
