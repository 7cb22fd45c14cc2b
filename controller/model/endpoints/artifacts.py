"""Endpoints for artifacts (images and slugs), and for the registries that images are copied from."""

from __future__ import annotations

from controller.model.builds import ImageRegistry, RegistryChange
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.releases import Artifact, NewArtifact
from hostd.types.images import ImageDefaults

LIST_ARTIFACTS = JsonEndpoint(
    "GET",
    UrlPath[()]("/artifacts"),
    Permission.ARTIFACT_LIST,
    response=list[Artifact],
    query={"shared": "list only the runtimes, tools and base images that apps share"},
)
CREATE_ARTIFACT = JsonEndpoint(
    "POST", UrlPath[()]("/artifacts"), Permission.ARTIFACT_CREATE, body=NewArtifact, response=Artifact
)
UNPACK_LAYERS = JsonEndpoint("POST", UrlPath[str]("/apps/{app}/layers"), Permission.CODE_DEPLOY, body=NewArtifact)
GET_ARTIFACT = JsonEndpoint("GET", UrlPath[str]("/artifacts/{artifact}"), Permission.ARTIFACT_READ, response=Artifact)
GET_IMAGE_DEFAULTS = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/image"),
    Permission.RELEASE_READ,
    response=ImageDefaults,
    query={"type": "a process type, which may have an image of its own"},
)
LIST_REGISTRIES = JsonEndpoint(
    "GET", UrlPath[()]("/registries"), Permission.REGISTRY_READ, response=list[ImageRegistry]
)
GET_REGISTRY = JsonEndpoint("GET", UrlPath[str]("/registries/{host}"), Permission.REGISTRY_READ, response=ImageRegistry)
CHANGE_REGISTRY = JsonEndpoint(
    "POST", UrlPath[str]("/registries/{host}"), Permission.REGISTRY_WRITE, body=RegistryChange, response=ImageRegistry
)
