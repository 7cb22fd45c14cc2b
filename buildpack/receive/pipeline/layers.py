"""Turn the layers that a build job reports for an image into permanent blobs.

The job is untrusted, and a digest is not a secret. A layer is therefore accepted only if the job uploaded its content,
or if the app's current release already has it. Equal layers of different apps are still stored only once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from buildpack.errors import AppBuildFailed
from buildpack.types import BuiltLayer
from controller.blobstore.client import BlobClient
from controller.blobstore.types import Blob
from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.artifacts import LIST_ARTIFACTS
from controller.model.releases import Release
from discovery.errors import RecordUnreadable
from hostd.types import MIB, LayerRef


async def reusable_layers(
    controller: ControllerClient, blobstore: BlobClient, release: Release | None
) -> dict[str, LayerRef]:
    """Return the layers of a release by digest, except those that the blob store does not have."""
    if release is None or not release.artifact_ids:
        return {}
    stored_digests = await blobstore.all_digests()
    try:
        artifacts = [
            artifact for artifact in await controller.send(LIST_ARTIFACTS()) if artifact.id in release.artifact_ids
        ]
    except RecordUnreadable:  # It may be another app's, and the build can upload its layers again.
        return {}
    return {
        layer.digest: layer for artifact in artifacts for layer in artifact.layers if layer.digest in stored_digests
    }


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
