"""The change that deploys an image, a git branch or an upload, together with new variables."""

from __future__ import annotations

from controller.model.app_config import NO_RELEASE
from controller.model.apps import App
from controller.model.builds import SourceRequest, check_git_branch
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.projects import check_single_deploy
from controller.model.releases import NewRelease
from controller.server.changes.deploy import deploy
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds import code, single_app
from controller.server.changes.steps.attempt import record_attempt
from controller.server.changes.steps.plan import AppDeploy, DeployPlan

_DESCRIPTION = "deploy new code"


async def prepare_source(app: App, request: SourceRequest, api: CallerApi) -> NewChange:
    """Check a request."""
    check_single_deploy(app)
    if request.build.git:
        check_git_branch(request.build.git)
    await api.check_release(app, await _settings(api, app, request), {})
    return NewChange(summary=_DESCRIPTION, input=request, app=app)


async def run_source(run: ChangeRun) -> None:
    request = run.input(SourceRequest)
    app_id = run.change.app_id

    async def make_plan() -> DeployPlan:
        app = await AppDeploy.load(run, app_id)
        settings = await _settings(run.api, app.app, request) if request.env else None
        await code.add_build(run, app, request.build, settings)
        is_rehearsed = bool(request.build.is_rehearsed)
        return await single_app.plan_of(run, app, is_rehearsed=is_rehearsed, must_serve=app.target is not None)

    async def carry_out() -> None:
        await record_attempt(run, await run.api.store.app(app_id), request.build.image_reference)
        async with code.explaining_failures(run, app_id):
            (app,) = (await deploy(run, make_plan)).apps
        if app.code:
            await code.add_missing_schedules(run, app)
            await code.report_code(run, app)
        elif app.target:  # Release 1.1.0 has built the code, and the second build has skipped its commit.
            await single_app.report_settings(run, app)

    await run.perform(run.change.app, [ChangeStep(_DESCRIPTION, carry_out)])


async def _settings(api: CallerApi, app: App, request: SourceRequest) -> NewRelease:
    current = await api.send(GET_RELEASE(app.id, app.release_id)) if app.release_id else NO_RELEASE
    return NewRelease(artifact_ids=(), env=current.env | request.env, processes=current.processes)
