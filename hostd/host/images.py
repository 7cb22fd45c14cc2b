"""List, build, copy and remove the images of this host."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from pathlib import Path

import msgspec

from discovery.wire.errors import Conflict, ServiceError, Unavailable
from hostd.client import HostClient
from hostd.config import HostdConfig
from hostd.errors import ImageNotFound
from hostd.jobs.records import JobRecords
from hostd.node import self_update
from hostd.runtime.storage.manager import StorageStep
from hostd.types.images import HostImage, ImageContent, ImageUser, LayerRef, PruneResult, StackRuntime
from rootfs.errors import RootfsError, StoreBusy
from rootfs.prebuilt import prebuilt_layers
from rootfs.types import ON_DEMAND_IMAGES, PLATFORM_IMAGES, RESERVED_IMAGES, StoredImageConfig, StoredLayer

log = logging.getLogger(__name__)
_COPY_INTERVAL_S = 2.0


def _check_reserved(names: Iterable[str]) -> None:
    for name in names:
        if name not in RESERVED_IMAGES:
            hint = f"choose from: {', '.join(sorted(RESERVED_IMAGES))}"
            raise ImageNotFound(f"{name[:80]!r} is not one of the platform's images", hint=hint)


class ImageService:
    """The image operations of the host API. An image that a job uses cannot be removed."""

    def __init__(self, config: HostdConfig, storage: StorageStep, records: JobRecords) -> None:
        self._config = config
        self._storage = storage
        self._records = records
        self._build_locks = {name: asyncio.Lock() for name in ON_DEMAND_IMAGES}

    async def list(self, *, only_replaced: bool = False) -> list[HostImage]:
        """Return all stored images, or only the earlier versions of reserved images."""
        stored_images = await asyncio.to_thread(self._storage.images.images)
        selected_images = (image for image in stored_images if image.is_replaced or not only_replaced)
        return [msgspec.convert(image, HostImage, from_attributes=True) for image in selected_images]

    async def get(self, name: str) -> HostImage:
        """Return one image. Raises `ImageNotFound`."""
        try:
            stored_image = await asyncio.to_thread(self._storage.images.image, name)
        except RootfsError as error:
            hint = "list images with `hostd image list`, or get one with `hostd image pull` or `hostd image build`"
            raise ImageNotFound(f"no image {name[:80]!r}", hint=hint) from error
        return msgspec.convert(stored_image, HostImage, from_attributes=True)

    async def build(self, name: str, *, is_fresh: bool) -> AsyncIterator[str]:
        """Build an on-demand image and yield progress lines. Builds of the same image run one after the other.

        Raises:
            ImageNotFound: `name` is not an on-demand image.
            Unavailable: This host has no `base` image yet, or cannot copy the release's layers.
            ImageBuildError: The build failed.
            HostFull: There is not enough disk space.
        """
        from hostd.host.image_builder import run_build

        if name not in ON_DEMAND_IMAGES:
            hint = f"choose from: {', '.join(sorted(ON_DEMAND_IMAGES))}"
            raise ImageNotFound(f"{name[:80]!r} is not an on-demand image", hint=hint)
        if not any(image.name == "base" for image in await self.list()):
            raise Unavailable(
                f"cannot build image {name}: node {self._config.host_id} has no base image yet",
                hint="wait until it has copied the platform's images from another node",
            )
        await self._copy_prebuilt_layers()
        if self._build_locks[name].locked():
            yield f"{name}: waiting for another build of this image"
        async with self._build_locks[name], aclosing(run_build(self._config, name, is_fresh=is_fresh)) as lines:
            async for line in lines:
                yield line

    async def patch(self, names: Collection[str]) -> AsyncIterator[str]:
        """Rebuild the named images that have newer packages, and yield progress lines. Raises like `build`."""
        from hostd.host.image_builder import run_builder

        _check_reserved(names)
        async with aclosing(run_builder(self._config, "patch", names)) as lines:
            async for line in lines:
                yield line

    async def adopt(self, images: Mapping[str, ImageContent]) -> None:
        """Replace reserved images, preserve their previous versions, and make later builds reuse their packages.

        Raises the layer errors of `StorageStep.apply`, and `ImageBuildError`.
        """
        from hostd.host.image_builder import run_builder

        _check_reserved(images)
        store = self._storage.images
        current = {image.name: ImageContent(layers=image.layers, config=image.config) for image in await self.list()}
        with store.prevent_gc():
            for name, image in images.items():
                if image != current.get(name):
                    await self._storage.fetch_blobs(image.layers)
                    if name in current:
                        await asyncio.to_thread(store.preserve, await asyncio.to_thread(store.image, name))
                    await self._copy(HostImage(name=name, digest="", layers=image.layers, config=image.config))
        # An on-demand image may have been built from the recipe of an earlier version, so it must not be cached.
        async with aclosing(run_builder(self._config, "cache", PLATFORM_IMAGES.intersection(images))) as lines:
            async for line in lines:
                log.info("%s", line)

    async def runtime(self, layers: tuple[LayerRef, ...]) -> StackRuntime:
        """Return what a slug depends on in a stack."""
        os_release = await self._storage.read_file(layers, "usr/lib/os-release")
        header = await self._storage.read_file(layers, "usr/local/include/node/node_version.h")
        suite = b"".join(re.findall(rb"(?m)^VERSION_CODENAME=(\w{1,32})", os_release)[:1])
        numbers = re.findall(rb"(?m)^#define NODE_(?:MAJOR|MINOR|PATCH)_VERSION (\d{1,9})", header)[:3]
        return StackRuntime(debian_release=suite.decode(), node_version=tuple(map(int, numbers)))

    def blob(self, digest: str) -> Path:
        """Return the path of a layer's blob. Raises `ImageNotFound`."""
        if not self._storage.images.has_blob(digest):
            raise ImageNotFound(f"no image on this host has the layer {digest[:80]!r}")
        return self._storage.images.blob(digest)

    async def copy_from(self, peer_addresses: Callable[[], Iterable[str]]) -> float | None:
        """Copy the missing platform images from other hosts, and unpack them once all are stored.

        Returns the delay of the next call while no host has them. On the first node, `make up` builds them instead.
        Raises `Unavailable` if a copy failed and no other host made up for it.
        """
        store, failure = self._storage.images, None
        missing_names = PLATFORM_IMAGES - {image.name for image in await asyncio.to_thread(store.images)}
        for address in list(peer_addresses()) if missing_names else ():
            try:
                with store.prevent_gc():
                    async with HostClient(address) as host:
                        for image in await host.images():
                            if image.name in missing_names:
                                await self._copy(image)
                                missing_names -= {image.name}
            except (ServiceError, RootfsError) as error:
                failure = error
        if not missing_names:
            await self._storage.unpack_images()
            await self._copy_prebuilt_layers()
            return None
        if failure is not None:
            raise Unavailable(f"cannot copy images from another host: {failure}") from failure
        return _COPY_INTERVAL_S

    async def _copy_prebuilt_layers(self) -> None:
        """Copy this release's layers, so that they outlive the node that has unpacked the release file."""
        for layer in prebuilt_layers():
            try:
                await self._storage.fetch(msgspec.convert(layer, LayerRef, from_attributes=True), self._storage.images)
            except RootfsError as error:
                hint = "start the other nodes, or run the release file on this node"
                raise Unavailable(f"cannot copy the layers of this release: {error}", hint=hint) from error

    async def _copy(self, image: HostImage) -> None:
        store = self._storage.images
        for layer in image.layers:
            await self._storage.fetch(layer, store)
        layers = msgspec.convert(image.layers, tuple[StoredLayer, ...], from_attributes=True)
        config = msgspec.convert(image.config, StoredImageConfig, from_attributes=True)
        await asyncio.to_thread(store.set_image, image.name, layers, config)
        log.info("copied image %s from another host", image.name)

    async def user(self, name: str, user: str) -> ImageUser:
        """Resolve a user in an image. An empty `user` selects the image's `User`."""
        image = await self.get(name)
        return await self._storage.resolve_user(image.layers, user or image.config.user or "0")

    async def unpack(self, layers: tuple[LayerRef, ...]) -> None:
        """Fetch and unpack layers. Raises the layer errors of `StorageStep.apply`."""
        await self._storage.unpack_layers(layers)

    async def remove(self, name: str) -> None:
        """Remove an image. Raises `ImageNotFound`, or `Conflict` if a job uses it."""
        image = await self.get(name)
        digests = [layer.digest for layer in image.layers]
        for record in self._records.active():
            spec = record.job.spec
            if [layer.digest for layer in spec.layers[: len(digests)]] == digests:
                raise Conflict(f"image {image.name} is in use by {spec.id}", hint="stop that job first")
        await asyncio.to_thread(self._storage.images.remove_image, image.name)

    async def prune(self) -> PruneResult:
        """Remove the blobs and layers that no image or job needs. Raises `Conflict` if the image store is busy."""
        digests = {layer.digest for record in self._records for layer in record.job.spec.all_layers}
        digests |= self_update.prebuilt_digests()
        try:
            freed_bytes = await asyncio.to_thread(self._storage.images.remove_unused_blobs, digests)
        except StoreBusy as error:
            raise Conflict(str(error), hint=error.hint) from error
        return PruneResult(freed_bytes=freed_bytes, layer_count=await self._storage.remove_unused_layers(digests))
