"""Endpoints for artifacts: images and slugs."""

from __future__ import annotations

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.state import validation
from controller.types import (
    Artifact,
    NewArtifact,
)
from discovery.wire import clock

endpoints = EndpointGroup()


@endpoints.add("GET", "/artifacts", Permission.ARTIFACT_LIST)
async def list_artifacts(request: ApiRequest[None]) -> list[Artifact]:
    """List images and slugs."""
    return await request.backend.store.all_artifacts()


@endpoints.add("POST", "/artifacts", Permission.ARTIFACT_CREATE)
async def create_artifact(request: ApiRequest[NewArtifact]) -> Artifact:
    """Register an image or a slug."""
    return await request.backend.store.create_artifact(validation.validate_artifact(request.body, clock.now_s()))


@endpoints.add("GET", "/artifacts/{artifact}", Permission.ARTIFACT_READ)
async def get_artifact(request: ApiRequest[None]) -> Artifact:
    """Get an artifact."""
    return await request.backend.store.artifact(request.http.path["artifact"])
