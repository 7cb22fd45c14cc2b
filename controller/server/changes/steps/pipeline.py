"""The steps of every deploy: rehearse, migrate, roll out, verify, and return to the previous release if it fails.

The change that runs them holds the app's lock. A step that an earlier attempt has completed is not repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model import progress
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, is_system
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, GET_DEPLOYMENT, LIST_DEPLOYMENTS, WATCH_DEPLOYMENT
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.endpoints.routes import PROBE_APP
from controller.model.errors import ChangeFailed, DeploymentRolledBack
from controller.model.names import is_web
from controller.model.releases import RELEASE_PROCESS, NewRelease, Release, ReleaseRef, initial_counts
from controller.model.routes import AppProbe
from controller.server.changes.engine import locks
from controller.server.changes.engine.records import HAS_EFFECTS_KEY
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps import local_data, operations
from controller.state.deployments import DeploymentStore
from controller.state.rehearsals import code_ids, needs_rehearsal
from discovery.wire.errors import ServiceError, quote_log
from router.tables import SLEEP_STATES

BASE_PROBE_TIMEOUT_S = 5.0
"""An app that takes longer counts as down, so that its fix is not delayed."""
WAKE_TIMEOUT_S = 30.0


class _DeployRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a later attempt needs.

    Attributes:
        was_serving: Whether the base release passed the probe before anything had changed.
        earlier_ids: The deployments from the base release that already existed.
        paused_job_ids: The jobs whose files have been copied to a volume, once that is done.
        failure: Set once the release has failed after the switch, and the return to the base release has begun.
    """

    release_id: str
    base_id: str
    was_serving: bool = False
    is_migrated: bool = False
    earlier_ids: tuple[str, ...] = ()
    paused_job_ids: tuple[str, ...] = ()
    failure: str = ""
    log: tuple[str, ...] = ()
    advice: str = ""


