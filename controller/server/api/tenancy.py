"""Check the other objects that a request refers to, so that a role on one app gives no access to another.

These checks follow the endpoint's own permission. They do not apply to a cluster admin who may read secrets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from controller.model.apps import (
    APPLIANCE_META_KEY,
    COMPOSE_PROJECT_META_KEY,
    COMPOSE_SERVICE_META_KEY,
    LEGACY_BRANCH_META_KEY,
    LEGACY_PARENT_META_KEY,
    REVIEW_COPY_META_KEY,
    REVIEW_TEMPLATE_META_KEY,
    App,
    AppChange,
    NewApp,
)
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.errors import ArtifactNotFound
from controller.model.jobs import ROOT_TRANSFER_PURPOSE, NewJob
from controller.model.permissions import ROOT_GRANT, Permission, check_permission, has_role
from controller.model.releases import NewRelease
from controller.model.resources import NewAttachment, NewResource, NewResourceJob
from controller.server.api.routing import ApiRequest
from controller.server.api.targets import resource_owners
from controller.state.resources.records import find_resource, resource_not_found
from controller.state.store import app_not_found
from discovery.wire.errors import Forbidden
from hostd.types.jobs import Job

_PLATFORM_META_KEYS = {APPLIANCE_META_KEY, LEGACY_PARENT_META_KEY, LEGACY_BRANCH_META_KEY}
_COMPOSE_META_KEYS = {COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY}
"""These decide which app receives a service's code and secrets, so they are set only when an app is created."""
_REVIEW_SOURCE_META_KEYS = {REVIEW_TEMPLATE_META_KEY, REVIEW_COPY_META_KEY}


async def check_request(permission: Permission, request: ApiRequest[Any]) -> None:
    """Raise `Forbidden`, or `NotFound` for a hidden object, if a request reaches beyond the caller's roles."""
    if name := request.http.path.get("resource"):
        await _check_resource(permission, request, name)
    if permission in (Permission.JOB_ATTACH, Permission.JOB_EXEC) and "job" in request.http.path:
        check_job_entry(await request.backend.jobs.find(request.app, request.http.path["job"]))
    match body := request.body:
        case NewApp():
            if body.id:  # The data of a purged app is still stored under its ID for a while.
                raise _reserved("choose an app's ID")
            await _check_meta(request, {}, body.meta)
        case AppChange() if body.meta is not None:
            await _check_meta(request, request.app.meta, body.meta)
        case NewRelease():
            await _check_release(request, body)
        case NewJob():
            is_build = body.args in (BUILD_COMMAND, PULL_COMMAND) or body.can_bind_mount or body.inherits_proxy
            if is_build or body.resources.is_batch or body.labels or body.artifact_ids or body.image_mounts:
                raise _reserved("start a job with its own artifacts, labels or the privileges of a build")
        case NewResource() if body.source:
            await _check_resource(permission, request, body.source.resource)


def check_job_entry(job: Job) -> None:
    """Raise `Forbidden` for a job that has more rights than its app."""
    if job.spec.labels.get("purpose") == "build":  # It has signed blob URLs, and possibly registry passwords.
        raise _reserved("enter a build job")
    if job.spec.labels.get("purpose") == ROOT_TRANSFER_PURPOSE:  # It runs outside the team's quota.
        raise _reserved("enter a cluster admin's dump or restore job")


def is_root_transfer(request: ApiRequest[Any]) -> bool:
    """Return whether root requests a database dump or load, as `hostd backup` and `hostd restore` do."""
    is_transfer = isinstance(request.body, NewResourceJob) and request.body.operation in ("dump", "load")
    return is_transfer and has_role(request.principal, ROOT_GRANT)


def _reserved(action: str) -> Forbidden:
    return Forbidden(f"only a cluster admin with access to secrets can {action}", hint="ask such an admin")


async def _check_resource(permission: Permission, request: ApiRequest[Any], name: str) -> None:
    backend = request.backend
    owners = await resource_owners(backend.store, find_resource(await backend.resources.inventory.read(), name))
    request.check_visible(owners, resource_not_found(name))
    needed: list[Permission] = [permission] if permission is Permission.RESOURCE_ADMINISTER else []
    if isinstance(request.body, NewAttachment | NewResource) and all(not a or a.id != request.app.id for a in owners):
        needed = [Permission.RESOURCE_ATTACH, Permission.SECRET_READ]  # A further app gets the data.
    if not all(request.can(item, owner) for item in needed for owner in owners):
        secrets = ", with access to its secrets" if Permission.SECRET_READ in needed else ""
        hint = f"this needs the admin role on each app that uses it{secrets}"
        raise Forbidden(f"resource {name} belongs to another app", hint=hint)


async def _check_meta(request: ApiRequest[Any], old: Mapping[str, str], new: Mapping[str, str]) -> None:
    changed_keys = {key for key, _ in old.items() ^ new.items()}
    if keys := changed_keys & (_PLATFORM_META_KEYS | (_COMPOSE_META_KEYS if request.target_app else set())):
        raise _reserved(f"change the meta key {min(keys)}")
    if any(new.get(key) for key in changed_keys & _REVIEW_SOURCE_META_KEYS):
        _check_can_share(request, request.target_app)
    if REVIEW_TEMPLATE_META_KEY in changed_keys and (template_id := new.get(REVIEW_TEMPLATE_META_KEY)):
        template = await request.find_app(template_id)
        if template.id != template_id:  # A name can pass to another team's app.
            raise app_not_found(template_id)
        _check_can_share(request, template)


def _check_can_share(request: ApiRequest[Any], app: App | None) -> None:
    """Check that the caller may give an app's variables or data to review apps."""
    for permission in (Permission.RESOURCE_ATTACH, Permission.SECRET_READ):
        check_permission(request.principal, permission, app)


async def _check_release(request: ApiRequest[Any], new: NewRelease) -> None:
    store = request.backend.store
    app = request.app
    releases = [await store.release(app.id, app.release_id)] if app.release_id else []
    needed_ids = set(new.all_artifact_ids) - request.built_artifact_ids
    if _new_artifacts(needed_ids, releases):
        releases = await store.releases(app.id)
    # An artifact has no owner. It is available to the deployers of the apps whose releases contain it.
    if not _new_artifacts(needed_ids, releases):
        return
    for other in await store.apps():
        if other.id != app.id and request.can(Permission.RELEASE_CREATE, other):
            releases += [
                item for item in await store.releases(other.id) if {*item.all_artifact_ids} & {*new.all_artifact_ids}
            ]
    if missing_ids := _new_artifacts(needed_ids, releases):
        raise ArtifactNotFound(f"artifact {min(missing_ids)[:64]!r} not found")


def _new_artifacts(ids: set[str], releases: Sequence[NewRelease]) -> set[str]:
    return ids.difference(*(release.all_artifact_ids for release in releases))
