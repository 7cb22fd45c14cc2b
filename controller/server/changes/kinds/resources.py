"""The change that carries out a command on a resource, and then restarts the apps that need its variables."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model import progress
from controller.model.config_patch import ConfigPatch, Redeploy
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.resources import (
    ADD_EXTENSIONS,
    ADD_LOGIN,
    ADD_RESOURCE,
    ATTACH_RESOURCE,
    DETACH_RESOURCE,
    GET_BACKUPS,
    GET_RESOURCE,
    LIST_SERVER_JOBS,
    PURGE_RESOURCE,
    RESIZE_RESOURCE,
    RESTART_SERVER,
    REVOKE_OLD_LOGIN,
)
from controller.model.errors import ChangeFailed, ResourceNotReady
from controller.model.extensions import EXTENSIONS_IMAGE
from controller.model.resource_commands import (
    AddExtensions,
    AddResource,
    AttachResource,
    RemoveResource,
    ResizeResource,
    ResourceRequest,
    RestartResource,
    RotateResource,
)
from controller.model.resources import RETENTION_S
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds.patch import deploy_edits
from controller.server.changes.steps import operations
from controller.state.resources.inventory import InventoryStore
from discovery.wire.errors import Invalid, ServiceError

_DONE_KEY = "done"
_BUILD_POLL_INTERVAL_S = 1.0


async def prepare_command(request: ResourceRequest, api: CallerApi) -> NewChange:
    """Authorize a command. It takes the lock of every app that uses the resource, or the server that it restarts."""
    command, app, store = request.command, None, api.store
    if isinstance(command, AddResource | AttachResource | RemoveResource):
        app = await api.send(GET_APP(command.app))
    summary, calls = _describe(request)
    for call in calls:
        await api.authorize(call, app)
    if isinstance(command, AddResource) and command.new.source and not command.new.variable:
        raise Invalid("a copy needs a variable here, or a later attempt would make a second one", hint="name one")
    app_ids: set[str] = set()
    if app is None and not isinstance(command, AddResource):
        resources = (await tables.RESOURCES.list(store.raw)).readable
        resource = resources[(await api.send(GET_RESOURCE(command.resource))).name]
        neighbours = [item for item in resources.values() if item.appliance == resource.appliance]
        affected = [resource] if isinstance(command, RotateResource) else neighbours
        app_ids = {id for item in affected for id in item.attachments}
    return NewChange(summary=summary, input=request, app=app, queues=tuple(app_ids))


def _describe(request: ResourceRequest) -> tuple[str, list[JsonCall[Any]]]:
    """Return a command's summary, and the calls that must be allowed for it."""
    match command := request.command:
        case AddResource():
            return f"add a {command.new.provider} resource", [ADD_RESOURCE(command.app, body=command.new)]
        case AttachResource():
            return f"attach {command.resource}", [ATTACH_RESOURCE(command.app, command.resource, body=command.new)]
        case RemoveResource():
            purge = [PURGE_RESOURCE(command.resource)] if command.purges else []
            return f"remove {command.resource}", [DETACH_RESOURCE(command.app, command.resource), *purge]
        case RotateResource():
            return f"rotate the password of {command.resource}", [ADD_LOGIN(command.resource)]
        case ResizeResource():
            return f"resize {command.resource}", [RESIZE_RESOURCE(command.resource, body=command.limits)]
        case RestartResource():
            return f"restart the server of {command.resource}", [RESTART_SERVER(command.resource)]
        case AddExtensions():
            return f"add extensions to {command.resource}", [ADD_EXTENSIONS(command.resource, body=command.new)]


async def run_command(run: ChangeRun) -> None:
    """Carry out one attempt."""
    command = run.input(ResourceRequest).command

    async def act() -> None:
        if run.recall(_DONE_KEY):
            return
        match command:
            case AddResource():
                await _add(run, command)
            case AttachResource():
                await _attach(run, command)
            case RemoveResource():
                await _remove(run, command)
            case RotateResource():
                await _rotate(run, command.resource)
            case ResizeResource():
                old = await run.api.send(GET_RESOURCE(command.resource))
                await operations.resize_resource(run, "", old, command.limits)
            case RestartResource():
                await _restart_server(run, command.resource)
            case AddExtensions():
                await _add_extensions(run, command)
        await run.remember(_DONE_KEY, "yes")

    steps = [ChangeStep(run.change.summary, act)]
    if run.change.app_id:
        steps.append(ChangeStep("restart with the current resources", partial(_restart_app, run, run.change.app_id)))
    await run.perform(run.change.app or "resources", steps)


async def _restart_app(run: ChangeRun, app_id: str) -> None:
    await deploy_edits(run, app_id, ConfigPatch(redeploy=Redeploy()))


