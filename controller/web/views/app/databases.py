"""An app's databases and their backups."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from starlette.responses import Response

from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, LIST_DEPLOYMENTS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import CREATE_RELEASE, GET_CURRENT_RELEASE
from controller.model.endpoints.resources import (
    ADD_RESOURCE,
    GET_BACKUPS,
    GET_RESOURCE,
    LIST_APP_RESOURCES,
    REQUEST_BACKUP,
)
from controller.model.errors import DeploymentInProgress, ReleaseOutdated
from controller.model.permissions import Permission
from controller.model.releases import NewRelease
from controller.model.resources import NewResource
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Conflict, Unavailable

POLL_INTERVAL_S = 1.0
READY_TIMEOUT_S = 3600.0

pages = PageGroup()


@pages.add("GET", "/apps/{app}/databases", Permission.RESOURCE_LIST)
async def show_databases(request: PageRequest) -> Response:
    api, app, awaited_names = request.api, request.app, set(request.tasks.names)
    resources = await api.send(LIST_APP_RESOURCES(app.id))
    attached = [item for item in resources if app.name in item.attachments]
    reports = {item.name: await api.send(GET_BACKUPS(item.name)) for item in attached}
    deployments = await api.send(LIST_DEPLOYMENTS(app.id))
    jobs = await api.send(LIST_JOBS(app.id))
    # These times come from different nodes, so they only select a message.
    job_times = [job.created_at for job in jobs if job.type and job.state == "up"]
    return request.render(
        "app/databases.html",
        resources=attached,
        removed=[item for item in resources if item.state == "removed"],
        reports=reports,
        awaited_names=awaited_names,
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
    )
    hint = "To add another database, enter an unused variable."
    existing = await api.send(LIST_APP_RESOURCES(app.id))
    try:
        name = (await api.send(ADD_RESOURCE(app.id, body=new))).name
    except Conflict as error:
        raise Conflict(error.message, hint=hint) from error
    if any(item.name == name for item in existing):
        raise Conflict(f"{app.name} already has the database {name}", hint=hint)
    request.tasks.start(name, lambda: _redeploy_when_ready(api, app, name))
    return _back(request, f"Creating {name}. You can leave this page.")


@pages.add("POST", "/apps/{app}/databases/restart", Permission.DEPLOYMENT_CREATE)
async def restart_with_databases(request: PageRequest) -> Response:
    await _redeploy(request.api, request.app.id)
    return _back(request, f"Restarting {request.app.name}.")


@pages.add("POST", "/apps/{app}/databases/{name}/backups", Permission.RESOURCE_ADMINISTER)
async def back_up_database(request: PageRequest) -> Response:
    await request.api.send(REQUEST_BACKUP(request.http.path["name"]))
    return _back(request, "Backup requested. A test restore follows it.")


async def _redeploy_when_ready(api: ControllerClient, app: App, name: str) -> None:
    """Redeploy the app once a resource is ready. If this fails, the page finds the old jobs and offers a restart."""
    async with asyncio.timeout(READY_TIMEOUT_S):
        while True:
            state = ""
            with suppress(Unavailable):
                state = (await api.send(GET_RESOURCE(name))).state
            if state in ("failed", "removed"):
                return
            if state == "ready":
                # Other errors are not retried, because each attempt would leave a release behind.
                with suppress(DeploymentInProgress, ReleaseOutdated):
                    await _redeploy(api, app.id)
                    return
            await asyncio.sleep(POLL_INTERVAL_S)


async def _redeploy(api: ControllerClient, app_id: str) -> None:
    """Deploy a copy of the current release, if it has code, so that the jobs get the current resource variables."""
    deployments = await api.send(LIST_DEPLOYMENTS(app_id))
    if any(deployment.status in ("pending", "running") for deployment in deployments):
        raise DeploymentInProgress("a deployment of this app is in progress", hint="try again when it has finished")
    if not (await api.send(GET_APP(app_id))).release_id:
        return
    old = await api.send(GET_CURRENT_RELEASE(app_id, query={"redact": "1"}))
    if old.artifact_ids:
        copy = NewRelease(artifact_ids=old.artifact_ids, env=old.env, processes=old.processes, meta=old.meta)
        new = await api.send(CREATE_RELEASE(app_id, body=copy, query={"redact": "1"}))
        await api.send(CREATE_DEPLOYMENT(app_id, body=NewDeployment(release_id=new.id, base_id=old.id)))


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/databases", request.app.name), notice)
