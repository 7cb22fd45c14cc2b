"""The dashboard shows that a cluster with data has no recovery kit."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.model.apps import NewApp
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from discovery.client import Store
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.support.dashboard_client import PageClient


async def test_overview_asks_for_a_kit_once_an_app_has_data(
    web: PageClient, client: FullControllerClient, raw_store: Store
) -> None:
    await tables.BOOTSTRAP_OUTPUTS.put(raw_store, "blobstore-key", {"value": "key"})
    app = await client.create_app(NewApp(name="shop"))
    await asyncio.sleep(20)
    assert "but no recovery kit" not in (await web.get("/")).text
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
    await client.set_release(app.id, (await new_release(client, app, processes={"web": process})).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await asyncio.sleep(20)
    assert "but no recovery kit" in (await web.get("/")).text
