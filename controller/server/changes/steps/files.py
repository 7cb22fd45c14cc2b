"""The steps that protect the files which an app's jobs have written outside their volumes."""

from __future__ import annotations

from dataclasses import dataclass, field

from controller.model.apps import is_system
from controller.model.changes import UndoResult
from controller.model.endpoints.apps import GET_APP
from controller.model.errors import ChangeFailed
from controller.model.releases import Release
from controller.server import job_files
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.steps import local_data
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, SettingSteps


@dataclass(frozen=True)
class CheckFiles(DeployStep):
    """Refuse to replace jobs whose data would be lost, unless the deploy may be needed to repair the app."""

    plan: DeployPlan
    app: AppDeploy

    def describe(self) -> str:
        return ""

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        assert app.base is not None
        if is_system(app.app) or app.app.fork:  # A fork's data is a copy.
            return
        if run.has_passed_checks:
            return
        if app.moves_files:
            await self._check_move(run, app.base)
        may_be_repair = app.is_rollback or app.is_restart or app.progress.was_failing
        is_only_release = len(self.plan.apps) == 1 and app.code is None and app.settings == SettingSteps()
        await local_data.check(
            run, app.app, app.base, app.release, refuses=not may_be_repair, is_only_release=is_only_release
        )

    async def _check_move(self, run: ChangeRun, base: Release) -> None:
        """Raise `ServiceError` if the newly kept paths are code, or if their data would not reach the volume."""
        app = self.app
        kept_paths = {path for paths in local_data.newly_kept_paths(base, app.release).values() for path in paths}
        for path in kept_paths:
            job_files.check_keepable(path)
        holders = await local_data.find_holders(run, base, app.release)
        if holders and app.has_new_code:
            message = f"the data in {', '.join(holders)} must move to its volume before new code can migrate it"
            raise ChangeFailed(message, hint="first make this change without new code")
        stopped_types = {type for stage in self.plan.stages if stage.app is app for type in stage.stopped_types}
        if paths := [path for path, holder in holders.items() if holder.process_type in stopped_types]:
            message = f"the data in {', '.join(paths)} must move to its volume before its job stops"
            raise ChangeFailed(message, hint="first make this change without the count 0")
        await local_data.check_retained(run, app.app, kept_paths - holders.keys())


@dataclass
class MoveFiles(DeployStep):
    """Copy newly kept paths from the running jobs to their volume.

    The jobs stay paused until the rollout has replaced them, so that they acknowledge no write that the copy lacks.
    """

    app: AppDeploy
    _holders: dict[str, local_data.FileHolder] | None = field(default=None, init=False)

    def describe(self) -> str:
        return f"copy the kept files of {self.app.app.name} to their volume"

    async def _find_holders(self, run: ChangeRun) -> dict[str, local_data.FileHolder]:
        """Return the job that has each path. The undo and the copy must agree on them, so they are found only once."""
        assert self.app.base is not None
        if self._holders is None:
            self._holders = await local_data.find_holders(run, self.app.base, self.app.release)
        return self._holders

    async def undo(self, run: ChangeRun) -> Undo | None:
        # If release 1.1.0 has made the copy, it has stored no undo, and only the IDs of the jobs are known.
        paths_by_job: dict[str, list[str]] = {job_id: [] for job_id in self.app.progress.paused_job_ids}
        if not paths_by_job:
            for path, holder in (await self._find_holders(run)).items():
                if not holder.has_ended:
                    paths_by_job.setdefault(holder.job_id, []).append(path)
        return EndPause(app_id=self.app.app.id, base_id=self.app.progress.base_id, paths_by_job=paths_by_job)

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        assert app.base is not None
        if app.progress.paused_job_ids:  # An earlier attempt has completed the copy.
            return
        if holders := await self._find_holders(run):
            await app.note_effects(run)
            await local_data.move(run, app.app, app.base, app.release, holders)
            await app.save(run, paused_job_ids=tuple(sorted({holder.job_id for holder in holders.values()})))


class EndPause(Undo, frozen=True, kw_only=True):
    """Let the paused jobs continue if their release is still current. Otherwise the volume has their data."""

    base_id: str
    paths_by_job: dict[str, list[str]]

    async def run(self, run: ChangeRun) -> UndoResult | None:
        app = await run.api.send(GET_APP(self.app_id))
        if app.release_id != self.base_id:
            await local_data.kill(run, self.paths_by_job)
            return None
        await local_data.resume(run, self.paths_by_job)
        # Some rollouts stop the old job before they start the new one, for example that of a singleton. If the new
        # job then fails, the base release gets a fresh job, which lacks the files.
        notes = []
        remedies = []
        for job_id, paths in self.paths_by_job.items():
            job = run.api.forks.hosts.job(job_id)
            if paths and (job is None or job.status != "running"):
                notes.append(f"{app.name} now runs WITHOUT {', '.join(paths)}, because the job {job_id} has ended.")
                remedies.append(local_data.keep_retained_remedy(app, job_id, paths))
        return UndoResult(notes=tuple(notes), remedies=tuple(remedies), has_failed=True) if notes else None
