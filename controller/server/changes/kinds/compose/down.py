"""The change that stops or deletes the apps of a compose project."""

from __future__ import annotations

from functools import partial

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.compose import ComposeDownRequest
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.formations import SCALE_APP
from controller.model.formations import Scale
from controller.model.permissions import Permission
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds.appconfig.reading import find_app
from controller.server.changes.steps.scaling import stop_types
from discovery.wire.errors import Forbidden, Invalid


def project_queue(name: str) -> str:
    """Return the queue of a project's changes. No app can have this name."""
    return f"project {name}"


async def prepare_down(request: ComposeDownRequest, api: CallerApi) -> NewChange:
    """Check that the caller may stop or delete every app."""
    apps = [await api.send(GET_APP(id)) for id in request.app_ids]
    for app in apps:
        if app.meta.get(COMPOSE_PROJECT_META_KEY) != request.name:
            raise Invalid(f"{app.name} is not part of the project {request.name}")
        is_stop = request.operation == "stop"
        await api.check(SCALE_APP(app.id, body=Scale(processes={})) if is_stop else DELETE_APP(app.id), app)
        if request.operation == "purge" and not await api.can(Permission.APP_PURGE, app):
            raise Forbidden(f"purging {app.name} needs the admin role", hint="use --volumes instead")
    queues = (project_queue(request.name), *(app.name for app in apps))
    return NewChange(summary=f"{request.operation} the compose project {request.name}", input=request, queues=queues)


async def run_down(run: ChangeRun) -> None:
    """Stop or delete those of the apps that still exist."""
    request = run.input(ComposeDownRequest)
    apps = list(filter(None, [await find_app(run.api, id) for id in request.app_ids]))
    description = f"{request.operation} the app"

    async def take_down(app: App) -> None:
        if request.operation == "stop":
            await stop_types(run, app.id)
        else:
            await run.api.send(DELETE_APP(app.id, query={"volumes": "", "purge": str(request.operation == "purge")}))
        run.print(f"{'Stopped' if request.operation == 'stop' else 'Deleted'} {app.name}")

    for app in apps:
        run.expect(app.name, [description])
    for app in apps:
        await run.perform(app.name, [ChangeStep(description, partial(take_down, app))])
