"""The step that replaces an app's jobs with those of its new release, and the return to the previous release.

The jobs are replaced by a *deployment*, which `controller.loops.rollouts` carries out. A deployment that fails restores
the old jobs by itself. A return is needed only if it has completed, and a later step fails.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from controller.model import progress
from controller.model.apps import COMPOSE_PROJECT_META_KEY
from controller.model.changes import UndoResult
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, GET_DEPLOYMENT, LIST_DEPLOYMENTS, WATCH_DEPLOYMENT
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.errors import ChangeFailed, DeploymentRolledBack
from controller.model.names import is_web
from controller.model.releases import DETECTED_PORT_META_KEY, NewRelease, Release, ReleaseRef, initial_counts
from controller.model.remedies import rollback_remedy
from controller.server.changes.engine import locks
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.steps import local_data, operations, volumes
from controller.server.changes.steps.plan import AppDeploy, Stage
from controller.server.changes.steps.release import store_target
from controller.server.changes.steps.scaling import stop_types
from controller.state.deployments import DeploymentStore
from controller.state.fleet import translate
from controller.state.fleet.diff import JobGroup
from controller.state.fleet.hosts import group_of
from discovery.wire.errors import Remedy, ServiceError
from hostd.types.jobs import Job
from router.tables import SLEEP_STATES

WAKE_TIMEOUT_S = 30.0
_JOB_END_TIMEOUT_S = 10.0


@dataclass
class RollOut(DeployStep):
    """Make an app's target current, and replace its jobs."""

    stage: Stage
    _failed: Deployment | None = field(default=None, init=False)

    @property
    def app_name(self) -> str:
        return self.stage.app.app.name

    def describe(self) -> str:
        return "roll out the new release"

    async def undo(self, run: ChangeRun) -> Undo:
        return ReturnToBase(app_id=self.stage.app.app.id)

    async def run(self, run: ChangeRun) -> None:
        app = self.stage.app
        await app.note_effects(run)
        if self.stage.heading:
            run.print("")
            run.print(self.stage.heading)
        if not app.release.artifact_ids:
            await _make_current(run, app)
            return
        if self._failed:  # This is a retry, so it needs a deployment of its own.
            await app.save(run, earlier_ids=(*app.progress.earlier_ids, self._failed.id))
        if app.code:
            run.print("-----> Rolling out...")  # git-receive names the last heading while the output is silent.
        await _wake_base(run, app)
        deployment = await self._deploy_target(run)
        if deployment.status != "complete" and await _adopt_detected_port(run, app, deployment):
            deployment = await self._deploy_target(run)
        if deployment.status != "complete":
            self._failed = deployment
            raise await _start_failure(run, app, deployment)
        app.deployment = deployment
        await local_data.kill(run, app.progress.paused_job_ids)

    async def _deploy_target(self, run: ChangeRun) -> Deployment:
        app = self.stage.app
        wanted = {} if app.is_rollback else initial_counts(app.release, app.base) | dict(self.stage.counts)
        counts = {
            type: count
            for type, count in wanted.items()
            if count and type in app.release.processes and type not in self.stage.held_types
        }
        new = NewDeployment(release_id=app.release.id, base_id=app.progress.base_id, processes=counts)
        earlier_ids = app.progress.earlier_ids
        return await _deploy_once(run, app.app.id, new, earlier_ids, on_start=lambda: _announce_settings(run, app))


def _announce_settings(run: ChangeRun, app: AppDeploy) -> None:
    """Name a release that nothing has announced. The dashboard waits for this line, and then shows the deployment."""
    if app.announce is None and not app.is_rollback and not app.is_rehearsal:
        run.print(f"Created release v{app.release.number}")


async def _make_current(run: ChangeRun, app: AppDeploy) -> None:
    """Set a release without code, which holds an app's settings until its first deploy."""
    if app.app.release_id != app.release.id:
        reference = ReleaseRef(release_id=app.release.id, base_id=app.progress.base_id)
        await run.api.send(SET_CURRENT_RELEASE(app.app.id, body=reference, query=operations.WITHOUT_SECRETS))
    _announce_settings(run, app)


async def _wake_base(run: ChangeRun, app: AppDeploy) -> None:
    """Start a sleeping app, because the health check of a new job compares it with the running ones."""
    api = run.api
    app_id = app.app.id

    async def is_up() -> bool:
        return any(job.state == "up" and is_web(job.type) for job in await api.send(LIST_JOBS(app_id)))

    if app.progress.was_serving and await SLEEP_STATES.get(api.store.raw, app_id):
        run.print(f"Waking {app.app.name}")
        await api.store.wake(app_id)
        await api.wait_until(app_id, is_up, WAKE_TIMEOUT_S)