@dataclass
class DeployPipeline:
    """One deploy of `release` in place of `base`. For a rollback, `release` is the one whose copy is deployed."""

    run: ChangeRun
    app: App
    release: Release
    base: Release | None
    _record: _DeployRecord
    on_start: Callable[[], object] = lambda: None
    """Called once the deployment is stored."""

    @classmethod
    async def begin(cls, run: ChangeRun, app_id: str, release_id: str, base_id: str) -> DeployPipeline:
        """Record the start of a deploy. It fails later unless `base_id` is still the current release."""
        deployments = await run.api.send(LIST_DEPLOYMENTS(app_id))
        earlier_ids = tuple(item.id for item in deployments if item.old_release_id == base_id)
        record = _DeployRecord(release_id=release_id, base_id=base_id, earlier_ids=earlier_ids)
        pipeline = await cls._load(run, app_id, record)
        await pipeline._save(was_serving=await pipeline._is_base_serving())
        return pipeline

    @classmethod
    async def resume(cls, run: ChangeRun, app_id: str) -> DeployPipeline | None:
        """Return the deploy of an app that an earlier attempt has begun."""
        stored = run.recall(f"deploy {app_id}")
        return await cls._load(run, app_id, msgspec.json.decode(stored, type=_DeployRecord)) if stored else None

    @classmethod
    async def _load(cls, run: ChangeRun, app_id: str, record: _DeployRecord) -> DeployPipeline:
        app, store = await run.api.send(GET_APP(app_id)), run.api.store
        base = await store.release(app_id, record.base_id) if record.base_id else None
        return cls(run, app, await store.release(app_id, record.release_id), base, record)

    async def _save(self, **changes: object) -> None:
        self._record = replace(self._record, **changes)
        await self.run.remember(f"deploy {self.app.id}", msgspec.json.encode(self._record).decode())

    async def _is_base_serving(self) -> bool:
        if not (self.base and _is_built(self.base)):
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(BASE_PROBE_TIMEOUT_S):
                probe = await self.run.api.send(PROBE_APP(self.app.id))
                return not (probe.problem or probe.stopped_type)
        return False

    async def carry_out(self, *, is_rehearsed: bool = False, must_serve: bool = False) -> None:
        """Run all steps, and print the result. Raises `ChangeFailed`.

        An app that was already failing may keep failing, unless `must_serve` is set, as its fix may take several steps.
        """
        api, app = self.run.api, self.app
        await self.migrate(is_rehearsed=is_rehearsed)
        deployment = await self.roll_out()
        number = (await api.store.release(app.id, deployment.new_release_id)).number
        is_compose_app = COMPOSE_PROJECT_META_KEY in app.meta
        try:
            result = deployment_result(deployment, app.name, number, is_compose_app=is_compose_app)
        except DeploymentRolledBack as error:
            # A command would apply to the previous settings, so only the cause is useful.
            diagnosis = await operations.diagnose(api, app.id, release_id=deployment.new_release_id)
            error.hint = "\n".join(filter(None, [error.hint, await self.migration_notice(), diagnosis.hint]))
            error.detail |= operations.edit_detail(diagnosis)
            raise
        if deployment.processes and (must_serve or self._record.was_serving):
            probe = await self.verify(deployment)
            if probe.problem:
                failure = await operations.not_serving(api, app.name, probe.problem, probe.status)
                failure.hint += f"\nv{number} stays current; to undo it: flynn -a {app.name} release rollback"
                raise failure
            warning = await operations.serving_warning(api, app.id, probe)
        elif deployment.processes and _is_built(self.release) and not is_compose_app:
            try:
                warning = await operations.serving_warning(api, app.id, await api.send(PROBE_APP(app.id)))
            except ServiceError as error:
                warning = f"its URL was not checked: {error.message}"
        else:
            warning = ""
        for line in (f"v{number} is current, but {warning}" if warning else result).splitlines():
            self.run.print(line)

    async def migrate(self, *, is_rehearsed: bool = False) -> None:
        """Rehearse new code, if that is requested or required, and run its release command. Raises `ChangeFailed`."""
        run, release, base = self.run, self.release, self.base
        is_new_code = base is None or (release.number > base.number and bool(code_ids(release) - code_ids(base)))
        if not run.recall(HAS_EFFECTS_KEY) or not run.is_resumed:
            await self._check_local_data(is_new_code=is_new_code)
        if is_new_code and (is_rehearsed or await needs_rehearsal(run.api.store, self.app, release)):
            from controller.server.changes.steps.rehearsal import rehearse  # Most clusters never load it.

            await rehearse(run, self.app, release)
        await run.remember(HAS_EFFECTS_KEY, "yes")
        if is_new_code:
            await operations.run_release_command(run, release)
        if is_new_code and RELEASE_PROCESS in release.processes and not self._record.is_migrated:
            from controller.server.restore_points import record_migration_end  # Many clusters have no release command.

            await record_migration_end(run.api.store, self.app, release.id)
            await self._save(is_migrated=True)

    async def _check_local_data(self, *, is_new_code: bool) -> None:
        """Refuse to replace jobs whose data would be lost, unless the deploy may be needed to repair the app."""
        app, release, base = self.app, self.release, self.base
        if base is None or is_system(app) or app.fork:  # A fork's data is a copy.
            return
        if is_new_code and (paths := await local_data.find_holders(self.run, base, release)):
            message = f"the data in {', '.join(paths)} must move to its volume before new code can migrate it"
            raise ChangeFailed(message, hint="first make this change without new code")
        is_own_choice = release.number > base.number and self._differs_from_base()
        refuses = self._record.was_serving and is_own_choice and COMPOSE_PROJECT_META_KEY not in app.meta
        await local_data.check(self.run, app, base, release, refuses=refuses)

    @property
    def was_serving(self) -> bool:
        """Whether the app passed the probe before this deploy."""
        return self._record.was_serving

    async def roll_out(self) -> Deployment:
        """Replace the jobs, and return the finished deployment. If it has failed, the base release is still current."""
        is_rollback = self.base is not None and self.release.number < self.base.number
        counts = {} if is_rollback else initial_counts(self.release, self.base)
        new = NewDeployment(release_id=self.release.id, base_id=self._record.base_id, processes=counts)
        await self._wake_base()
        if self.base and not is_rollback and not self._record.paused_job_ids:
            if holders := await local_data.find_holders(self.run, self.base, self.release):
                await local_data.move(self.run, self.app, self.base, self.release, holders)
                await self._save(paused_job_ids=tuple({job.spec.id for job in holders.values()}))
        try:
            deployment = await self._deploy_once(new, self.on_start)
        except ServiceError as error:
            if not error.retry:  # Otherwise the next attempt continues with the copy.
                await local_data.resume(self.run, self._record.paused_job_ids)
            raise
        end_pause = local_data.kill if deployment.status == "complete" else local_data.resume
        await end_pause(self.run, self._record.paused_job_ids)
        return deployment

    async def _wake_base(self) -> None:
        """Start a sleeping app, because the health check of a new job compares it with the running ones."""
        api, app = self.run.api, self.app

        async def is_up() -> bool:
            return any(job.state == "up" and is_web(job.type) for job in await api.send(LIST_JOBS(app.id)))

        if self._record.was_serving and await SLEEP_STATES.get(api.store.raw, app.id):
            self.run.print(f"Waking {app.name}")
            await api.store.wake(app.id)
            await api.wait_until(app.id, is_up, WAKE_TIMEOUT_S)

    async def _deploy_once(self, new: NewDeployment, on_start: Callable[[], object] = lambda: None) -> Deployment:
        """The endpoint chooses the ID. Under the lock, a new deployment from the same base must be this change's."""
        run, app_id = self.run, self.app.id

        def print_event(event: DeploymentEvent) -> None:
            for line in progress.deployment_lines(event):
                run.print(line, timestamp=event.timestamp)

        candidates = await run.api.send(LIST_DEPLOYMENTS(app_id)) if run.is_resumed else []
        for deployment in reversed(candidates):
            is_new = deployment.id not in self._record.earlier_ids and not deployment.restart
            if is_new and deployment.old_release_id == new.base_id:
                break
        else:
            await locks.wait_for_deployment(run, app_id)  # Renaming another app restarts those that link to it.
            deployment = await run.api.send(CREATE_DEPLOYMENT(app_id, body=new))
        on_start()
        await run.api.follow(WATCH_DEPLOYMENT(deployment.id), print_event)
        return await run.api.send(GET_DEPLOYMENT(deployment.id))

    async def verify(self, deployment: Deployment) -> AppProbe:
        """Probe the app after a complete deployment. The result has a problem only if no return could help.

        Raises:
            DeploymentRolledBack: The release fails where the base release passed, and that one is current again.
            ChangeFailed: The return has failed too.
        """
        run, app = self.run, self.app
        if not self._record.failure:
            probe = await operations.probe_app(run, app.name)
            has_moved_data = bool(self._record.paused_job_ids)  # The base release would start without it.
            if has_moved_data or not (probe.problem and self._record.was_serving and self._differs_from_base()):
                return probe
            diagnosis = await operations.diagnose(run.api, app.id, status=probe.status)
            await self._save(failure=probe.problem, log=diagnosis.lines, advice=diagnosis.hint)
        raise await self._return_to_base(deployment)

    def _differs_from_base(self) -> bool:
        """A redeploy only picks up resources and shared variables, which a return would get too."""
        new, old = self.release, self.base
        return bool(old and (new.artifact_ids, new.env, new.processes) != (old.artifact_ids, old.env, old.processes))

    async def _return_to_base(self, deployment: Deployment) -> ChangeFailed:
        """Deploy the base release again, and return the error to report."""
        assert self.base is not None
        run, app, base, record = self.run, self.app, self.base, self._record
        failure = ChangeFailed(record.failure + quote_log(record.log), reason=record.failure, log=record.log)
        failed = await run.api.store.release(app.id, deployment.new_release_id)
        run.print(f"-----> v{failed.number} fails where v{base.number} passed. Returning to v{base.number}...")
        current = (await run.api.store.formation(app.id, failed.id)).processes
        counts = {  # Scaling takes no lock, and may have been an emergency stop.
            type: count if current.get(type, 0) == deployment.processes.get(type, 0) else current.get(type, 0)
            for type, count in deployment.old_processes.items()
        }
        new = NewDeployment(release_id=base.id, base_id=failed.id, processes=counts, restores_settings=True)
        prefix, notes = f"v{failed.number} is not serving: ", [await self.migration_notice()]
        try:
            return_error = (await self._deploy_once(new)).failure_reason
        except ServiceError as error:
            if error.retry:
                raise
            return_error = error.reason
        if return_error:
            state = f"it stays current, because the return to v{base.number} failed: {return_error}"
            return ChangeFailed.wrapping(failure, prefix, hint="\n".join(filter(None, [state, *notes, record.advice])))
        probe = await operations.probe_app(run, app.name)
        await DeploymentStore(run.api.store).reject(deployment, failure)
        state = f"the code and settings of v{base.number} are current again"
        state += f", but now fail too: {probe.problem}" if probe.problem else ", and serve"
        hint = "\n".join(filter(None, [state, *notes, record.advice]))
        return DeploymentRolledBack.wrapping(failure, prefix, hint=hint)

    async def migration_notice(self) -> str:
        """Say what has happened to the data of a release that has not stayed current, if its migration has run."""
        app, release = self.app, self.release
        if not (self.base and self.base.artifact_ids and operations.has_run_release_command(self.run, release)):
            return ""
        notice = f"The release command of v{release.number} has run, and its changes to the data were not undone."
        point = await tables.RESTORE_POINTS.get(self.run.api.store.raw, f"{app.id}/{release.id}")
        if point and all(database.position for database in point.databases):
            notice += f"\nTo undo them, and lose all later writes: flynn -a {app.name} release rollback --with-data"
        return notice


