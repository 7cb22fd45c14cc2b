"""Handlers for resources and their providers."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.changes import Change
from controller.model.endpoints.history import GET_HISTORY, PLAN_APP_RESTORE, PLAN_RESOURCE_RESTORE
from controller.model.endpoints.resources import (
    ADD_EXTENSIONS,
    ADD_LOGIN,
    ADD_RESOURCE,
    ATTACH_RESOURCE,
    DETACH_RESOURCE,
    GET_BACKUPS,
    GET_PROVIDER_IMAGE,
    GET_READER,
    GET_RESOURCE,
    GET_RESOURCE_ENV,
    LIST_APP_RESOURCES,
    LIST_BACKUP_KEYS,
    LIST_RESOURCES,
    LIST_SERVER_JOBS,
    PROMOTE_LAST_MEMBER,
    PURGE_RESOURCE,
    RECOVER_RESOURCE,
    REMOVE_READER,
    REPLACE_READER,
    REQUEST_BACKUP,
    REQUEST_VERIFICATION,
    RESIZE_RESOURCE,
    RESTART_SERVER,
    REVOKE_OLD_LOGIN,
    RUN_RESOURCE_COMMAND,
    RUN_RESOURCE_JOB,
    UPDATE_PROVIDER_IMAGE,
)
from controller.model.extensions import NewExtensions
from controller.model.history import AppTimeline, RestorePlan
from controller.model.jobs import AppJob
from controller.model.permissions import Permission
from controller.model.releases import HIDDEN_VALUE
from controller.model.resource_commands import RESOURCE_KIND, ResourceRequest
from controller.model.resources import (
    ApplianceResize,
    BackupKey,
    BackupReport,
    ImageStatus,
    NewAttachment,
    NewRecovery,
    NewResource,
    NewResourceJob,
    ReaderAccess,
    ResourceInfo,
)
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.api.targets import resource_owners
from controller.server.api.tenancy import is_root_transfer
from controller.server.changes.kinds.resources import prepare_command
from controller.state.resources import splits
from discovery.wire.errors import Forbidden, Invalid

endpoints = EndpointGroup()


@endpoints.add(LIST_APP_RESOURCES)
async def list_app_resources(request: ApiRequest[None]) -> list[ResourceInfo]:
    """List an app's resources, including removed ones that can still be recovered."""
    return [await _for_caller(request, info) for info in await request.backend.resources.list_resources(request.app)]


@endpoints.add(GET_RESOURCE_ENV)
async def get_resource_env(request: ApiRequest[None]) -> dict[str, str]:
    """Get the variables that an app's resources set."""
    env = await request.backend.store.resource_env(request.app.id)
    return env if env and request.disclose_secrets() else dict.fromkeys(env, HIDDEN_VALUE)


@endpoints.add(ADD_RESOURCE)
async def add_resource(request: ApiRequest[NewResource]) -> ResourceInfo:
    """Create a resource for an app."""
    return await _for_caller(request, await request.backend.resources.add(request.app, request.body))


@endpoints.add(ATTACH_RESOURCE, takes_app_lock=True)
async def attach_resource(request: ApiRequest[NewAttachment]) -> ResourceInfo:
    """Attach a resource to an app, or recover a removed one."""
    backend = request.backend
    info = await backend.resources.attach(request.app, request.http.path["resource"], request.body)
    if request.body.may_displace:
        inventory = await backend.resources.inventory.read()
        displaced = splits.spare_resources(inventory, request.app.id, info.provider)
        is_visible = partial(request.can, Permission.APP_READ)
        remedies = await splits.switch_remedies(backend.store.raw, inventory, displaced, info.name, is_visible)
        info = replace(info, remedies=tuple(remedies) or UNSET)
    return await _for_caller(request, info)


@endpoints.add(DETACH_RESOURCE, takes_app_lock=True)
async def detach_resource(request: ApiRequest[None]) -> ResourceInfo:
    """Detach a resource from an app. A resource that no app uses is deleted after seven days."""
    return await _for_caller(
        request, await request.backend.resources.detach(request.app, request.http.path["resource"])
    )


@endpoints.add(RUN_RESOURCE_COMMAND)
async def run_resource_command(request: ApiRequest[ResourceRequest]) -> Change:
    """Start a change that adds, attaches, removes, rotates, resizes or restarts a resource, and restarts its apps."""
    return await submit(request, RESOURCE_KIND, request.body.request_id, partial(prepare_command, request.body))


