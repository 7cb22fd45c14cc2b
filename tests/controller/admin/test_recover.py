"""The plan of `hostd recover`, and its wait for a busy app. tests/lab/test_lost_nodes.py runs the command."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup.dumps import RootControllerClient
from controller.admin.recover import find_abandoned, find_losses, restore_losses
from controller.admin.rootcommand import RootClients
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.deployments import NewRestart
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.volume_backups import NewVolumeBackupPolicy
from discovery.types import Instance
from hostd.tables import NODES, VOLUMES
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeRecord
from tests.controller.conftest import KEY
from tests.controller.loops.volume_backups.support import BackedUpShop
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.state.fleet.volume_support import mounted_volumes
from tests.support.waiting import async_wait_until


def test_plan_names_all_data_that_is_neither_copied_nor_recovered() -> None:
    places = [
        ("shop", "uploads", "a"),
        ("shop", BUILD_CACHE_VOLUME, "a"),
        ("deleted", "uploads", "a"),
        ("blog", "uploads", "b"),
        ("postgres-1", "member-1", "a"),
        ("postgres-1", "member-2", "b"),
        ("mysql-1", "member-1", "a"),
        ("mysql-2", "member-1", "a"),
    ]
    volumes = [
        VolumeRecord(app_id=app, app_name=app, name=name, id="id", host_id=node, state="ready")
        for app, name, node in places
    ]
    recovered = {("shop", "uploads"), ("mysql-1", "")}
    assert find_abandoned(volumes, "a", recovered) == ["volume uploads of app deleted", "database server mysql-2"]


@pytest.mark.parametrize("work", ["change", "restart", "resize"])
async def test_volume_is_recovered_although_its_app_is_stuck_on_the_lost_node(
    shop: BackedUpShop, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], work: str
) -> None:
    await shop.service.enable(shop.app, "data", NewVolumeBackupPolicy(has_failover=False))
    shop.cluster.two.start_delay_s = 3600
    if work == "restart":
        await shop.client.send(RESTART_JOBS("shop", body=NewRestart()))
    if work == "resize":
        await shop.cluster.stop_node_two()
        name = f"{shop.app.id}.data"
        await VOLUMES.update(shop.store.raw, name, lambda item: item and replace(item, growing_to_bytes=9000 * MIB))
    if work != "restart":
        await shop.client.send(PATCH_CONFIG("shop", body=ConfigPatch(env=EnvEdit(values={"A": "1"}))))
    await asyncio.sleep(10)
    await shop.cluster.stop_node_two()
    await NODES.delete(shop.store.raw, "two")

    # This controller has no certificate, so it is registered here with a plain URL.
    await tables.BOOTSTRAP_OUTPUTS.put(shop.store.raw, "controller-key", {"value": KEY})
    monkeypatch.setattr(Instance, "https_url", shop.url)
    monkeypatch.setattr(RootClients, "service_peer", lambda *_: None)
    async with rootcommand.connect(shop.discovery.directory) as clients:
        instance = Instance(service="controller", id="one", host="127.0.0.1", port=1)
        await clients.services.register(instance, lease=await clients.store.lease_grant(3600))
        client = RootControllerClient(clients)
        losses = await find_losses(client, [shop.app], "two")
        recovery = asyncio.ensure_future(restore_losses(client, losses, "two"))

        async def is_requested() -> bool:
            return recovery.done() or "restore" in (await shop.report()).pending

        await async_wait_until("the restore is requested", is_requested, 900)
        assert not recovery.done(), capsys.readouterr().out
        await shop.finish("restore")
        assert await recovery == 0
    assert ("flynn change cancel" in capsys.readouterr().out) == (work != "restart")
    await async_wait_until("the app runs on node one", lambda: mounted_volumes(shop.cluster.one), 300)
