"""Building the images of providers, and combining them with the platform's code."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from msgspec.structs import replace
from starlette.responses import Response

from controller.model.apps import App
from controller.model.releases import Artifact, Release
from controller.model.resources import ImageStatus
from controller.state.fleet.hosts import TrackedHost
from controller.state.resources.images import ApplianceImages
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.types import Instance
from discovery.wire.errors import Conflict
from discovery.wire.http.server import Endpoint, RequestContext, send_events
from hostd.client import HostClient
from hostd.types.images import LayerRef
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.memory_store import MemoryDiscovery


class ImageBuildingHost(FakeHost):
    """A host whose builds take two seconds. They fail without the build cache."""

    def endpoints(self) -> list[Endpoint]:
        return [Endpoint("POST", "/images/{name}/build", self.build, ""), *super().endpoints()]

    async def build(self, request: RequestContext) -> Response:
        async def progress() -> AsyncIterator[str]:
            yield "installing"
            await asyncio.sleep(2)
            if request.query_flag("fresh"):
                raise Conflict("no mirror")

        return await send_events(request, progress())


async def test_build_shows_its_progress_and_a_failed_update_keeps_the_image(
    discovery: MemoryDiscovery, store: ControllerStore
) -> None:
    images, inventory = ApplianceImages(store), InventoryStore(store.raw)
    host = ImageBuildingHost("one", discovery.directory, discovery.address)
    await inventory.set_image("stack", ImageStatus(error="earlier"))
    async with host.serve(), HostClient(f"unix://{host.socket}") as client, asyncio.TaskGroup() as group:
        tracked = TrackedHost(Instance(id="one", service="hostd", host="127.0.0.1", port=1), client)
        build = group.create_task(images.build("stack", tracked))
        await asyncio.sleep(1)
        assert await inventory.image("stack") == ImageStatus(progress="installing")
        assert await build
        built = await inventory.image("stack")
        assert (await store.artifact(built.artifact_id)).layers == LAYERS
        await inventory.set_image("stack", replace(built, is_update_requested=True))
        assert not await images.build("stack", tracked)
    assert await inventory.image("stack") == replace(built, error="failed to build image stack on node one: no mirror")


async def test_provider_image_gets_only_the_code_layers_and_an_unprivileged_user(store: ControllerStore) -> None:
    images = ApplianceImages(store)
    layers = tuple(LayerRef(digest="sha256:" + digit * 64, size_bytes=1) for digit in "12345")
    await store.create_artifact(Artifact(id="system", kind="image", layers=layers))
    await store.create_app(App(id="id", name="controller"))
    await store.create_release(Release(id="r", app_id="id", number=0, artifact_ids=("system",)))
    await store.change_app("id", lambda app: replace(app, release_id="r"))
    await InventoryStore(store.raw).set_image("valkey", ImageStatus(artifact_id="built"))
    for image, base_ids, code_layers in (("", (), layers), ("valkey", ("built",), layers[3:])):
        *ids, code_id = await images.artifact_ids(image)
        code = await store.artifact(code_id)
        assert (tuple(ids), code.layers, code.config.user) == (base_ids, code_layers, "65534:65534")