def _is_import(request: ApiRequest[NewResourceJob]) -> bool:
    """No other job takes the lock. For example, an operator needs a console to inspect a migration that hangs."""
    return request.body.takes_app_lock


@endpoints.add(RUN_RESOURCE_JOB, takes_app_lock=_is_import)
async def run_resource_job(request: ApiRequest[NewResourceJob]) -> AppJob:
    """Start a database client as a one-off job."""
    if request.body.is_app_locked is True and not is_root_transfer(request):
        raise Forbidden("only `hostd restore` can load a dump under a lock of its own", hint="omit is_app_locked")
    if request.body.operation == "console":
        request.audit.details["access"] = "read-only" if request.body.is_read_only else "read-write"
    return await request.backend.resources.start_job(
        request.app, request.http.path["resource"], request.body, is_root_transfer=is_root_transfer(request)
    )


@endpoints.add(LIST_RESOURCES)
async def list_resources(request: ApiRequest[None]) -> list[ResourceInfo]:
    """List the resources of all apps that the caller may see."""
    backend, names = request.backend, set()
    for resource in (await backend.resources.inventory.read()).resources.values():
        if any(request.can(Permission.RESOURCE_LIST, app) for app in await resource_owners(backend.store, resource)):
            names.add(resource.name)
    return [await _for_caller(request, info) for info in await backend.resources.list_resources() if info.name in names]


@endpoints.add(GET_RESOURCE)
async def get_resource(request: ApiRequest[None]) -> ResourceInfo:
    """Get a resource."""
    return await _for_caller(request, await request.backend.resources.get(request.http.path["resource"]))


@endpoints.add(LIST_SERVER_JOBS)
async def list_server_jobs(request: ApiRequest[None]) -> list[AppJob]:
    """List the jobs of the members of a resource's server."""
    server = await request.backend.store.app((await get_resource(request)).appliance)
    return [job for job in await request.backend.jobs.list_jobs(server, include_ended=False) if job.type]


@endpoints.add(PURGE_RESOURCE)
async def purge_resource(request: ApiRequest[None]) -> None:
    """Delete a removed resource now."""
    await request.backend.resources.purge(request.http.path["resource"])


@endpoints.add(RESIZE_RESOURCE, takes_app_lock=True)
async def resize_resource(request: ApiRequest[ApplianceResize]) -> ResourceInfo:
    """Change the memory limit or the volume size of a resource's server."""
    await check_server_access(request)
    return await _for_caller(
        request, await request.backend.resources.resize(request.http.path["resource"], request.body)
    )


@endpoints.add(RESTART_SERVER, takes_app_lock=True)
async def restart_server(request: ApiRequest[None]) -> ResourceInfo:
    """Restart a resource's server, one member at a time."""
    await check_server_access(request)
    return await _for_caller(request, await request.backend.resources.restart(request.http.path["resource"]))


@endpoints.add(PROMOTE_LAST_MEMBER)
async def promote_last_member(request: ApiRequest[None]) -> ResourceInfo:
    """Make the last member of a resource's server the primary, although it may lack the newest commits."""
    await check_server_access(request)
    return await _for_caller(request, await request.backend.resources.promote(request.http.path["resource"]))


@endpoints.add(RECOVER_RESOURCE)
async def recover_resource(request: ApiRequest[NewRecovery]) -> ResourceInfo:
    """Start a lost Valkey or MariaDB server again from its backups, with the same URL."""
    await check_server_access(request)
    info = await request.backend.resources.recover(request.http.path["resource"], request.body.target_at)
    return await _for_caller(request, info)


@endpoints.add(ADD_LOGIN, takes_app_lock=True)
async def add_login(request: ApiRequest[None]) -> ResourceInfo:
    """Add a second login and give it to the resource's apps."""
    return await _for_caller(request, await request.backend.resources.add_login(request.http.path["resource"]))


@endpoints.add(REVOKE_OLD_LOGIN, takes_app_lock=True)
async def revoke_old_login(request: ApiRequest[None]) -> ResourceInfo:
    """Revoke the older login and end its sessions."""
    return await _for_caller(request, await request.backend.resources.revoke_old_login(request.http.path["resource"]))


@endpoints.add(ADD_EXTENSIONS, takes_app_lock=True)
async def add_extensions(request: ApiRequest[NewExtensions]) -> ResourceInfo:
    """Add extensions to a dedicated PostgreSQL server, which restarts it. It is refused until their image is built."""
    info = await request.backend.resources.add_extensions(request.http.path["resource"], request.body.names)
    return await _for_caller(request, info)


