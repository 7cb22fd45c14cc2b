"""Fill this node's caches while a restore does other work, so that the jobs of its databases and apps start at once.

Nothing depends on these functions. They change no record, and ignore errors: the job that needs a layer reports them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from controller.admin.rootcommand import RootClients
from controller.appliances.providers.registry import appliance_image
from controller.model.resources import Inventory
from controller.state.fleet.translate import layers_of
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError
from hostd.types.platform import HOST_SERVICE


async def prefetch_images(clients: RootClients, inventory: Inventory) -> None:
    """Build and unpack the images that restore an inventory's databases and volumes."""

    async def prefetch(name: str) -> None:
        with suppress(ServiceError):
            async for _ in clients.host.build_image(name):
                pass
            await clients.host.unpack_layers((await clients.host.image(name)).layers)

    names = set(map(appliance_image, inventory.appliances.values()))
    names |= {"restic"} if inventory.volume_policies else set()
    await asyncio.gather(*map(prefetch, sorted(names - {""})))


async def prefetch_releases(clients: RootClients, app_ids: Iterable[str]) -> None:
    """Unpack the current releases of apps whose records and blobs are restored, unless they may run on another node."""
    if len(await clients.services.instances(HOST_SERVICE)) > 1:
        return
    records = ControllerStore(clients.store)
    for app_id in app_ids:
        with suppress(ServiceError):
            release = await records.release(app_id, (await records.app(app_id)).release_id)
            await clients.host.unpack_layers(layers_of(await records.artifacts(release.artifact_ids)))
