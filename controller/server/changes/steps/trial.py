"""Carry out a rehearsal: fork the apps, run the deploy's steps there, store a report, and delete the fork.

The fork differs from production in three ways. It runs one job of each type, and no workers. It is probed directly,
because it has no routes. And its databases are watched for locks while the steps run.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.apps import App, is_worker
from controller.model.endpoints.jobs import GET_JOB, LIST_JOBS, STOP_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.resources import LIST_APP_RESOURCES, RUN_RESOURCE_JOB
from controller.model.endpoints.routes import LIST_URLS
from controller.model.errors import ChangeFailed, RehearsalFailed
from controller.model.forks import ForkKind, NewFork
from controller.model.masking import SecretMask, release_secrets, shorten_output
from controller.model.permissions import Permission
from controller.model.rehearsals import (
    OBSERVER_FINISHED,
    OBSERVER_READY,
    REPORTED_TABLES_MAX,
    RehearsalReport,
    RehearsalRule,
    TableImpact,
    worst_tables,
)
from controller.model.releases import initial_counts
from controller.model.resources import NewResourceJob
from controller.model.routes import AppProbe, RouteUrl
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps import operations
from controller.server.changes.steps.fork import create_fork
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, Stage
from controller.server.probe import probe_release
from controller.state.fleet import memory
from controller.state.fleet.hosts import HostTracker
from controller.state.ownership import copied_service
from controller.state.rehearsals import project_rule, store_report
from discovery import clock
from discovery.wire.errors import Forbidden, Remedy
from hostd.types.limits import MIB
from router.routes import Routes
from router.types import Route

OBSERVER_START_TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.1
MEMORY_MIN_BYTES = 192 * MIB
MEMORY_TIMEOUT_S = 600.0
_OUTPUT_LINES_MAX = 10
_LINE_CHARS_MAX = 400


StepsOfPlan = Callable[[DeployPlan], Sequence[DeployStep]]


async def rehearse(run: ChangeRun, plan: DeployPlan, steps_of: StepsOfPlan) -> None:
    """Rehearse a plan whose releases are stored, unless an earlier attempt has.

    Raises:
        RehearsalFailed: The releases must not be deployed.
        ServiceError: The fork could not be created.
    """
    changed_apps = [app for app in plan.apps if app.target]
    # A fork is created from one deployed app, which it does not start. It also copies the rest of that app's project.
    first = next(app for app in (*changed_apps, *plan.apps) if app.is_deployed)
    if len(plan.apps) == 1:
        run.print(f"-----> Rehearsing v{first.release.number} on a fork of {first.app.name}...")
    else:
        run.print("")
        run.print(f"Rehearsing {', '.join(app.app.name for app in changed_apps)} on a fork")
    lock = run.api.forks.rehearsal_lock(first.app)
    if lock.locked():
        run.print("Waiting for another rehearsal of this app or its project", is_notice=True)
    async with lock:
        await _rehearse_alone(run, plan, first.app, steps_of)


async def _rehearse_alone(run: ChangeRun, plan: DeployPlan, first: App, steps_of: StepsOfPlan) -> None:
    store = run.api.store
    forks = run.api.forks
    changed_apps = [app for app in plan.apps if app.target]
    key = f"rehearsal {first.id}"
    release_ids = " ".join(app.release.id for app in changed_apps)
    if run.recall(key) == release_ids:
        return
    if run.recall(key):  # The data may be half migrated, and its locks were not all reported.
        raise RehearsalFailed("the rehearsal was interrupted", hint="nothing was deployed; deploy again")
    for app in changed_apps:
        if not await run.api.can(Permission.REHEARSAL_CREATE, app.app):
            raise Forbidden(f"{run.change.actor} may not rehearse a deploy of {app.app.name}")
    rules = [await tables.REHEARSAL_RULES.get(store.raw, app.app.id) for app in plan.apps]
    default_rule = await project_rule(store, first) or RehearsalRule()
    max_lock_s = min((rule.max_lock_s for rule in rules if rule), default=default_rule.max_lock_s)
    new = NewFork(name=f"rehearsal-{run.derived_id(key)[:12]}")
    first_releases = {app.app.id: app.release for app in changed_apps if not app.is_deployed}
    await _wait_for_memory(run, forks.hosts)
    copies = await create_fork(run, forks, first, new, ForkKind.REHEARSAL, first_releases)
    fork_id = copies[first.id].id
    try:
        await run.remember(key, "started")
        fork_plan = await _copy_plan(run, plan, copies, idle_id=first.id)
        with run.acting_through(run.api.on_fork(fork_id)):
            report = await _Trial(run, fork_plan, max_lock_s).perform(steps_of(fork_plan))
        for app in changed_apps:
            own_report = replace(report, release_id=app.release.id, release_number=app.release.number)
            await store_report(store, app.app.id, own_report)
            run.report = replace(run.report, rehearsal=f"{app.app.id}/{app.release.id}")
    finally:
        await forks.delete(fork_id)
    _conclude(run, first, report)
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
    remedies = []
    if report.longest_lock_s > report.max_lock_s:
        command = f"flynn -a {app.name} rehearsal require --max-lock {int(report.longest_lock_s * 2) + 1}s"
        hint += f"\nTo accept this lock: {command}"
        remedies.append(Remedy(purpose="accept this lock", command=command))
    # The error does not quote the job's output, which can contain rows. Every viewer of the app can read an error.
    raise RehearsalFailed(f"the rehearsal failed: {report.error}", hint=hint, remedies=remedies)


async def _copy_plan(run: ChangeRun, plan: DeployPlan, copies: Mapping[str, App], *, idle_id: str) -> DeployPlan:
    """Return the same plan for the apps of the fork. `copies` has them by the IDs of their originals.

    The fork has not started the app `idle_id`, so its copy gets a rollout even if the original keeps its release.
    """
    store = run.api.store
    trials: dict[AppDeploy, AppDeploy] = {}
    started_types: dict[AppDeploy, set[str]] = {}
    visits = []
    for app in (app for app in plan.apps if app.app.id in copies):
        copy = copies[app.app.id]
        trial = AppDeploy(app=copy, base=await store.release(copy.id, copy.release_id), code=app.code)
        if app.target or app.app.id == idle_id:
            trial.target = await run.api.forks.add_release(copy, app.release)
        trials[app] = trial
        started_types[app] = await _types_to_start(run, plan, app)
        visits.append(await _ForkProbe.prepare(run.api, app.app, trial))

    def copy_stage(stage: Stage) -> Stage:
        app = stage.app
        later_stages = plan.stages[plan.stages.index(stage) + 1 :]
        later_types = {type for later in later_stages if later.app is app for type in later.counts}
        if stage.rolls_out:  # A rollout starts all of its app's types, except those that a later stage starts.
            types = started_types[app] - later_types
        else:
            types = started_types[app] & stage.counts.keys()
        return dataclasses.replace(
            stage,
            app=trials[app],
            held_types=sorted(app.release.processes.keys() - types),
            counts=dict.fromkeys(sorted(types), 1),
        )

    async def examine() -> dict[str, AppProbe]:
        return {visit.trial.app.id: await visit.probe(run) for visit in visits}

    return DeployPlan(stages=[copy_stage(stage) for stage in plan.stages if stage.app in trials], examine=examine)


async def _types_to_start(run: ChangeRun, plan: DeployPlan, app: AppDeploy) -> set[str]:
    """Return the process types that run in production after the deploy, without the workers."""
    counts = dict((await run.api.store.formation(app.app.id, app.base.id)).processes) if app.base else {}
    counts |= initial_counts(app.release, app.base)
    for stage in (stage for stage in plan.stages if stage.app is app):
        counts |= dict.fromkeys(stage.stopped_types, 0) | dict(stage.counts)
    processes = app.release.processes
    return {type for type in processes if counts.get(type) and not is_worker(app.app, type, processes[type])}


@dataclass(frozen=True)
class _ForkProbe:
    """How to probe an app of the fork.

    `urls` and `routes` are the original's, with the fork's services. The probe sends them directly to a job, so that
    the app sees a host name that it accepts.
    """

    trial: AppDeploy
    urls: Sequence[RouteUrl]
    routes: Sequence[Route]

    @classmethod
    async def prepare(cls, api: CallerApi, original: App, trial: AppDeploy) -> _ForkProbe:
        routes = [route for route in await Routes(api.store.raw).list(original.id) if route.service]
        routes = [replace(route, service=copied_service(route.service, trial.app)) for route in routes]
        return cls(trial, await api.send(LIST_URLS(original.id)), routes)

    async def probe(self, run: ChangeRun) -> AppProbe:
        release = self.trial.release
        deadline_s = clock.monotonic_s() + operations.WARM_UP_S
        formation = await run.api.store.formation(release.app_id, release.id)
        while True:
            jobs = run.api.forks.hosts.jobs_of(release.app_id)
            probe = await probe_release(
                release, formation, jobs=jobs, routes=self.routes, urls=self.urls, is_asleep=False
            )
            if not probe.problem or probe.refuses_host or clock.monotonic_s() > deadline_s:
                return replace(probe, url=None)  # An error must not seem to be about production.
            await asyncio.sleep(1)


class _Trial:
    """Runs steps on the fork, and measures them. `run.api` must have the rights on the fork."""

    def __init__(self, run: ChangeRun, plan: DeployPlan, max_lock_s: float) -> None:
        self._run = run
        self._plan = plan
        self._observers: dict[str, _LockObserver] = {}
        self._report = RehearsalReport(release_id="", release_number=0, max_lock_s=max_lock_s, created_at=clock.now_s())

    async def perform(self, steps: Sequence[DeployStep]) -> RehearsalReport:
        """Return the report, which has an error if a step failed. Raises `ServiceError` if it could not be observed."""
        for app in self._plan.apps:
            await self._observe(app.app)
        try:
            for step in steps:  # They need no undos, because the fork is deleted.
                await step.run(self._run)
        except ChangeFailed as error:
            await self._record_failure(error)
        await self._record_durations()
        impacts = [table for observer in self._observers.values() for table in await observer.finish()]
        report = replace(self._report, tables=worst_tables(impacts))
        if not report.error and report.longest_lock_s > report.max_lock_s:
            return replace(report, error=f"table {report.tables[0].describe()}; the limit is {report.max_lock_s:g} s")
        return report

    async def _observe(self, app: App) -> None:
        for resource in await self._run.api.send(LIST_APP_RESOURCES(app.id)):
            variable = resource.attachments.get(app.name)
            report = self._report
            if variable is None or resource.name in self._observers:
                continue
            if find_provider(resource.provider).can_observe:
                self._observers[resource.name] = await _LockObserver.start(self._run.api, app, resource.name)
                self._report = replace(report, observed=(*report.observed, variable))
            elif variable not in report.unobserved:
                self._report = replace(report, unobserved=(*report.unobserved, variable))

    async def _record_durations(self) -> None:
        migrations_s = []
        starts_s = []
        for app in self._plan.apps:
            for job in await self._run.api.send(LIST_JOBS(app.app.id, query={"all": ""})):
                is_command = job.release_id == app.release.id and not job.type
                is_observer = any(job.id == observer.job_id for observer in self._observers.values())
                if is_command and not is_observer and job.started_at and job.ended_at:
                    migrations_s.append(job.ended_at - job.started_at)
            if app.deployment and app.deployment.processes:
                starts_s.append(max(0, app.deployment.finished_at - app.deployment.created_at))
        self._report = replace(
            self._report,
            migration_s=sum(migrations_s) if migrations_s else None,
            start_s=sum(starts_s) if starts_s else None,
        )

    async def _record_failure(self, error: ChangeFailed) -> None:
        mask = SecretMask()
        for app in self._plan.apps:
            resource_env = await self._run.api.store.resource_env(app.app.id)
            for name, value in (*resource_env.items(), *release_secrets(app.release)):
                mask.add(name, value)

        def masked(line: str) -> str:
            return shorten_output(mask.apply(line), _LINE_CHARS_MAX).strip()

        output = tuple(map(masked, error.log[-_OUTPUT_LINES_MAX:]))
        for line in ("The last lines of the failed job were:", *output) if output else ():
            self._run.print(line)
        self._report = replace(self._report, error=masked(error.reason), output=output)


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
        observer = cls(api, app.id, job.id)
        deadline_s = clock.monotonic_s() + OBSERVER_START_TIMEOUT_S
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
