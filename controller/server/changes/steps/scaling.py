"""The steps that change how many jobs an app runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import GET_RELEASE
from controller.server.changes.engine import locks
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.steps import operations
from controller.server.changes.steps.plan import AppDeploy

_STOP_TIMEOUT_S = 120.0


@dataclass(frozen=True)
class StopProcesses(DeployStep):
    """Stop process types of the base release before the migration and the rollout."""

    app: AppDeploy
    types: Sequence[str]

    @property
    def app_name(self) -> str:
        return self.app.app.name

    def describe(self) -> str:
        return f"stop {', '.join(self.types)}"

    async def undo(self, run: ChangeRun) -> Undo | None:
        return await _restoring_counts(run, self.app.app.id, dict.fromkeys(self.types, 0))

    async def run(self, run: ChangeRun) -> None:
        await stop_types(run, self.app.app.id, self.types)


@dataclass(frozen=True)
class ScaleProcesses(DeployStep):
    """Give process types of the current release their counts, and wait until the jobs are up."""

    app: AppDeploy
    counts: Mapping[str, int]

    @property
    def app_name(self) -> str:
        return self.app.app.name

    def describe(self) -> str:
        return "scale to " + " ".join(f"{type}={count}" for type, count in self.counts.items())

    async def undo(self, run: ChangeRun) -> Undo | None:
        return await _restoring_counts(run, self.app.app.id, self.counts)

    async def run(self, run: ChangeRun) -> None:
        app = await run.api.send(GET_APP(self.app.app.id))
        release = await run.api.store.release(app.id, app.release_id)
        current = (await run.api.store.formation(app.id, release.id)).processes
        jobs = await run.api.send(LIST_JOBS(app.id))
        up_types = {job.type for job in jobs if job.state == "up"}

        def is_reached(type: str, count: int) -> bool:
            # The rollout may have started the type. But an earlier try may also have set the count without success.
            return current.get(type, 0) == count and (type in up_types or not count)

        counts = {
            type: count
            for type, count in self.counts.items()
            if type in release.processes and not is_reached(type, count)
        }
        if counts:
            await operations.scale_and_wait(run, release, counts, app.deploy_timeout_s)


async def _current_counts(run: ChangeRun, app_id: str) -> Mapping[str, int]:
    app = await run.api.send(GET_APP(app_id))
    return (await run.api.store.formation(app.id, app.release_id)).processes if app.release_id else {}


async def _restoring_counts(run: ChangeRun, app_id: str, counts: Mapping[str, int]) -> RestoreCounts | None:
    current = await _current_counts(run, app_id)
    after = {type: count for type, count in counts.items() if count != current.get(type, 0)}
    before = {type: current.get(type, 0) for type in after}
    return RestoreCounts(app_id=app_id, before=before, after=after) if after else None


class RestoreCounts(Undo, frozen=True, kw_only=True):
    """Scale process types back from the counts `after` a step to those `before` it."""

    before: dict[str, int]
    after: dict[str, int]

    async def run(self, run: ChangeRun) -> None:
        # The jobs may have been stopped for a migration, which continues after a cancellation.
        await locks.wait_until_idle(run, self.app_id)
        app = await run.api.send(GET_APP(self.app_id))
        release = await run.api.store.release(app.id, app.release_id)
        current = await _current_counts(run, app.id)
        # Scaling takes no lock, so an operator may have set another count during the deploy. That count stays.
        counts = {
            type: count
            for type, count in self.before.items()
            if type in release.processes and current.get(type, 0) in (self.after[type], count)
        }
        if counts:
            await operations.scale_and_wait(run, release, counts, app.deploy_timeout_s)


async def stop_types(run: ChangeRun, app_id: str, types: Collection[str] | None = None) -> None:
    """Scale some or all process types to zero, and wait until their jobs have ended."""
    release_id = (await run.api.send(GET_APP(app_id))).release_id
    if not release_id:
        return
    release = await run.api.send(GET_RELEASE(app_id, release_id, query=operations.WITHOUT_SECRETS))
    counts = (await run.api.store.formation(app_id, release_id)).processes
    # An earlier attempt may have scaled a type whose jobs are still stopping.
    active = {job.type for job in await run.api.send(LIST_JOBS(app_id))} | {type for type in counts if counts[type]}
    stops = {type: 0 for type in release.processes if type in active and (types is None or type in types)}
    if stops:
        grace_s = max(release.processes[type].stop_grace_s for type in stops)
        await operations.scale_and_wait(run, release, stops, grace_s + _STOP_TIMEOUT_S)