def _is_built(release: Release) -> bool:
    """Return whether a release came from a build or a pull, whose deploy has shown that it can be probed."""
    return "git" in release.meta


async def deploy_release(run: ChangeRun, app_id: str, current: Release, new: NewRelease) -> None:
    """Create a release and deploy it in place of `current`. One without code only becomes the current release."""
    release = await operations.create_release(run.api, app_id, current.id, new, run.change.summary)
    announce = partial(run.print, f"Created release v{release.number}")  # The dashboard then shows its progress.
    if release.artifact_ids:
        pipeline = await DeployPipeline.begin(run, app_id, release.id, current.id)
        pipeline.on_start = announce
        await pipeline.carry_out()
    else:
        reference = ReleaseRef(release_id=release.id, base_id=current.id)
        await run.api.send(SET_CURRENT_RELEASE(app_id, body=reference, query=operations.WITHOUT_SECRETS))
        announce()


def deployment_result(deployment: Deployment, app_name: str, number: int, *, is_compose_app: bool = False) -> str:
    """Describe the finished deployment of the release with this number. Raises `DeploymentRolledBack`."""
    if deployment.status != "complete":
        has_old_jobs = any(deployment.old_processes.values())
        state = "the previous release and its settings remain active" if has_old_jobs else "the app is not running"
        raise DeploymentRolledBack.wrapping(
            deployment.failure(),
            f"deploying v{number} failed: ",
            hint=f"{state}; see `flynn -a {app_name} log -n 50`",
        )
    if not deployment.processes:
        return f"v{number} is current, but no processes are running"
    # A compose project counts as deployed only at its end, once the services have started and answered.
    verb = "Rolled out" if is_compose_app else "Deployed"
    return f"{verb} v{number} in {max(0, deployment.finished_at - deployment.created_at):.1f} s"
