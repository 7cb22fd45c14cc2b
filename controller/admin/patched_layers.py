"""Remember the layers that `hostd rebase` has built, and report when an update or a restore has replaced them."""

from __future__ import annotations

from collections.abc import Mapping

from controller.state.drill import is_drill
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from controller.tables import PATCHED_LAYERS
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.errors import NotFound
from hostd.client import HostClient
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from hostd.types.images import ImageContent, LayerRef


async def record(store: Store, before: Mapping[str, ImageContent], after: Mapping[str, ImageContent]) -> None:
    """Store which layers of `after` were built by this run or an earlier one."""
    earlier, patched = await _read(store), {}
    for name, image in after.items():
        original_digests = {layer.digest for layer in before[name].layers}.difference(earlier.get(name, ()))
        if digests := [layer.digest for layer in image.layers if layer.digest not in original_digests]:
            patched[name] = digests
    await store.put(PATCHED_LAYERS.key(), PATCHED_LAYERS.encode(patched))  # It also replaces an unreadable record.


async def report(store: Store, host: HostClient) -> None:
    """Publish or end the problem `images-unpatched`. The platform must have been deployed from the images of `host`."""
    names, conditions = [], []
    for name, digests in (await _read(store)).items():
        if not {layer.digest for layer in await _current_layers(store, host, name)}.issuperset(digests):
            names.append(name)
    if names and not await is_drill(store):
        message = f"An update or a restore has replaced patched images, which may undo fixes: {', '.join(names)}."
        conditions.append(Condition("images-unpatched", message, "As root on a node, run `hostd rebase`."))
    await publish_problems(store, "images", conditions)


async def _read(store: Store) -> dict[str, list[str]]:
    try:
        return await PATCHED_LAYERS.get(store) or {}
    except RecordUnreadable:  # The record check reports it, and the next rebase replaces it.
        return {}


async def _current_layers(store: Store, host: HostClient, name: str) -> tuple[LayerRef, ...]:
    try:
        if artifact_id := (await InventoryStore(store).image(name)).artifact_id:  # Not every node has a database image.
            return (await ControllerStore(store).artifact(artifact_id)).layers
        return (await host.image(name)).layers
    except (NotFound, RecordUnreadable):
        return ()
