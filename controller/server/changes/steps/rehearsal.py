"""Rehearse a deploy: fork the app, migrate and start the new release there, store a report, and delete the fork.

The original is only read. The steps on the fork use the endpoints of a real deploy.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.apps import App, is_worker
from controller.model.deployments import NewDeployment
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, GET_DEPLOYMENT, WATCH_DEPLOYMENT
from controller.model.endpoints.jobs import GET_JOB, LIST_JOBS, RUN_JOB, STOP_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.resources import LIST_APP_RESOURCES, RUN_RESOURCE_JOB
from controller.model.endpoints.routes import LIST_URLS
from controller.model.errors import ChangeFailed, RehearsalFailed
from controller.model.forks import ForkKind, NewFork
from controller.model.jobs import NewJob
from controller.model.masking import SecretMask, release_secrets, shorten_output
from controller.model.permissions import Permission
from controller.model.rehearsals import (
    OBSERVER_FINISHED,
    OBSERVER_READY,
    REPORTED_TABLES_MAX,
    NewRehearsal,
    RehearsalReport,
    RehearsalRule,
    TableImpact,
    worst_tables,
)
from controller.model.releases import Release, initial_counts
from controller.model.resources import NewResourceJob
from controller.model.routes import AppProbe, RouteUrl
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps import operations
from controller.server.changes.steps.fork import create_fork
from controller.server.probe import probe_release
from controller.state.fleet import memory
from controller.state.fleet.hosts import HostTracker
from controller.state.forks import ForkService
from controller.state.ownership import copied_service
from controller.state.rehearsals import store_report
from discovery import clock
from discovery.wire.errors import Forbidden
from hostd.types.limits import MIB
from router.routes import Routes
from router.types import Route

OBSERVER_START_TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.1
MEMORY_MIN_BYTES, MEMORY_TIMEOUT_S = 192 * MIB, 600.0
_OUTPUT_LINES_MAX, _LINE_CHARS_MAX = 10, 400


@dataclass(frozen=True)
class TrialDeploy:
    """A new release of an app. `tasks` are the process types that run once before it starts, as in a compose file."""

    app: App
    release: Release
    tasks: tuple[str, ...] = ()


async def run_rehearsal(run: ChangeRun) -> None:
    """Carry out the change of a `NewRehearsal`."""
    app, _ = await run.api.store.app_with_revision(run.change.app_id)
    await rehearse(run, app, await run.api.store.release(app.id, run.input(NewRehearsal).release_id))


async def rehearse(run: ChangeRun, app: App, release: Release) -> None:
    """Rehearse a stored release of an app, unless an earlier attempt has. A first deploy has nothing to fork.

    Raises:
        RehearsalFailed: The release must not be deployed.
        ServiceError: The fork could not be created.
    """
    if await run.api.store.is_deployed(app):
        run.print(f"-----> Rehearsing v{release.number} on a fork of {app.name}...")
        await rehearse_together(run, run.api.forks, [TrialDeploy(app, release)])
    else:
        run.print("-----> Skipping the rehearsal, because a first deploy has nothing to fork")


async def rehearse_together(run: ChangeRun, forks: ForkService, deploys: Sequence[TrialDeploy]) -> None:
    """Like `rehearse`, for deployed apps of one compose project: in this order, on one fork, and with one report."""
    lock = forks.rehearsal_lock(deploys[0].app)
    if lock.locked():
        run.print("Waiting for another rehearsal of this app or its project", is_notice=True)
    async with lock:
        await _rehearse_alone(run, forks, deploys)


async def _rehearse_alone(run: ChangeRun, forks: ForkService, deploys: Sequence[TrialDeploy]) -> None:
    store, first = run.api.store, deploys[0]
    key = f"rehearsal {first.app.id}"
    release_ids = " ".join(deploy.release.id for deploy in deploys)
    if run.recall(key) == release_ids:
        return
    if run.recall(key):  # The data may be half migrated, and its locks were not all reported.
        raise RehearsalFailed("the rehearsal was interrupted", hint="nothing was deployed; deploy again")
    for deploy in deploys:
        if not await run.api.can(Permission.REHEARSAL_CREATE, deploy.app):
            raise Forbidden(f"{run.change.actor} may not rehearse a deploy of {deploy.app.name}")
    rules = [await tables.REHEARSAL_RULES.get(store.raw, deploy.app.id) for deploy in deploys]
    max_lock_s = min((rule.max_lock_s for rule in rules if rule), default=RehearsalRule().max_lock_s)
    new = NewFork(name=f"rehearsal-{run.derived_id(key)[:12]}")
    await _wait_for_memory(run, forks.hosts)
    copies = await create_fork(run, forks, first.app, new, ForkKind.REHEARSAL)
    fork_id = copies[first.app.id].id
    try:
        await run.remember(key, "started")
        trials = [await _copy_deploy(run.api, forks, deploy, copies[deploy.app.id]) for deploy in deploys]
        with run.acting_through(run.api.on_fork(fork_id)):
            report = await _Trial(run, forks.hosts, max_lock_s).perform(trials)
        for deploy in deploys:
            own_report = replace(report, release_id=deploy.release.id, release_number=deploy.release.number)
            await store_report(store, deploy.app.id, own_report)
    finally:
        await forks.delete(fork_id)
    _conclude(run, first.app, report)
    await run.remember(key, release_ids)


async def _wait_for_memory(run: ChangeRun, hosts: HostTracker) -> None:
    """Wait until some node can spare the memory of a small fork. Raises `RehearsalFailed`."""

    async def find_shortfall() -> memory.MemoryShortfall | None:
        samples = await memory.read_stats(hosts, list(hosts.by_id))
        sizes_bytes = (memory.unclaimed_bytes(hosts, id, stats) for id, stats in samples.items())
        spare_bytes = max(sizes_bytes, default=MEMORY_MIN_BYTES)
        if len(samples) < len(hosts.by_id) or spare_bytes >= MEMORY_MIN_BYTES:
            return None
        reason = f"it needs {MEMORY_MIN_BYTES // MIB} MiB, but a node can spare only {max(0, spare_bytes) // MIB} MiB"
        return memory.MemoryShortfall(reason, any(memory.batch_job_ids(hosts, id) for id in samples))

    async def report(reason: str) -> None:
        run.print(f"Waiting for a build or backup to free memory: {reason}")

    if shortfall := await memory.wait_for_memory(find_shortfall, report, MEMORY_TIMEOUT_S):
        hint = "nothing was deployed; free some memory, add a node, or deploy without a rehearsal"
        raise RehearsalFailed(f"there is too little memory for the rehearsal: {shortfall.reason}", hint=hint)


def _conclude(run: ChangeRun, app: App, report: RehearsalReport) -> None:
    for line in report.findings():
        run.print(line)
    if not report.error:
        run.print("The rehearsal passed, and its fork was deleted")
        return
    hint = f"the new release was not deployed, and the data of {app.name} is unchanged"
    if report.longest_lock_s > report.max_lock_s:
        limit_s = int(report.longest_lock_s * 2) + 1
        hint += f"\nTo accept this lock: flynn -a {app.name} rehearsal require --max-lock {limit_s}s"
    raise RehearsalFailed(f"the rehearsal failed: {report.error}", hint=hint)


@dataclass(frozen=True, kw_only=True)
class _ForkDeploy(TrialDeploy):
    """The fork's copy of a `TrialDeploy`.

    `types` are the process types to start. `urls` and `routes` are the original's, with the fork's services. The probe
    sends them directly to a job, so that the app sees a host name that it accepts.
    """

    types: Sequence[str]
    urls: Sequence[RouteUrl]
    routes: Sequence[Route]


async def _copy_deploy(api: CallerApi, forks: ForkService, deploy: TrialDeploy, copy: App) -> _ForkDeploy:
    app, release, store = deploy.app, deploy.release, forks.store
    counts = initial_counts(release, await store.release(app.id, app.release_id))
    counts |= (await store.formation(app.id, app.release_id)).processes
    routes = await Routes(store.raw).list(app.id)
    return _ForkDeploy(
        copy,
        await forks.add_release(copy, release),
        deploy.tasks,
        types=[type for type, item in release.processes.items() if type in counts and not is_worker(app, type, item)],
        urls=await api.send(LIST_URLS(app.id)),
        routes=[replace(route, service=copied_service(route.service, copy)) for route in routes if route.service],
    )


class _Trial:
    """The steps on the fork. `run.api` must have the rights on it."""

    def __init__(self, run: ChangeRun, hosts: HostTracker, max_lock_s: float) -> None:
        self._run = run
        self._hosts = hosts
        self._observers: dict[str, _LockObserver] = {}
        self._report = RehearsalReport(release_id="", release_number=0, max_lock_s=max_lock_s, created_at=clock.now_s())

    async def perform(self, deploys: Sequence[_ForkDeploy]) -> RehearsalReport:
        """Return the report, which has an error if a step failed. Raises `ServiceError` if it could not be observed."""
        for deploy in deploys:
            await self._observe(deploy.app)
        for deploy in deploys:
            try:
                await self._migrate(deploy)
                await self._start(deploy)
            except ChangeFailed as error:
                await self._record_failure(deploy, error)
                break
        impacts = [table for observer in self._observers.values() for table in await observer.finish()]
        report = replace(self._report, tables=worst_tables(impacts))
        if not report.error and report.longest_lock_s > report.max_lock_s:
            return replace(report, error=f"table {report.tables[0].describe()}; the limit is {report.max_lock_s:g} s")
        return report

    async def _observe(self, app: App) -> None:
        for resource in await self._run.api.send(LIST_APP_RESOURCES(app.id)):
            variable, report = resource.attachments.get(app.name), self._report
            if variable is None or resource.name in self._observers:
                continue
            if find_provider(resource.provider).can_observe:
                self._observers[resource.name] = await _LockObserver.start(self._run.api, app, resource.name)
                self._report = replace(report, observed=(*report.observed, variable))
            elif variable not in report.unobserved:
                self._report = replace(report, unobserved=(*report.unobserved, variable))

    async def _migrate(self, deploy: _ForkDeploy) -> None:
        api, app, release = self._run.api, deploy.app, deploy.release
        try:
            await operations.run_release_command(self._run, release)
            for type in deploy.tasks:
                await self._run_task(release, type)
        finally:
            jobs = await api.send(LIST_JOBS(app.id, query={"all": ""}))
            jobs = [job for job in jobs if job.release_id == release.id and job.started_at and job.ended_at]
            if jobs:
                duration_s = sum(job.ended_at - job.started_at for job in jobs)
                self._report = replace(self._report, migration_s=(self._report.migration_s or 0) + duration_s)

    async def _run_task(self, release: Release, type: str) -> None:
        self._run.print(f"Running {type}")
        new = NewJob(args=(), process_type=type, release_id=release.id, is_detached=True)
        lines: deque[str] = deque(maxlen=_OUTPUT_LINES_MAX)
        job = await self._run.api.send(RUN_JOB(release.app_id, body=new))
        job = await operations.follow_job(self._run, release.app_id, job.id, lines.append)
        if job.exit_status != 0:
            raise ChangeFailed("\n".join([f"{type} {operations.job_failure(job)}", *lines]))

    async def _start(self, deploy: _ForkDeploy) -> None:
        api, app, started_s = self._run.api, deploy.app, clock.monotonic_s()
        self._run.print(f"Starting {', '.join(deploy.types)}" if deploy.types else "No web process has to start")
        new = NewDeployment(release_id=deploy.release.id, processes=dict.fromkeys(deploy.types, 1))
        deployment = await api.send(CREATE_DEPLOYMENT(app.id, body=new))
        await api.follow(WATCH_DEPLOYMENT(deployment.id), lambda _: None)
        deployment = await api.send(GET_DEPLOYMENT(deployment.id))
        if deployment.status != "complete":
            for line in deployment.error.splitlines()[1:]:  # The rollout has masked them.
                self._run.print(line)
            raise ChangeFailed(f"the new release failed to start: {deployment.error}")
        if deployment.processes:
            self._report = replace(self._report, start_s=(self._report.start_s or 0) + clock.monotonic_s() - started_s)
        probe = await self._probe(deploy)
        if probe.problem:
            diagnosis = await operations.diagnose(api, app.id, status=probe.status)
            for line in diagnosis.quoted_log.splitlines()[1:]:
                self._run.print(line)
            raise ChangeFailed(f"the new release does not serve: {probe.problem}{diagnosis.quoted_log}")

    async def _probe(self, deploy: _ForkDeploy) -> AppProbe:
        app, release, deadline_s = deploy.app, deploy.release, clock.monotonic_s() + operations.WARM_UP_S
        formation = await self._run.api.store.formation(app.id, release.id)
        while True:
            jobs = self._hosts.jobs_of(app.id)
            probe = await probe_release(
                release, formation, jobs=jobs, routes=deploy.routes, urls=deploy.urls, is_asleep=False
            )
            if not probe.problem or probe.refuses_host or clock.monotonic_s() > deadline_s:
                return replace(probe, url=None)  # An error must not seem to be about production.
            await asyncio.sleep(1)

    async def _record_failure(self, deploy: _ForkDeploy, error: ChangeFailed) -> None:
        """The first line of the message names the failure, and the others quote the app."""
        mask, resource_env = SecretMask(), await self._run.api.store.resource_env(deploy.app.id)
        for name, value in (*resource_env.items(), *release_secrets(deploy.release)):
            mask.add(name, value)
        reason, *output = (shorten_output(mask.apply(line), _LINE_CHARS_MAX) for line in error.message.splitlines())
        reason = reason.removesuffix("; its last lines:")
        self._report = replace(self._report, error=reason, output=tuple(map(str.strip, output[-_OUTPUT_LINES_MAX:])))


@dataclass(frozen=True)
class _LockObserver:
    """A job that watches one database of the fork. It ends with the fork at the latest."""

    api: CallerApi
    app_id: str
    job_id: str

    @classmethod
    async def start(cls, api: CallerApi, app: App, resource: str) -> _LockObserver:
        """Return once it has taken its first sample. Raises `ServiceError`."""
        job = await api.send(RUN_RESOURCE_JOB(app.id, resource, body=NewResourceJob(operation="observe")))
        observer, deadline_s = cls(api, app.id, job.id), clock.monotonic_s() + OBSERVER_START_TIMEOUT_S
        while OBSERVER_READY not in (lines := await observer._lines()):
            job = await api.send(GET_JOB(app.id, job.id))
            if job.ended_at or clock.monotonic_s() > deadline_s:
                raise _not_observed(job.error or " ".join(lines[-1:]) or "it did not start")
            await asyncio.sleep(_POLL_INTERVAL_S)
        return observer

    async def finish(self) -> list[TableImpact]:
        """Stop it, and return its findings. Raises `ServiceError` unless it has observed until now."""
        await self.api.send(STOP_JOB(self.app_id, self.job_id))
        lines = await self._lines(follow="")
        if OBSERVER_FINISHED not in lines:
            raise _not_observed(" ".join(lines[-1:]))
        return [msgspec.json.decode(line, type=TableImpact) for line in lines if line.startswith("{")]

    async def _lines(self, **query: str) -> list[str]:
        lines: list[str] = []
        log = STREAM_LOG(self.app_id, query={"job": self.job_id, "lines": str(2 * REPORTED_TABLES_MAX), **query})
        await self.api.follow(log, lambda line: lines.append(line.text))
        return lines


def _not_observed(reason: str) -> RehearsalFailed:
    return RehearsalFailed(f"the locks could not be observed: {reason}", hint="nothing was deployed; deploy again")
