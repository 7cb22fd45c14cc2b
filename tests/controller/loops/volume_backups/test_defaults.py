"""Volumes that are backed up without being asked for."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY
from controller.model.forks import ForkSettings
from controller.model.recovery_kit import KitSettings
from controller.model.volume_backups import NewVolumeBackupPolicy
from controller.state.store import ControllerStore
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_controller
from tests.controller.loops.volume_backups.support import volume_backup_service
from tests.controller.state.fleet.volume_support import FakeCluster, deploy_shop
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.support.memory_store import MemoryDiscovery


async def intervals_s(store: ControllerStore) -> list[float]:
    await asyncio.sleep(5)
    return [policy.interval_s for policy in (await tables.VOLUME_POLICIES.list(store.raw)).complete().values()]


async def test_compose_volume_is_backed_up_until_its_owner_opts_out(
    discovery: MemoryDiscovery, cluster: FakeCluster, store: ControllerStore
) -> None:
    service = volume_backup_service(store)
    async with (
        running_controller(discovery) as controller,
        FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY) as client,
    ):
        shop = await deploy_shop(client, cluster)
        assert await intervals_s(store) == []
        await store.change_app(shop.id, lambda app: replace(app, meta={COMPOSE_PROJECT_META_KEY: "shop"}))
        assert await intervals_s(store) == [3600]
        await service.disable(shop, "data")
    async with running_controller(discovery):
        assert await intervals_s(store) == []
        await service.enable(shop, "data", NewVolumeBackupPolicy(interval_s=120))
        assert await intervals_s(store) == [120]
        assert await store.raw.get(tables.VOLUME_BACKUP_OPT_OUTS.key(f"{shop.id}.data")) is None


async def test_recovery_kit_covers_every_app(
    client: FullControllerClient, cluster: FakeCluster, store: ControllerStore
) -> None:
    await deploy_shop(client, cluster)
    assert await intervals_s(store) == []
    await tables.RECOVERY_KIT.put(store.raw, "", KitSettings(recipient="", mac_key=b""))
    assert await intervals_s(store) == [3600]


async def test_fork_gets_no_default_backups(
    client: FullControllerClient, cluster: FakeCluster, store: ControllerStore
) -> None:
    shop = await deploy_shop(client, cluster)
    await store.change_app(shop.id, lambda app: replace(app, fork=ForkSettings(id=shop.id, is_ready=True)))
    await asyncio.sleep(1)
    await tables.RECOVERY_KIT.put(store.raw, "", KitSettings(recipient="", mac_key=b""))
    assert await intervals_s(store) == []
