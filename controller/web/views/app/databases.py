"""An app's databases and their backups."""

from __future__ import annotations

from msgspec import UNSET
from starlette.responses import Response

from controller.model.config_patch import ConfigPatch, Redeploy
from controller.model.endpoints.changes import LIST_CHANGES, PATCH_CONFIG
from controller.model.endpoints.deployments import LIST_DEPLOYMENTS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.resources import (
    ADD_RESOURCE,
    GET_BACKUPS,
    LIST_APP_RESOURCES,
    REQUEST_BACKUP,
)
from controller.model.permissions import Permission
from controller.model.resources import NewResource
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Conflict

pages = PageGroup()


@pages.add("GET", "/apps/{app}/databases", Permission.RESOURCE_LIST)
async def show_databases(request: PageRequest) -> Response:
    api, app = request.api, request.app
    changes = await api.send(LIST_CHANGES(query={"app": app.id}))
    resources = await api.send(LIST_APP_RESOURCES(app.id))
    attached = [item for item in resources if app.name in item.attachments]
    reports = {item.name: await api.send(GET_BACKUPS(item.name)) for item in attached}
    deployments = await api.send(LIST_DEPLOYMENTS(app.id, query={"cached": "1"}))
    jobs = await api.send(LIST_JOBS(app.id))
    # These times come from different nodes, so they only select a message.
    job_times = [job.created_at for job in jobs if job.type and job.state == "up"]
    return request.render(
        "app/databases.html",
        resources=attached,
        removed=[item for item in resources if item.state == "removed"],
        reports=reports,
        is_changing=any(change.state == "running" for change in changes),
        unapplied_names={item.name for item in attached if job_times and min(job_times) < item.created_at},
        deployment=next(iter(deployments), None),
    )


@pages.add("POST", "/apps/{app}/databases", Permission.RESOURCE_CREATE)
async def add_database(request: PageRequest) -> Response:
    api, app = request.api, request.app
    new = NewResource(
        provider=request.text("provider"),
        variable=request.text("variable").upper(),
        is_dedicated=bool(request.text("is_dedicated")),
        is_cache=bool(request.text("is_cache")) or UNSET,
    )
    hint = "To add another database, enter an unused variable."
    existing = await api.send(LIST_APP_RESOURCES(app.id))
    try:
        name = (await api.send(ADD_RESOURCE(app.id, body=new))).name
    except Conflict as error:
        raise Conflict(error.message, hint=hint) from error
    if any(item.name == name for item in existing):
        raise Conflict(f"{app.name} already has the database {name}", hint=hint)
    if app.release_id:  # If the change fails, the page finds the old jobs and offers a restart.
        await api.send(PATCH_CONFIG(app.id, body=ConfigPatch(redeploy=Redeploy(resource=name))))
    return _back(request, f"Creating {name}. You can leave this page.")


@pages.add("POST", "/apps/{app}/databases/restart", Permission.DEPLOYMENT_CREATE)
async def restart_with_databases(request: PageRequest) -> Response:
    await request.api.send(PATCH_CONFIG(request.app.id, body=ConfigPatch(redeploy=Redeploy())))
    return _back(request, f"Restarting {request.app.name}.")


@pages.add("POST", "/apps/{app}/databases/{name}/backups", Permission.RESOURCE_ADMINISTER)
async def back_up_database(request: PageRequest) -> Response:
    await request.api.send(REQUEST_BACKUP(request.http.path["name"]))
    return _back(request, "Backup requested. A test restore follows it.")


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/databases", request.app.name), notice)
