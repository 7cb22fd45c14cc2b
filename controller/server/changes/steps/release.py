"""The steps that note how the apps stand before a deploy, and that store their new releases."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from controller.model.endpoints.deployments import LIST_DEPLOYMENTS
from controller.model.endpoints.routes import PROBE_APP
from controller.model.releases import NewRelease, Release
from controller.model.routes import AppProbe
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps import declared_cron, operations
from controller.server.changes.steps.plan import AppDeploy, DeployPlan

BASE_PROBE_TIMEOUT_S = 5.0
"""An app that takes longer does not count as serving. The deploy goes on, so that its fix is not delayed."""


@dataclass(frozen=True)
class ProbeCurrentReleases(DeployStep):
    """Record whether each app serves before anything changes. `Verify` blames the deploy only for new failures."""

    plan: DeployPlan

    def describe(self) -> str:
        return ""

    async def run(self, run: ChangeRun) -> None:
        apps = [app for app in self.plan.apps if app.record is None]
        probes = await asyncio.gather(*(_probe_base(run, app) for app in apps))
        for app, probe in zip(apps, probes, strict=True):
            is_failing = bool(probe and probe.problem)
            is_serving = probe is not None and not is_failing and not probe.stopped_type
            deployments = await run.api.send(LIST_DEPLOYMENTS(app.app.id)) if app.target else []
            earlier_ids = tuple(item.id for item in deployments if item.old_release_id == app.progress.base_id)
            await app.save(run, was_serving=is_serving, was_failing=is_failing, earlier_ids=earlier_ids)


async def _probe_base(run: ChangeRun, app: AppDeploy) -> AppProbe | None:
    """Return `None` if the app cannot be probed, or does not answer in time."""
    if app.base is None or not is_built(app.base) or app.is_rehearsal:
        return None
    with suppress(TimeoutError):
        async with asyncio.timeout(BASE_PROBE_TIMEOUT_S):
            return await run.api.send(PROBE_APP(app.app.id))
    return None


def is_built(release: NewRelease) -> bool:
    """Return whether a release came from a build or a pull, whose deploy has shown that it can be probed."""
    return "git" in release.meta


@dataclass(frozen=True)
class CreateRelease(DeployStep):
    """Store an app's target. It needs no undo, because a release has no effect until it is rolled out."""

    app: AppDeploy

    def describe(self) -> str:
        return ""

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        assert app.target is not None
        if app.progress.release_id:
            return
        if isinstance(app.target, Release):  # A rollback names a release that exists.
            await app.save(run, release_id=app.target.id)
        else:
            await store_target(run, app, app.target)
        if app.announce:
            await app.announce(app)
        if not app.app.fork:  # A fork keeps the schedules that were selected for it.
            for line in await declared_cron.schedule_lines(run.api.store.raw, app.base, app.release):
                run.print(line)


async def store_target(
    run: ChangeRun, app: AppDeploy, new: NewRelease, *, variant: str = "", **changes: object
) -> None:
    """Store a release as the app's target, together with other `changes` of its record.

    The release's ID is the same in every attempt, so it is created only once. A further target needs a `variant`.
    """
    app_id = app.app.id
    base_id = app.progress.base_id
    new = replace(new, id=run.derived_id(f"target {app_id} {base_id} {variant}"))
    api = run.api.with_artifacts(app.built_artifact_ids)
    created = await operations.create_release(api, app_id, base_id, new, app.cause)
    app.target = await api.store.release(app_id, created.id)  # The response hides the secrets.
    run.report = run.report.with_release(created.id)
    await app.save(run, release_id=created.id, **changes)
