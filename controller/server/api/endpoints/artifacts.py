"""Handlers for artifacts (images and slugs), and for the registries that images are copied from."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from controller import tables
from controller.model.builds import ImageRegistry, RegistryChange
from controller.model.cluster import StoredRegistry
from controller.model.endpoints.artifacts import (
    CHANGE_REGISTRY,
    CREATE_ARTIFACT,
    GET_ARTIFACT,
    GET_IMAGE_DEFAULTS,
    GET_REGISTRY,
    LIST_ARTIFACTS,
    LIST_REGISTRIES,
)
from controller.model.releases import Artifact, NewArtifact
from controller.server import registries
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.pulls import check_login
from controller.state import validation
from discovery import clock
from hostd.types.images import ImageDefaults

endpoints = EndpointGroup()


@endpoints.add(LIST_ARTIFACTS)
async def list_artifacts(request: ApiRequest[None]) -> list[Artifact]:
    """List images and slugs."""
    # git-receive deletes the blobs that this list does not refer to, so it must never skip a record.
    return list((await tables.ARTIFACTS.list(request.backend.store.raw)).complete().values())


@endpoints.add(CREATE_ARTIFACT)
async def create_artifact(request: ApiRequest[NewArtifact]) -> Artifact:
    """Register an image or a slug."""
    return await request.backend.store.create_artifact(validation.validate_artifact(request.body, clock.now_s()))


@endpoints.add(GET_ARTIFACT)
async def get_artifact(request: ApiRequest[None]) -> Artifact:
    """Get an artifact."""
    return await request.backend.store.artifact(request.http.path["artifact"])


@endpoints.add(GET_IMAGE_DEFAULTS)
async def get_image_defaults(request: ApiRequest[None]) -> ImageDefaults:
    """Get the settings of an app's current image, without its variables and labels, which may hold secrets."""
    app, store = request.app, request.backend.store
    release = await store.release(app.id, app.release_id) if app.release_id else None
    if not release or not (artifact_ids := release.artifact_ids_of(request.http.query.get("type", ""))):
        return ImageDefaults()
    return replace((await store.artifact(artifact_ids[-1])).config, env={}, labels={})


@endpoints.add(LIST_REGISTRIES)
async def list_registries(request: ApiRequest[None]) -> list[ImageRegistry]:
    """List the image registries that have settings."""
    stored = await registries.read_registries(request.backend.store)
    return [stored[host].without_password() for host in sorted(stored)]


@endpoints.add(GET_REGISTRY)
async def get_registry(request: ApiRequest[None]) -> ImageRegistry:
    """Get the settings of an image registry."""
    return (await _requested_registry(request)).without_password()


@endpoints.add(CHANGE_REGISTRY)
async def change_registry(request: ApiRequest[RegistryChange]) -> ImageRegistry:
    """Change the login, the mirror or the TLS settings of an image registry."""
    backend, registry = request.backend, await _requested_registry(request)
    if request.body.password:
        await check_login(backend.store, backend.hosts, backend.jobs, registries.with_change(registry, request.body))
    return (await registries.change_registry(backend.store, registry.host, request.body)).without_password()


async def _requested_registry(request: ApiRequest[Any]) -> StoredRegistry:
    host = registries.parse_host(request.http.path["host"])
    return (await registries.read_registries(request.backend.store)).get(host, StoredRegistry(host=host))
