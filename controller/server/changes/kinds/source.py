"""The change that deploys an image, a git branch or an upload, together with new variables."""

from __future__ import annotations

from controller.model.app_config import NO_RELEASE
from controller.model.apps import App
from controller.model.builds import SourceRequest, check_git_branch
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.releases import NewRelease
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds.appconfig.steps import deploy_staged
from controller.server.changes.kinds.code import deploy_build

_DESCRIPTION = "deploy new code"


async def prepare_source(app: App, request: SourceRequest, api: CallerApi) -> NewChange:
    """Check a request."""
    if request.build.git:
        check_git_branch(request.build.git)
    await api.check_release(app, await _settings(api, app, request), {})
    return NewChange(summary=_DESCRIPTION, input=request, app=app)


async def run_source(run: ChangeRun) -> None:
    """Build and deploy. A later attempt builds again, because a branch or a tag does not say what is deployed."""
    request = run.input(SourceRequest)

    async def deploy() -> None:
        app = await run.api.send(GET_APP(run.change.app_id))
        if request.env:  # They take effect only with the code, so a failed attempt leaves none behind.
            await deploy_staged(app, await _settings(run.api, app, request), request.build, run)
        else:
            await deploy_build(run, app.id, request.build)

    await run.perform(run.change.app, [ChangeStep(_DESCRIPTION, deploy)])


async def _settings(api: CallerApi, app: App, request: SourceRequest) -> NewRelease:
    current = await api.send(GET_RELEASE(app.id, app.release_id)) if app.release_id else NO_RELEASE
    return NewRelease(artifact_ids=(), env=current.env | request.env, processes=current.processes)