@endpoints.add(GET_READER)
async def get_reader(request: ApiRequest[None]) -> ReaderAccess:
    """Get the URL of a PostgreSQL database's read-only login."""
    url = await request.backend.resources.reader_url(request.app, request.http.path["resource"])
    return ReaderAccess(url=url if request.disclose_secrets() else HIDDEN_VALUE)


@endpoints.add(REPLACE_READER)
async def replace_reader(request: ApiRequest[None]) -> ResourceInfo:
    """Give a PostgreSQL database a new read-only login, and end the sessions of the previous one."""
    info = await request.backend.resources.reset_reader(request.http.path["resource"], is_enabled=True)
    return await _for_caller(request, info)


@endpoints.add(REMOVE_READER)
async def remove_reader(request: ApiRequest[None]) -> ResourceInfo:
    """Remove a PostgreSQL database's read-only login, and end its sessions."""
    info = await request.backend.resources.reset_reader(request.http.path["resource"], is_enabled=False)
    return await _for_caller(request, info)


@endpoints.add(GET_BACKUPS)
async def get_backups(request: ApiRequest[None]) -> BackupReport:
    """Get the backups of a resource's server."""
    return await request.backend.resources.backups(request.http.path["resource"])


@endpoints.add(GET_HISTORY)
async def get_history(request: ApiRequest[None]) -> AppTimeline:
    """Get an app's deploys, database switches and backups, and the times to which it can be restored."""
    await request.backend.jobs.wait_for_hosts()
    deployments = await request.backend.deployment_cache.list_deployments(request.app.id)
    return await request.backend.resources.history.timeline(request.app, deployments)


@endpoints.add(PLAN_APP_RESTORE)
async def plan_app_restore(request: ApiRequest[None]) -> RestorePlan:
    """Show the release that served at a time, and the backups with the app's databases and volumes of that time."""
    return await request.backend.resources.plan_restore(request.app, _target_at(request))


@endpoints.add(PLAN_RESOURCE_RESTORE)
async def plan_resource_restore(request: ApiRequest[None]) -> RestorePlan:
    """Show which backup a restore of an app's resource would read. It follows the app's history."""
    return await request.backend.resources.plan_restore(request.app, _target_at(request), request.http.path["resource"])


def _target_at(request: ApiRequest[None]) -> float:
    try:
        return float(request.http.query.get("at", 0))
    except ValueError:
        raise Invalid("`at` is not a number", hint="pass a Unix time in seconds") from None


@endpoints.add(REQUEST_BACKUP)
async def request_backup(request: ApiRequest[None]) -> BackupReport:
    """Request a full backup."""
    return await request.backend.resources.request_backup(request.http.path["resource"])


@endpoints.add(REQUEST_VERIFICATION)
async def request_verification(request: ApiRequest[None]) -> BackupReport:
    """Request a test restore of the newest backup."""
    return await request.backend.resources.request_verification(request.http.path["resource"])


@endpoints.add(LIST_BACKUP_KEYS)
async def list_backup_keys(request: ApiRequest[None]) -> list[BackupKey]:
    """List the locations and passphrases of the database and volume backups in S3."""
    request.audit.discloses_secrets = True
    return await request.backend.resources.backup_keys()


@endpoints.add(GET_PROVIDER_IMAGE)
async def get_provider_image(request: ApiRequest[None]) -> ImageStatus:
    """Get the build state of a provider's image."""
    return await request.backend.resources.image_status(request.http.path["provider"])


@endpoints.add(UPDATE_PROVIDER_IMAGE)
async def update_provider_image(request: ApiRequest[None]) -> ImageStatus:
    """Rebuild a provider's image with the newest packages, and then restart its servers."""
    return await request.backend.resources.request_image_update(request.http.path["provider"])


async def _for_caller(request: ApiRequest[Any], info: ResourceInfo) -> ResourceInfo:
    """Omit the attachments of apps that the caller may not see."""
    if request.can(Permission.APP_READ):
        return info
    names = {app.name for app in await request.visible_apps()}
    return replace(info, attachments={name: variable for name, variable in info.attachments.items() if name in names})


async def check_server_access(request: ApiRequest[Any]) -> None:
    """Raise `Forbidden` unless the resource has its own server, or the caller administers the whole cluster."""
    name = request.http.path["resource"]
    if not request.can(Permission.RESOURCE_ADMINISTER) and not (await request.backend.resources.get(name)).is_dedicated:
        hint = "ask a cluster admin, or fork the resource to a dedicated server"
        raise Forbidden(f"the server of {name} is shared by all teams", hint=hint)
