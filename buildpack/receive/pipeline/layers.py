"""Turn the layers that a build job reports into permanent blobs.

The job is untrusted, and a digest is not a secret. A layer is therefore accepted only if the job uploaded its content,
or if the app's current release or one of the job's base images already has it. Equal layers of different apps are
still stored only once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Annotated

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.types import ProgressCallback
from buildpack.types import LAYERS_MAX, BuiltLayer
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound
from controller.blobstore.types import part_name
from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.artifacts import GET_ARTIFACT
from controller.model.releases import Artifact, Release
from discovery.errors import RecordUnreadable
from discovery.wire.errors import NotFound
from hostd.types.images import LayerRef
from hostd.types.limits import MIB

_DEPENDENCIES_META_KEY = "build.dependencies"
_UPLOAD_NOTICE = "       Uploaded a layer: "  # as in `buildpack.builder.image`
_CONCURRENT_LAYERS_MAX = 3


class _UploadNotice(msgspec.Struct, frozen=True):
    index: Annotated[int, msgspec.Meta(ge=0, lt=LAYERS_MAX)]
    layer: BuiltLayer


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


class LayerCollector:
    """Stores the layers that one run of a job has uploaded as the parts of the temporary blob `name`.

    Each layer takes three steps: the instance that received it makes it permanent, the nodes unpack it, and the blob
    store copies it to a second disk. The last two overlap with each other, and with the rest of the build. A method
    returns a layer only once that copy exists, so a release can never refer to a layer that one lost node takes away.

    `known` are the layers that need no upload, by digest. `unpack` tells the nodes about a layer, and does not wait.
    Hosts enforce the unpacked size that the job declares for a layer, so all together stay within `unpacked_max_bytes`.
    """

    def __init__(
        self,
        blobstore: BlobClient,
        instance: str,
        name: str,
        *,
        app_id: str,
        known: Mapping[str, LayerRef],
        unpacked_max_bytes: int,
        unpack: Callable[[LayerRef], None],
    ) -> None:
        self._blobstore = blobstore
        self._instance = instance
        self._name = name
        self._app_id = app_id
        self._known = known
        self._unpacked_max_bytes = unpacked_max_bytes
        self._unpack = unpack
        self._tasks: dict[BuiltLayer, asyncio.Task[LayerRef]] = {}
        self._slots = asyncio.Semaphore(_CONCURRENT_LAYERS_MAX)

    def observe(self, line: str) -> bool:
        """Start to store a layer if a line of the job's log announces one. Return whether it did so."""
        if not line.startswith(_UPLOAD_NOTICE):
            return False
        with suppress(msgspec.DecodeError, RecursionError):
            notice = msgspec.json.decode(line.removeprefix(_UPLOAD_NOTICE), type=_UploadNotice)
            total_bytes = sum(layer.unpacked_max_bytes for layer in {*self._tasks, notice.layer})
            if len(self._tasks) < LAYERS_MAX and total_bytes <= self._unpacked_max_bytes:
                self._start(part_name(self._name, notice.index), notice.layer)
        return True

    async def collect(self, layers: Sequence[BuiltLayer], slug: BuiltLayer | None = None) -> tuple[LayerRef, ...]:
        """Return durable references to the parts `layers`, and then to the `slug`, which is the blob itself.

        Raises `AppBuildFailed`, also for a layer that is neither known nor uploaded.
        """
        # `observe` has limited only the announced layers. This limit is for the whole image, with the known ones.
        # An image can have the same layer twice, but a node unpacks it once.
        total_bytes = sum(self._known.get(layer.digest, layer).unpacked_max_bytes for layer in set(layers))
        if total_bytes > self._unpacked_max_bytes:
            limit_mib = self._unpacked_max_bytes // MIB
            raise AppBuildFailed(
                f"the image needs {total_bytes // MIB} MiB unpacked; the limit is {limit_mib} MiB",
                hint="use a smaller base image, or leave build tools behind with a multi-stage build",
            )
        uploads = [(part_name(self._name, index), layer) for index, layer in enumerate(layers)]
        uploads += [(self._name, slug)] if slug else []
        tasks: dict[str, asyncio.Task[LayerRef]] = {}
        for name, layer in uploads:
            if layer.digest not in self._known and layer.digest not in tasks:
                tasks[layer.digest] = self._start(name, layer)
        references = {**self._known, **{digest: await task for digest, task in tasks.items()}}
        return tuple(references[layer.digest] for _, layer in uploads)

    async def aclose(self) -> None:
        """Stop storing the layers that were not collected."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _start(self, name: str, layer: BuiltLayer) -> asyncio.Task[LayerRef]:
        if layer not in self._tasks:
            # A TaskGroup would end the job's run at the first error, before its log has told the cause.
            self._tasks[layer] = asyncio.ensure_future(self._store(name, layer))
        return self._tasks[layer]

    async def _store(self, name: str, layer: BuiltLayer) -> LayerRef:
        async with self._slots:
            try:
                blob = await self._blobstore.commit_temp(self._instance, name, app_id=self._app_id, is_local=True)
            except BlobNotFound as error:
                raise AppBuildFailed("the build ended without a slug", hint="deploy again") from error
            if blob.digest != layer.digest:
                message = "an uploaded layer does not match the digest in the build result"
                raise AppBuildFailed(message, hint="deploy again")
            reference = LayerRef(
                digest=blob.digest,
                size_bytes=blob.size_bytes,
                media_type=layer.media_type,
                url=self._blobstore.layer_url(blob.digest),
                unpacked_max_bytes=layer.unpacked_max_bytes,
            )
            self._unpack(reference)
            await self._blobstore.replicate(self._instance, blob.digest)
            return reference
