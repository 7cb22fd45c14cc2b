"""The steps that run a release's own commands, which may change the data, and the restore point before them.

No undo rewinds data, because that would lose the writes that the app has acknowledged since. The undo of a migration
only reports that the previous code now runs on changed data, and offers the rollback that the user can choose.

Each command is a detached job, so it outlives the leader and a cancellation. A later attempt follows that job instead
of starting a second one beside it.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass

from msgspec.structs import replace

from controller.model.apps import COMPOSE_TASK_META_PREFIX, App, AppChange, AppSetup
from controller.model.changes import UndoResult
from controller.model.endpoints.apps import GET_APP, SET_UP_APP, UPDATE_APP
from controller.model.endpoints.jobs import LIST_JOBS, RUN_JOB
from controller.model.errors import ChangeFailed
from controller.model.jobs import POSTDEPLOY_PURPOSE, NewJob, release_command_job
from controller.server import restore_points
from controller.server.changes.engine import locks
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.steps import operations, verification
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, ServiceTask
from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES

_STARTED = "started"
_ENDED = "ended"
_TASK_VARIABLE = "FLYNN_COMPOSE_TASK"
"""Marks the job of a task with its process type and its change."""


@dataclass(frozen=True)
class RecordRestorePoint(DeployStep):
    """Record the position of every PostgreSQL database of the set, so that `rollback --with-data` can return to it."""

    plan: DeployPlan

    def describe(self) -> str:
        return "record a restore point of the databases"

    async def run(self, run: ChangeRun) -> None:
        key = f"restore point {self.plan.id}"
        if run.recall(key):  # The data may have been migrated since an earlier attempt recorded the point.
            return
        if self._is_too_late(run):
            return
        releases = [app.release for app in self.plan.apps if app.target or app.base]
        for line in await restore_points.record_restore_point(run.api.store, releases):
            run.print(line)
            run.report = replace(run.report, has_restore_point=True)
        await run.remember(key, "yes")

    def _is_too_late(self, run: ChangeRun) -> bool:
        """Return whether release 1.1.0 has begun this change, and has already started a task or a rollout.

        A rollback would choose a point from now, and would then keep the migration that it claims to undo.
        """
        task_keys = [_task_key(stage.task, stage.app) for stage in self.plan.stages if stage.task]
        has_started_task = any(run.recall(key) is not None for key in task_keys)
        return has_started_task or any(app.was_rolled_out for app in self.plan.apps)


@dataclass(frozen=True)
class MigrationStep(DeployStep):
    """Run a job of an app's target release before that release is rolled out."""

    plan: DeployPlan
    app: AppDeploy

    @property
    def app_name(self) -> str:
        return self.app.app.name

    @property
    @abstractmethod
    def subject(self) -> str:
        """The name of the job at the start of a sentence."""

    @abstractmethod
    async def run_job(self, run: ChangeRun) -> None:
        """Start or find the job, and wait for its end. Raises `ChangeFailed` unless it succeeds."""

    @property
    def _key(self) -> str:
        return f"migration {self.app.app.id} {self.describe()}"

    async def undo(self, run: ChangeRun) -> Undo:
        release_ids = {app.app.id: app.release.id for app in self.plan.apps if app.target or app.base}
        return ReportMigration(app_id=self.app.app.id, subject=self.subject, key=self._key, release_ids=release_ids)

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        if run.recall(self._key) == _ENDED:
            return
        if run.recall(self._key) is None:
            await locks.wait_until_idle(run, app.app.id)
            await app.note_effects(run)
            await restore_points.record_migration_start(run.api.store, app.app, app.release.id)
            await run.remember(self._key, _STARTED)
        await self.run_job(run)
        await restore_points.record_migration_end(run.api.store, app.app, app.release.id)
        await run.remember(self._key, _ENDED)


class ReportMigration(Undo, frozen=True, kw_only=True):
    """Raise a problem if a migration has started. One that has failed may have changed the data too.

    `key` is the journal's entry for its progress. `release_ids` has the target of each app in the set.
    """

    subject: str
    key: str
    release_ids: dict[str, str]

    async def run(self, run: ChangeRun) -> UndoResult | None:
        state = run.recall(self.key)
        if state is None:
            return None
        releases = [await run.api.store.release(app_id, id) for app_id, id in self.release_ids.items()]
        remedy = await restore_points.report_kept_migration(run.api.store, releases)
        if state == _ENDED:
            note = f"{self.subject} has run, and its changes to the data were not undone."
        else:
            note = f"{self.subject} has started, and any changes that it made to the data were not undone."
        return UndoResult(notes=(note,), remedies=(remedy,) if remedy else (), has_effects=True)


@dataclass(frozen=True)
class EndMigrationProblem(DeployStep):
    """End the problem that the undo of an earlier migration has raised, because new code now serves on that data."""

    plan: DeployPlan

    def describe(self) -> str:
        return ""

    async def run(self, run: ChangeRun) -> None:
        if not any(app.probe and app.probe.problem for app in self.plan.apps):
            await restore_points.end_kept_migration(run.api.store, [app.app.id for app in self.plan.apps])


