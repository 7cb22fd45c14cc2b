"""Rehearse the new code of a compose project before any service changes, and then deploy the same images."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from controller import tables
from controller.model.compose import ComposeRequest
from controller.model.releases import Release
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.snapshot import target_release
from controller.server.changes.kinds.appconfig.steps import with_image_of
from controller.server.changes.kinds.compose.planner import ProjectPlan
from controller.server.changes.steps import operations
from controller.server.changes.steps.rehearsal import TrialDeploy, rehearse_together
from controller.state.forks import ForkService
from controller.state.rehearsals import code_ids


async def wants_rehearsal(run: ChangeRun, request: ComposeRequest, project: ProjectPlan) -> bool:
    """Return whether the request or an app's rule asks for it. It covers all apps, as one may migrate for another."""
    app_ids = [plan.snapshot.app.id for plan in project.apps.values() if plan.snapshot.app.id]
    rules = [await tables.REHEARSAL_RULES.get(run.api.store.raw, id) for id in app_ids]
    return bool(request.is_rehearsed) or any(rules)


async def rehearse_project(
    run: ChangeRun, forks: ForkService, project: ProjectPlan, fetched: Mapping[str, Release]
) -> None:
    """Rehearse the deployed apps that get new code. `fetched` has their new images by main service."""
    steps, deploys = project.translation.steps, []
    for main in dict.fromkeys(step.main_service for step in steps):
        plan = project.apps[main]
        app, current, new = plan.snapshot.app, plan.snapshot.release, target_release(plan.snapshot, plan.target)
        new = with_image_of(new, fetched[main]) if main in fetched else new
        if main in fetched or (plan.snapshot.deployed_types and code_ids(new) - code_ids(current)):
            release = await operations.create_release(run.api, app.id, current.id, new)
            tasks = tuple(step.process_type for step in steps if step.main_service == main and step.runs_once)
            deploys.append(TrialDeploy(app, await run.api.store.release(app.id, release.id), tasks))
            await run.remember(_key(main), release.id)
    if deploys:
        run.print("")
        run.print(f"Rehearsing {', '.join(deploy.app.name for deploy in deploys)} on a fork")
        await rehearse_together(run, forks, deploys)
    elif any(plan.changes for plan in project.apps.values()):
        run.print("Skipping the rehearsal, because no deployed service gets new code")


async def with_rehearsed_image(run: ChangeRun, main: str, plan: ConfigPlan) -> ConfigPlan:
    """Return a plan that deploys the image that was rehearsed, if there is one, instead of fetching it again."""
    release_id = run.recall(_key(main))
    if not (release_id and plan.deploys_source):
        return plan
    return dataclasses.replace(plan, fetched_release=await run.api.store.release(plan.snapshot.app.id, release_id))


def _key(main: str) -> str:
    return f"rehearsed {main}"
