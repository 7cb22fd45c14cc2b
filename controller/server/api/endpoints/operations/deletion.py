"""Handlers that delete, restore and purge apps."""

from __future__ import annotations

import dataclasses

from controller import tables
from controller.model.apps import (
    App,
    AppDeleted,
    AppRestored,
    DeletedApp,
    NewAppRestore,
)
from controller.model.endpoints.deletion import DELETE_APP, LIST_DELETED_APPS, PURGE_APP, RESTORE_APP
from controller.model.errors import AppHasVolumes, BudgetExceeded, GrantMissing, LimitExceeded
from controller.model.permissions import Permission, check_permission
from controller.model.releases import PLACEHOLDER_PROCESS
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.state.app_lock import AppWork
from discovery import clock
from discovery.client import compare_exists
from discovery.types import Delete
from discovery.wire.errors import Forbidden
from hostd.errors import InvalidSpec
from hostd.types.volumes import BUILD_CACHE_VOLUME

TEMPORARY_AGE_MAX_S = 3600.0

endpoints = EndpointGroup()


def _is_restorable(request: ApiRequest[None]) -> bool:
    """A review app or a fork is deleted with its data, so an interrupted operation leaves nothing half done."""
    return not request.app.fork


@endpoints.add(
    DELETE_APP, takes_app_lock=_is_restorable, despite=(AppWork.DEPLOYMENT, AppWork.VOLUME, AppWork.APP_RESTORE)
)
async def delete_app(request: ApiRequest[None]) -> AppDeleted:
    """Delete an app. Unless it is a review app or a fork, it can be restored for seven days."""
    backend, app, has_flag = request.backend, request.app, request.http.query_flag
    is_disposable = bool(app.fork) or (has_flag("temporary") and await _is_temporary(backend, app))
    if has_flag("purge") or is_disposable:
        request.audit.details["purge"] = "true"
    if has_flag("purge") and not is_disposable:
        check_permission(request.principal, Permission.APP_PURGE, app)
    volumes = [volume for volume in (await backend.store.volumes(app.id)).values() if volume.has_data]
    if volumes and not has_flag("volumes"):
        raise AppHasVolumes(
            f"{app.name} has volumes with data: {', '.join(volume.name for volume in volumes)}",
            hint="run `flynn delete --with-volumes` to delete the app and its data",
        )
    routes, releases = await backend.routes.list(app.id), await backend.store.releases(app.id)
    # Delete the forks first, so that an interruption does not orphan them.
    for fork_id in await _deletable_forks(request):
        await backend.forks.delete(fork_id)
    if is_disposable and not app.fork:
        await backend.store.delete_app(app)
        await backend.routes.remove_owned(app.id)
    if not is_disposable:
        await backend.trash.delete(app.id, request.audit.actor)
        if has_flag("purge"):
            await _purge(backend, app)
    await backend.directory.forget_purged_apps()
    return AppDeleted(app_id=app.id, route_count=len(routes), release_count=len(releases), volume_count=len(volumes))


async def _deletable_forks(request: ApiRequest[None]) -> list[str]:
    """Return the IDs of the forks that are deleted with an app. Raises `Forbidden` unless the caller may delete all."""
    apps = await request.backend.store.apps()
    fork_ids = {app.fork.id for app in apps if app.fork and request.app.id in (app.id, app.parent_id)}
    for app in apps:
        if app.fork and app.fork.id in fork_ids and not request.can(Permission.APP_DELETE, app):
            message = f"{request.app.name} is deleted together with a fork that also has apps which you may not delete"
            raise Forbidden(message, hint="ask a deployer of the whole project to delete that fork")
    return sorted(fork_ids)


async def _is_temporary(backend: ApiBackend, app: App) -> bool:
    """Return whether an app has nothing worth restoring. This ignores metadata, which a non-admin could change."""
    releases = await backend.store.releases(app.id) if app.release_id else []
    volumes = (await backend.store.volumes(app.id)).values()
    return not (
        clock.now_s() - app.created_at > TEMPORARY_AGE_MAX_S  # A deployer can make any app look unused.
        or any(release.artifact_ids and PLACEHOLDER_PROCESS not in release.processes for release in releases)
        or any(volume.name != BUILD_CACHE_VOLUME for volume in volumes)
        or await backend.store.resource_env(app.id)
        or await backend.store.raw.get(tables.REPOSITORIES.key(app.id))  # readable or not
    )


@endpoints.add(LIST_DELETED_APPS)
async def list_deleted_apps(request: ApiRequest[None]) -> list[DeletedApp]:
    """List the deleted apps that can be restored, newest first."""
    deleted_apps = await request.backend.store.trashed_apps()
    return [deleted for deleted in deleted_apps if request.can(Permission.APP_READ, deleted.app)]


@endpoints.add(RESTORE_APP)
async def restore_app(request: ApiRequest[NewAppRestore]) -> AppRestored:
    """Restore a deleted app by its ID."""
    new, old_name = request.body, request.app.name
    if new.name not in ("", old_name) and not await tables.APP_NAMES.get(request.backend.store.raw, old_name):
        check_permission(request.principal, Permission.APP_RENAME, request.app)
    backend, app = request.backend, request.app
    if new.name not in ("", old_name):  # This adds a release.
        request.check_stored_bytes(is_recovery=True)
    if request.http.query_flag("stopped"):
        formations = Delete(tables.FORMATIONS.key(f"{app.id}/"), is_prefix=True)
        await backend.store.raw.txn([compare_exists(tables.TRASH.key(app.id))], [formations])
    try:
        async with backend.admission.changing(app, lambda footprint: dataclasses.replace(footprint, is_deleted=False)):
            return await backend.trash.restore(app.id, new.name, skips_conflicts=new.skips_conflicts)
    except (BudgetExceeded, GrantMissing, LimitExceeded, InvalidSpec) as error:
        error.hint = "restore it without its jobs: --stopped"
        raise


@endpoints.add(PURGE_APP)
async def purge_app(request: ApiRequest[None]) -> None:
    """Permanently delete a deleted app by its ID, with the resources that no other app uses."""
    await _purge(request.backend, request.app)
    await request.backend.directory.forget_purged_apps()


async def _purge(backend: ApiBackend, app: App) -> None:
    await backend.trash.purge(app)
    await backend.resources.purge_unshared(app.id)  # After a crash before this step, they expire by themselves.
