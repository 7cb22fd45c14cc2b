"""Restrict git-receive's key to the requests that pushes, builds and review apps need.

git-receive parses input from every pusher, so its key is the most likely one to leak. The key holds few permissions
(`controller.model.permissions`), and this module narrows those that could do more than build and deploy code.
SECURITY.md says what an attacker can still do with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from controller.model.builds import BUILD_COMMAND
from controller.model.forks import ForkKind
from controller.model.jobs import NewJob
from controller.model.permissions import Permission
from controller.model.releases import (
    NewArtifact,
)
from controller.model.shared_layers import SHARED_ID_PREFIX
from controller.server.api.routing import ApiRequest
from controller.server.api.targets import is_own_change
from controller.server.changes.engine.records import read_change
from controller.server.pulls import is_pull_job
from controller.state.store import ControllerStore
from discovery.wire.errors import Forbidden
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount


async def check_request(permission: Permission, request: ApiRequest[Any]) -> None:
    """Raise `Forbidden` if git-receive holds the permission, but may not use it for this request."""
    condition = _CONDITIONS_BY_PERMISSION.get(permission)
    if condition is not None and not await condition(request):
        raise Forbidden(
            f"git-receive's key may not make this request: {request.http.method} {request.http.target}",
            hint="it can only build and deploy code; use the cluster key",
        )


async def _is_review_app(request: ApiRequest[None]) -> bool:
    return request.app.fork_kind is ForkKind.REVIEW


async def _is_own_change(request: ApiRequest[None]) -> bool:
    change_id = request.http.path.get("change")  # With none, the request would submit or list changes.
    return change_id is not None and is_own_change(request, await read_change(request.backend.store.raw, change_id))


async def _is_slug(request: ApiRequest[NewArtifact]) -> bool:
    # An artifact is never overwritten, so a chosen ID could replace the image of a future platform update.
    id = request.body.id
    return request.body.kind == "slug" and (not id or id.startswith(SHARED_ID_PREFIX))


async def _is_build_job(request: ApiRequest[None]) -> bool:
    job_id = request.http.path.get("job") or request.http.query.get("job")
    if not job_id:
        return False
    job = await request.backend.jobs.find(request.app, job_id)
    return job.spec.labels.get("purpose") == "build"


async def _starts_build_job(request: ApiRequest[NewJob]) -> bool:
    store, new = request.backend.store, request.body
    if not new.is_detached or new.has_tty or new.working_dir or new.user:
        return False
    return new.labels == {"purpose": "build"} and (await is_pull_job(store, new) or await _is_build(store, new))


async def _is_build(store: ControllerStore, new: NewJob) -> bool:
    """Return whether the job runs the builder from an image, with no volume other than the app's build cache.

    Slugs on top of the image hold runtimes and dependencies. They grant nothing: a build runs the pusher's code anyway.
    """
    kinds = [artifact.kind for artifact in await store.artifacts(new.artifact_ids)]
    return (
        new.args == BUILD_COMMAND
        and not new.inherits_env  # The environment includes the credentials of the app's resources.
        and kinds[:1] == ["image"]
        and "image" not in kinds[1:]
        and [replace(volume, size_bytes=0) for volume in new.volumes]
        == [VolumeMount(name=BUILD_CACHE_VOLUME, path="/cache")]
    )


_CONDITIONS_BY_PERMISSION: dict[Permission, Callable[[ApiRequest[Any]], Awaitable[bool]]] = {
    Permission.APP_DELETE: _is_review_app,
    Permission.ARTIFACT_CREATE: _is_slug,
    Permission.CHANGE_MANAGE: _is_own_change,
    Permission.JOB_RUN: _starts_build_job,
    Permission.JOB_STOP: _is_build_job,
    Permission.JOB_WATCH: _is_build_job,
    Permission.LOG_READ: _is_build_job,
}
