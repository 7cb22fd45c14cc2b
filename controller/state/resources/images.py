"""Build the images of providers on first use, and combine them with the platform's code."""

from __future__ import annotations

import hashlib
import logging

import msgspec
from msgspec.structs import replace

from controller.model.errors import ArtifactNotFound
from controller.model.releases import Artifact
from controller.model.resources import JOB_UID, ImageStatus
from controller.state.fleet.hosts import TrackedHost
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd import cluster_version
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.jobs import Job

log = logging.getLogger(__name__)
_CODE_LAYER_COUNT = 2
"""The top layers of the system image: the Python libraries and the platform's code."""
_RECIPE_CHANGES = {
    "mariadb": cluster_version.RELEASE_1_2,
    "postgres": cluster_version.RELEASE_1_2,
    "postgres-extensions": cluster_version.RELEASE_1_2,
}
"""The cluster version of the last release that has added something to an image which existing servers also need.

Release 1.2 has added time zone names.
"""


def is_outdated(image: str, status: ImageStatus, current_version: int) -> bool:
    """Return whether an image was built from an older recipe than the one that every node has now.

    This waits for the cluster version, because a node with older code would build the old recipe again, and because an
    update that is rolled back should leave the servers as they were.
    """
    return (status.cluster_version or 0) < _RECIPE_CHANGES.get(image, 0) <= current_version


class ApplianceImages:
    """The artifacts of appliance jobs."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._inventory = InventoryStore(store.raw)

    async def artifact_ids(self, image: str) -> tuple[str, ...]:
        """Return the artifacts for a job in an on-demand image, or in the system image if `image` is empty.

        The result is empty until the image is built. The code is that of the controller's current release, so an update
        of the platform reaches the appliances without rebuilding their images.
        """
        image_id = (await self._inventory.image(image)).artifact_id if image else ""
        if image and not image_id:
            return ()
        controller = await self._store.app("controller")
        release = await self._store.release(controller.id, controller.release_id)
        system = await self._store.artifact(release.artifact_ids[-1])
        layers = system.layers[-_CODE_LAYER_COUNT:] if image else system.layers
        code_id = await self._register(layers, replace(system.config, user=f"{JOB_UID}:{JOB_UID}"))
        return (image_id, code_id) if image else (code_id,)

    async def build(self, image: str, host: TrackedHost) -> bool:
        """Build an image on a host, publish the progress and the outcome, and return whether it succeeded."""
        status = await self._inventory.image(image)
        version = await cluster_version.current(self._store.raw)
        # Without a request, the node may use the layers of its release file or its cache, and then needs no network.
        is_fresh = status.is_update_requested and bool(status.artifact_id)
        # A failed rebuild is a problem, which must not end and begin again with each retry.
        earlier_error = status.error if status.artifact_id else ""
        try:
            async for line in host.client.build_image(image, is_fresh=is_fresh):
                await self._inventory.set_image(image, replace(status, progress=line, error=earlier_error))
            built = await host.client.image(image)
        except ServiceError as error:
            log.warning("failed to build image %s on %s: %s", image, host.id, error.message)
            reason = f"failed to build image {image} on node {host.id}: {error.message}"
            failed = replace(status, is_update_requested=False, progress="", error=reason)
            await self._inventory.set_image(image, failed)
            return False
        await self.use(image, built.layers, built.config, built_at_version=version)
        return True

    async def use(
        self, image: str, layers: tuple[LayerRef, ...], config: ImageDefaults, *, built_at_version: int
    ) -> None:
        """Make a build the current one. The resource manager then restarts the members that run another.

        `built_at_version` is the cluster version when the build began.
        """
        artifact_id = await self._register(layers, config)
        status = ImageStatus(artifact_id=artifact_id)
        if built_at_version >= cluster_version.RELEASE_1_2:  # Until then, code that refuses the field may still run.
            status = replace(status, cluster_version=built_at_version)
        await self._inventory.set_image(image, status)

    async def forget_build_of(self, job: Job, image: str) -> None:
        """Have an image built again, if a job found its current build on no node."""
        artifact_id = (await self._inventory.image(image)).artifact_id
        layers = (await self._store.artifact(artifact_id)).layers if artifact_id else ()
        if layers and {layer.digest for layer in layers} <= {layer.digest for layer in job.spec.layers}:
            await self._inventory.set_image(image, ImageStatus())

    async def _register(self, layers: tuple[LayerRef, ...], config: ImageDefaults) -> str:
        """Return the ID of the artifact with this content, creating it if necessary."""
        id = (
            "appliance-" + hashlib.sha256(msgspec.json.encode((layers, config), order="deterministic")).hexdigest()[:32]
        )
        artifact = Artifact(id=id, kind="image", layers=layers, config=config, created_at=clock.now_s())
        try:
            return (await self._store.artifact(id)).id
        except ArtifactNotFound:
            return (await self._store.create_artifact(artifact)).id