async def _find_deployment(
    run: ChangeRun, app_id: str, base_id: str, earlier_ids: Collection[str]
) -> Deployment | None:
    """Return the deployment from `base_id` that this change has created, if there is one.

    We cannot look it up by ID, because the API assigns that. But this change holds the app's lock, so any deployment
    from that release which is not among the earlier ones must be ours.
    """
    for deployment in reversed(await run.api.send(LIST_DEPLOYMENTS(app_id))):
        if deployment.old_release_id == base_id and deployment.id not in earlier_ids and not deployment.restart:
            return deployment
    return None


async def _deploy_once(
    run: ChangeRun,
    app_id: str,
    new: NewDeployment,
    earlier_ids: Collection[str] = (),
    *,
    on_start: Callable[[], object] = lambda: None,
) -> Deployment:
    """Create a deployment, or find the one that an interrupted attempt has created. Return it once it has ended."""

    def print_event(event: DeploymentEvent) -> None:
        for line in progress.deployment_lines(event):
            run.print(line, timestamp=event.timestamp)

    deployment = await _find_deployment(run, app_id, new.base_id or "", earlier_ids) if run.is_resumed else None
    if deployment is None:
        await locks.wait_until_idle(run, app_id)  # Renaming another app restarts those that link to it.
        deployment = await run.api.send(CREATE_DEPLOYMENT(app_id, body=new))
    on_start()
    await run.api.follow(WATCH_DEPLOYMENT(deployment.id), print_event)
    return await run.api.send(GET_DEPLOYMENT(deployment.id))


async def _adopt_detected_port(run: ChangeRun, app: AppDeploy, failed: Deployment) -> bool:
    """If the `web` job of new code has ignored `PORT`, store a target with its port. Return whether it has.

    The port is part of that release, so it holds for restarts and further jobs, and a rollback restores the old one.
    """
    release = app.release
    if app.code is None and not app.has_new_code:
        return False
    port = await _detected_port(run, release, is_first_web="web" in initial_counts(release, app.base))
    if not port:
        return False
    run.print(f"-----> The app ignores $PORT and listens on port {port}. Starting it again with that port...")
    run.print("       Later deploys keep it. To choose another one: flynn env set PORT=NUMBER")
    meta = release.meta | {DETECTED_PORT_META_KEY: str(port)}
    new = NewRelease(
        artifact_ids=release.artifact_ids,
        env=release.env,
        processes=release.processes,
        meta=meta,
        schedules=release.schedules,
    )
    await store_target(run, app, new, variant=f"with port {port}", earlier_ids=(*app.progress.earlier_ids, failed.id))
    return True


async def _detected_port(run: ChangeRun, release: Release, *, is_first_web: bool) -> int:
    """Return the fixed port of a failed release's `web` job, or 0. It is final once the job is stopped."""
    hosts = run.api.forks.hosts
    await hosts.wait_reported()  # A new leader may not have seen the job yet.

    def web_jobs() -> list[Job]:
        group = JobGroup(release.app_id, release.id, "web")
        return [job for job in hosts.jobs_of(release.app_id) if group_of(job) == group]

    def have_stopped() -> bool:
        return all(translate.state_of(job) != "starting" for job in web_jobs())

    if not await hosts.notifier.wait_until(have_stopped, _JOB_END_TIMEOUT_S):
        return 0
    ports = (
        translate.port_to_adopt(job, hosts.jobs_of(release.app_id), is_first_web=is_first_web) for job in web_jobs()
    )
    return next(filter(None, ports), 0)


async def _start_failure(run: ChangeRun, app: AppDeploy, deployment: Deployment) -> ChangeFailed:
    """Return the error for a deployment that has failed, and that has restored the old jobs."""
    if app.code or app.is_rehearsal:  # The kind of change adds the advice, because it knows how to deploy again.
        state = "the old release keeps serving" if app.is_deployed else ""
        return ChangeFailed.wrapping(deployment.failure(), "the new release failed to start: ", hint=state)
    number = (await run.api.store.release(app.app.id, deployment.new_release_id)).number
    error = rolled_back(deployment, app.app.name, number)
    # The command of the diagnosis would apply to the previous settings, so only its cause is useful.
    diagnosis = await operations.diagnose(run.api, app.app.id, release_id=deployment.new_release_id)
    error.hint = "\n".join(filter(None, [error.hint, diagnosis.hint]))
    error.detail |= operations.edit_detail(diagnosis)
    return error