async def _add(run: ChangeRun, command: AddResource) -> None:
    api, app_id = run.api, run.change.app_id
    if not (name := run.recall("resource")):  # Repeating the request is refused once a copy is complete.
        resource = await api.send(ADD_RESOURCE(app_id, body=command.new))
        name = resource.name
        await run.remember("resource", name)
        if resource.state in ("provisioning", "copying"):
            run.print(f"Creating {name}. This continues if the command is interrupted.", is_notice=True)
    await operations.wait_until_ready(run, app_id, name)
    if not command.new.source:
        resource, app = await api.send(GET_RESOURCE(name)), await api.send(GET_APP(app_id))
        run.print(f"{name} is ready, and its URL is in {resource.attachments[app.name]}")
        run.print(f"Guarantee: {resource.guarantee}")
        destination = progress.format_destination(await api.send(GET_BACKUPS(name)))
        for index, line in enumerate(destination.splitlines()):
            run.print(f"{'' if index else 'Backups:':11}{line}")


async def _attach(run: ChangeRun, command: AttachResource) -> None:
    app = await run.api.send(GET_APP(run.change.app_id))
    attach = ATTACH_RESOURCE(app.id, command.resource, body=command.new)
    resource = await operations.once_restorable(run, partial(run.api.send, attach))
    for line in progress.split_warning(resource.remedies or ()):
        run.print(line, is_notice=True)
    await operations.wait_until_ready(run, app.id, resource.name)
    run.print(f"Attached {resource.name} to {app.name} as {resource.attachments[app.name]}")


async def _remove(run: ChangeRun, command: RemoveResource) -> None:
    api, name, app = run.api, command.resource, await run.api.send(GET_APP(run.change.app_id))
    resource = await tables.RESOURCES.get(api.store.raw, name)
    if resource and (app.id in resource.attachments or not run.is_resumed):
        other_apps = ", ".join(sorted((await api.send(DETACH_RESOURCE(app.id, name))).attachments))
        run.print(f"Removed {name} from {app.name}")
        if other_apps:
            run.print(f"It remains attached to {other_apps}")
        elif not command.purges:
            variable, default = resource.attachments.get(app.id, ""), find_provider(resource.provider).variable
            option = "" if variable in ("", default) else f" --as {variable.removesuffix('_URL')}"
            run.print(f"To recover it within {RETENTION_S / 86400:g} days, run: flynn resource attach {name}{option}")
    if resource and command.purges:  # This precedes the restart, which fails if the app needs its database to start.
        await api.send(PURGE_RESOURCE(name))
        run.print(f"Deleted {name}")


async def _rotate(run: ChangeRun, name: str) -> None:
    api = run.api
    if not run.recall("restarted"):
        if not run.recall("added"):
            await api.send(ADD_LOGIN(name))
            await run.remember("added", "yes")
        await operations.wait_until_ready(run, "", name)
        run.print(f"Added a new login to {name}")
        for app_name in sorted((await api.send(GET_RESOURCE(name))).attachments):
            try:
                await _restart_app(run, (await api.send(GET_APP(app_name))).id)
            except ServiceError as error:
                if error.retry:
                    raise
                hint = f"both logins still work; fix {app_name}, then run `flynn resource rotate {name}` again"
                raise ChangeFailed.wrapping(error, f"cannot restart {app_name}: ", hint=hint) from error
        await run.remember("restarted", "yes")
    for app_name in sorted((await api.send(GET_RESOURCE(name))).attachments):  # Their old jobs use the old login.
        await operations.wait_for_stopping_jobs(run, await api.send(GET_APP(app_name)))
    await api.send(REVOKE_OLD_LOGIN(name))
    await operations.wait_until_ready(run, "", name)
    run.print("Revoked the old login")


async def _restart_server(run: ChangeRun, name: str) -> None:
    old_jobs = await run.api.send(LIST_SERVER_JOBS(name))
    await run.api.send(RESTART_SERVER(name))
    await operations.wait_for_server_restart(run, name, f"the server of {name}", old_jobs)
    await operations.wait_until_ready(run, "", name)
    run.print(f"Restarted the server of {name}")


async def _add_extensions(run: ChangeRun, command: AddExtensions) -> None:
    api, name = run.api, command.resource
    old, old_jobs = await api.send(GET_RESOURCE(name)), await api.send(LIST_SERVER_JOBS(name))
    try:
        new = await api.send(ADD_EXTENSIONS(name, body=command.new))
    except ResourceNotReady:
        await _wait_for_extensions_image(run)
        old_jobs = await api.send(LIST_SERVER_JOBS(name))
        new = await api.send(ADD_EXTENSIONS(name, body=command.new))
    if new.extensions != old.extensions:
        await operations.wait_for_server_restart(run, name, f"the server of {name}", old_jobs)
    await operations.wait_until_ready(run, "", name)
    for extension in command.new.names:
        run.print(f"The app can now run CREATE EXTENSION {extension} in {name}")


async def _wait_for_extensions_image(run: ChangeRun) -> None:
    inventory, last_progress = InventoryStore(run.api.store.raw), ""
    while (image := await inventory.image(EXTENSIONS_IMAGE)).is_update_requested:
        if image.progress != last_progress:
            last_progress = image.progress
            run.print(f"  building the image {image.progress}", is_notice=True)
        await asyncio.sleep(_BUILD_POLL_INTERVAL_S)
    if not image.artifact_id:
        raise ChangeFailed(image.error, hint="the server was not changed; fix that, and run the command again")