class RunReleaseCommand(MigrationStep):
    """Run the `release` process of new code."""

    @property
    def subject(self) -> str:
        return f"The release command of v{self.app.release.number}"

    def describe(self) -> str:
        return "run the release command"

    async def run_job(self, run: ChangeRun) -> None:
        release = self.app.release
        key = f"release command {release.app_id} {release.artifact_ids[-1]}"
        await operations.run_script(run, release.app_id, release_command_job(release), "release command", key=key)


@dataclass(frozen=True)
class RunTask(MigrationStep):
    """Run a compose service that runs once, and record its success with the app."""

    task: ServiceTask

    @property
    def subject(self) -> str:
        return f"The service {self.task.service}"

    def describe(self) -> str:
        return f"run {self.task.service} once"

    async def run_job(self, run: ChangeRun) -> None:
        app_id = self.app.app.id
        run.print("")
        run.print(f"Running {self.task.service}")
        key = _task_key(self.task, self.app)
        # The journal has the ID of the task's job. It has an empty string if that job has failed, and this is a retry.
        # If the node of a remembered job is down, the change fails. The job may have run, or may still be running.
        job_id = run.recall(key) or await self._find_or_start(run, is_retry=run.recall(key) is not None)
        await run.remember(key, job_id)
        lines = operations.LastLines()
        job = await operations.follow_job(run, app_id, job_id, lines.add)
        if job.exit_status != 0:
            await run.remember(key, "")
            message = f"{self.task.service} {operations.job_failure(job)}"
            raise ChangeFailed(message, hint="see its output above", log=lines.excerpt())
        meta_key = COMPOSE_TASK_META_PREFIX + self.task.process_type
        meta = (await run.api.send(GET_APP(app_id))).meta | {meta_key: job.release_id}
        await run.api.send(UPDATE_APP(app_id, body=AppChange(meta=meta)))

    async def _find_or_start(self, run: ChangeRun, *, is_retry: bool) -> str:
        """Return the job that runs or has run this task for the target release. Start one if there is none."""
        release = self.app.release
        await run.api.send(LIST_JOBS(release.app_id))  # This waits until the hosts have reported.
        for job in run.api.forks.hosts.jobs_of(release.app_id):
            process_type, _, change_id = job.spec.env.get(_TASK_VARIABLE, "").partition(" ")
            is_task = process_type == self.task.process_type and not job.spec.labels.get("type")
            if not is_task or job.spec.labels.get("release") != release.id:
                continue
            is_running = job.status not in TERMINAL_JOB_STATUSES
            if is_running or job.exit_status == 0 or (change_id == run.change.id and not is_retry):
                return job.spec.id
        env = {_TASK_VARIABLE: f"{self.task.process_type} {run.change.id}"}
        new = NewJob(args=(), process_type=self.task.process_type, release_id=release.id, env=env, is_detached=True)
        return (await run.api.send(RUN_JOB(release.app_id, body=new))).id


def _task_key(task: ServiceTask, app: AppDeploy) -> str:
    """Return the journal's entry for the ID of a task's job."""
    return f"job {task.service} {app.release.id}"


def has_task_run(app: App, process_type: str, release_id: str) -> bool:
    """Return whether the last success of a task was with this release."""
    return app.meta.get(COMPOSE_TASK_META_PREFIX + process_type) == release_id


@dataclass(frozen=True)
class RunSetupScript(DeployStep):
    """Run app.json's `postdeploy` script. It precedes the first rollout, as it typically creates the app's tables."""

    app: AppDeploy

    def describe(self) -> str:
        return "run the postdeploy script"

    async def run(self, run: ChangeRun) -> None:
        app_id = self.app.app.id
        assert self.app.code is not None
        if self.app.was_rolled_out:
            return
        await self.app.note_effects(run)
        job = _script_job(self.app, self.app.code.postdeploy)
        await operations.run_script(run, app_id, job, "postdeploy script", key=f"postdeploy {app_id}")
        await run.api.for_code(app_id).send(SET_UP_APP(app_id, body=AppSetup(is_postdeploy_done=True)))


@dataclass(frozen=True)
class RunPostdeployScript(DeployStep):
    """Run app.json's `dokku.postdeploy` script, and probe the app again, because some apps migrate in that script.

    As in Dokku, a failure does not affect the release, which already has the traffic. It does fail a rehearsal.
    """

    plan: DeployPlan
    app: AppDeploy

    def describe(self) -> str:
        return "run the dokku.postdeploy script"

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        assert app.code is not None
        job = _script_job(app, app.code.dokku_postdeploy)
        key = f"dokku postdeploy {app.release.id}"
        try:
            await operations.run_script(run, app.app.id, job, "dokku.postdeploy script", key=key)
        except ServiceError as error:
            if error.retry or app.is_rehearsal:
                raise
            run.print(f" !     v{app.release.number} stays current, but {error.reason}. To repeat it, use `flynn run`.")
        if app.is_rehearsal:
            await verification.Verify(self.plan).run(run)
        else:
            await verification.examine(run, self.plan)


def _script_job(app: AppDeploy, command: str) -> NewJob:
    shell = "/bin/sh" if app.code and app.code.is_image else "/bin/bash"
    labels = {"purpose": POSTDEPLOY_PURPOSE}
    return NewJob(args=(shell, "-c", command), release_id=app.release.id, is_detached=True, labels=labels)