def rolled_back(deployment: Deployment, app_name: str, number: int) -> DeploymentRolledBack:
    """Return the error for the failed deployment of the release with this number."""
    has_old_jobs = any(deployment.old_processes.values())
    state = "the previous release and its settings remain active" if has_old_jobs else "the app is not running"
    hint = f"{state}; see `flynn -a {app_name} log -n 50`"
    return DeploymentRolledBack.wrapping(deployment.failure(), f"deploying v{number} failed: ", hint=hint)


class ReturnToBase(Undo, frozen=True, kw_only=True):
    """Deploy the code and the settings of the base release again, if the rollout has replaced it."""

    async def run(self, run: ChangeRun) -> UndoResult | None:
        app = await AppDeploy.load(run, self.app_id)
        deployment = await _find_deployment(run, self.app_id, app.progress.base_id, app.progress.earlier_ids)
        if deployment is None:
            return None
        if not deployment.finished_at:
            run.print(f"Stopping the rollout of {app.app.name}", is_notice=True)
            await DeploymentStore(run.api.store).cancel(deployment.id)
            await run.api.follow(WATCH_DEPLOYMENT(deployment.id), lambda _: None)
        app = await AppDeploy.load(run, self.app_id)  # The deployment may have ended since the app was read.
        new = await run.api.store.release(self.app_id, deployment.new_release_id)
        if app.app.release_id == app.progress.base_id:  # The deployment has failed, and has restored the old jobs.
            if app.base:
                await volumes.remove_unused_volumes(run, new, app.base)
            return None
        if app.base is None or not app.is_deployed:
            await stop_types(run, self.app_id)
            return UndoResult(notes=(f"{app.app.name} is new, so it was only stopped",), has_effects=True)
        if app.progress.paused_job_ids:  # The base release would start without the files.
            return _result(app, f"v{new.number} stays current, because the files have moved", has_effects=True)
        if app.is_restart:
            return UndoResult(has_effects=True)
        return await _return_to_base(run, app, app.base, new, deployment)


async def _return_to_base(
    run: ChangeRun, app: AppDeploy, base: Release, new: Release, deployment: Deployment
) -> UndoResult:
    app_id = app.app.id
    if app.progress.failure:
        run.print(f"-----> v{new.number} fails where v{base.number} passed. Returning to v{base.number}...")
    else:
        run.print(f"-----> Returning {app.app.name} to v{base.number}...")
    if app.app.release_id == new.id:  # A return would carry over the jobs of the types that the deployment started.
        await stop_types(run, app_id, deployment.processes.keys() - _scaled_types(deployment))
    # An operator may have scaled the app during the deploy, for example to zero to stop damage. Keep such counts
    # instead of restoring the old ones.
    current = (await run.api.store.formation(app_id, new.id)).processes
    counts = {
        type: count if current.get(type, 0) == deployment.processes.get(type, 0) else current.get(type, 0)
        for type, count in deployment.old_processes.items()
    }
    request = NewDeployment(release_id=base.id, base_id=new.id, processes=counts, restores_settings=True)
    # The engine tries a failed undo once more, and that try needs a deployment of its own.
    failed_ids = [item.id for item in await run.api.send(LIST_DEPLOYMENTS(app_id)) if item.status == "failed"]
    try:
        reason = (await _deploy_once(run, app_id, request, failed_ids)).failure_reason
    except ServiceError as error:
        if error.retry:
            raise
        reason = error.reason
    if reason:
        state = f"v{new.number} stays current, because the return to v{base.number} failed: {reason}"
        return _result(app, state, rollback_remedy(app.app, base, new.id), has_failed=True)
    # Mark the release as failed, so that no later rollback returns to it.
    failure = ChangeFailed(app.progress.failure or "its deploy was undone")
    await DeploymentStore(run.api.store).reject(deployment, failure)
    probe = await operations.probe_app(run, app_id)
    state = f"the code and settings of v{base.number} are current again"
    if probe.problem:
        state += f", but now fail too: {probe.problem}"
    elif not probe.stopped_type:
        state += ", and serve"
    return _result(app, state)


def _scaled_types(deployment: Deployment) -> set[str]:
    """Return the process types that had jobs before a deployment."""
    return {type for type, count in deployment.old_processes.items() if count}


def _result(
    app: AppDeploy, state: str, *remedies: Remedy, has_effects: bool = False, has_failed: bool = False
) -> UndoResult:
    """Report the state of an app. In a project, the note has to say which app it is about."""
    note = f"{app.app.name}: {state}" if COMPOSE_PROJECT_META_KEY in app.app.meta else state
    return UndoResult(notes=(note,), remedies=remedies, has_effects=has_effects, has_failed=has_failed)
