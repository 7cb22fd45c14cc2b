"""Turn the layers that a build job reports into permanent blobs.

The job is untrusted, and a digest is not a secret. A layer is therefore accepted only if the job uploaded its content,
or if the app's current release already has it. Equal layers of different apps are still stored only once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.types import ProgressCallback
from buildpack.types import BuiltLayer
from controller.blobstore.client import BlobClient
from controller.blobstore.types import Blob
from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.artifacts import GET_ARTIFACT
from controller.model.releases import Artifact, Release
from discovery.errors import RecordUnreadable
from discovery.wire.errors import NotFound
from hostd.types.images import LayerRef
from hostd.types.limits import MIB

_DEPENDENCIES_META_KEY = "build.dependencies"


class DependencyRecord(msgspec.Struct, frozen=True):
    """The dependency layers that a slug was built on, including one that it does not need at run time.

    `scope` is a digest of the app's ID, its variables and the platform's images. The job has no influence on it.
    """

    scope: str = ""
    layers: tuple[LayerRef, ...] = ()

    @classmethod
    def of(cls, slug: Artifact | None) -> DependencyRecord:
        """Return the record in a slug's metadata, or an empty one."""
        try:
            return msgspec.json.decode(slug.meta.get(_DEPENDENCIES_META_KEY, "{}") if slug else "{}", type=cls)
        except msgspec.DecodeError:
            return cls()

    def as_meta(self) -> dict[str, str]:
        """Return the metadata that `of` reads."""
        return {_DEPENDENCIES_META_KEY: msgspec.json.encode(self).decode()} if self.layers else {}


async def slug_of(
    controller: ControllerClient, release: Release | None, report: ProgressCallback | None = None
) -> Artifact | None:
    """Return the topmost artifact of a release, or None if it cannot be read. A build then reuses nothing."""
    if release is None or not release.artifact_ids:
        return None
    try:
        return await controller.send(GET_ARTIFACT(release.artifact_ids[-1]))
    except (RecordUnreadable, NotFound) as error:
        if report:
            await report(f"-----> Not reusing the previous build, because {error.message}")
        return None


async def stored_layers(blobstore: BlobClient, layers: Sequence[LayerRef]) -> dict[str, LayerRef]:
    """Return the layers that the blob store has, by digest. Raises `ServiceError` if it cannot tell."""
    digests = await blobstore.find({layer.digest for layer in layers})
    return {layer.digest: layer for layer in layers if layer.digest in digests}


async def commit_layers(
    layers: Sequence[BuiltLayer],
    reusable: Mapping[str, LayerRef],
    commit_part: Callable[[int], Awaitable[Blob]],
    layer_url: Callable[[str], str],
    unpacked_max_bytes: int,
) -> tuple[LayerRef, ...]:
    """Store the new layers with `commit_part(index)`, and return references to all layers.

    Hosts enforce the unpacked size that the job declared for each layer, so the image as a whole stays within
    `unpacked_max_bytes`. Raises `AppBuildFailed`, and the errors of `commit_part`.
    """
    total_bytes = sum(reusable.get(layer.digest, layer).unpacked_max_bytes for layer in set(layers))
    if total_bytes > unpacked_max_bytes:
        raise AppBuildFailed(
            f"the image needs {total_bytes // MIB} MiB unpacked; the limit is {unpacked_max_bytes // MIB} MiB",
            hint="use a smaller base image, or leave build tools behind with a multi-stage build",
        )
    references = dict(reusable)
    for index, layer in enumerate(layers):
        if layer.digest in references:
            continue
        blob = await commit_part(index)
        if blob.digest != layer.digest:
            raise AppBuildFailed("an uploaded layer does not match the digest in the build result", hint="deploy again")
        references[blob.digest] = LayerRef(
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            media_type=layer.media_type,
            url=layer_url(blob.digest),
            unpacked_max_bytes=layer.unpacked_max_bytes,
        )
    return tuple(references[layer.digest] for layer in layers)
