"""The change that rehearses a stored release without deploying it."""

from __future__ import annotations

from controller.model.rehearsals import NewRehearsal
from controller.server.changes.deploy import rehearsal_step
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, Stage


async def run_rehearsal(run: ChangeRun) -> None:
    app = await AppDeploy.load(run, run.change.app_id)
    app.target = await run.api.store.release(app.app.id, run.input(NewRehearsal).release_id)
    await rehearsal_step(DeployPlan(stages=[Stage(app=app)])).run(run)
