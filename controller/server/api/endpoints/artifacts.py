"""Handlers for artifacts (images and slugs), and for the registries that images are copied from."""

from __future__ import annotations

from typing import Any

from msgspec import UNSET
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
    UNPACK_LAYERS,
)
from controller.model.releases import Artifact, NewArtifact
from controller.model.shared_layers import SHARED_ID_PREFIX
from controller.server import registries
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.pulls import check_login
from controller.state import validation
from discovery import clock
from discovery.kit.supervisor import run_all
from hostd.types.images import ImageDefaults

endpoints = EndpointGroup()


@endpoints.add(LIST_ARTIFACTS)
async def list_artifacts(request: ApiRequest[None]) -> list[Artifact]:
    """List images and slugs."""
    if request.http.query_flag("shared"):  # A build fetches again what it does not find here.
        return list((await tables.ARTIFACTS.list(request.backend.store.raw, SHARED_ID_PREFIX)).readable.values())
    # git-receive deletes the blobs that this list does not refer to, so it must never skip a record.
    return list((await tables.ARTIFACTS.list(request.backend.store.raw)).complete().values())


@endpoints.add(CREATE_ARTIFACT)
async def create_artifact(request: ApiRequest[NewArtifact]) -> Artifact:
    """Register an image or a slug."""
    return await request.backend.store.create_artifact(validation.validate_artifact(request.body, clock.now_s()))


@endpoints.add(UNPACK_LAYERS)
async def unpack_layers(request: ApiRequest[NewArtifact]) -> None:
    """Unpack the layers of an unfinished build on the nodes that will probably run the app's next release.

    Those are the nodes of its running jobs, or else the node of its last job, which is the build. Only git-receive may
    ask for this, because a node fetches the layers from any service of the cluster that the request names.
    """
    request.audit.kind = "read"  # A build sends this for each layer, and it changes only the caches of nodes.
    validation.check_layers(request.body.layers)
    hosts = request.backend.hosts
    jobs = sorted(hosts.jobs_of(request.app.id), key=lambda job: job.created_at)
    running_jobs = [job for job in jobs if job.status == "running" and job.spec.labels.get("type")]
    host_ids = {job.host_id for job in running_jobs or jobs[-1:]} & hosts.by_id.keys()
    await run_all(*(hosts.by_id[id].client.unpack_layers(request.body.layers, is_optional=True) for id in host_ids))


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
    change = request.body
    if change.team_id is not UNSET:
        change = replace(change, team_id=(await request.find_team(change.team_id)).id)
    if change.password:
        await check_login(backend.store, backend.hosts, backend.jobs, registries.with_change(registry, change))
    return (await registries.change_registry(backend.store, registry.host, change)).without_password()


async def _requested_registry(request: ApiRequest[Any]) -> StoredRegistry:
    host = registries.parse_host(request.http.path["host"])
    return (await registries.read_registries(request.backend.store)).get(host, StoredRegistry(host=host))
