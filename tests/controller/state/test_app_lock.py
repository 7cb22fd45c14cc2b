"""What keeps an app busy, who waits for it and how it ends, with a real controller."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller import tables
from controller.cli.main import flynn as flynn_command
from controller.client.asynchronous import ControllerClient
from controller.loops.scheduler.volume_manager import VolumeManager
from controller.model.apps import RestoreJournal
from controller.model.changes import AppHold, Change
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.deployments import NewRestart
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.errors import DeploymentInProgress
from controller.model.releases import ReleaseRef
from controller.model.volume_backups import NewVolumeRestore
from controller.server.changes.engine.records import cancel_change
from controller.state.app_lock import LEASE_TTL_S, hold_app_lock
from discovery.client import Store
from discovery.kit.cli import run_cli
from discovery.wire.errors import ServiceError
from hostd.tables import VOLUMES
from hostd.types.limits import MIB
from tests.controller.cli.conftest import home as home
from tests.controller.conftest import KEY
from tests.controller.loops.volume_backups.support import BackedUpShop
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.server.changes.helpers import outcome_of, output_of
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time

HOLD = AppHold(app_ids=("shop",), description="a restore")


async def start_deployment(shop: BackedUpShop) -> None:
    shop.cluster.two.start_delay_s = 100
    await shop.client.send(RESTART_JOBS("shop", body=NewRestart()))


async def start_move(shop: BackedUpShop) -> None:
    await shop.client.move_volume("shop", "data", "one")


async def start_resize(shop: BackedUpShop) -> None:
    await shop.cluster.stop_node_two()
    name = f"{shop.app.id}.data"
    await VOLUMES.update(shop.store.raw, name, lambda volume: volume and replace(volume, growing_to_bytes=9000 * MIB))


async def start_volume_restore(shop: BackedUpShop) -> None:
    await shop.service.restore(shop.app, "data", NewVolumeRestore())


async def interrupt_app_restore(shop: BackedUpShop) -> None:
    journal = RestoreJournal(backup_id="1", is_committed=True)
    await tables.RESTORE_JOURNALS.put(shop.store.raw, shop.app.id, journal)


WORK = {
    "the deployment in progress": start_deployment,
    "the move of volume data": start_move,
    "the resize of volume data": start_resize,
    "the restore of volume data": start_volume_restore,
    "an interrupted `hostd restore`": interrupt_app_restore,
}


@pytest.fixture(autouse=True)
def endless_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VolumeManager, "_supervise_moves", lambda *_: None)


async def set_variable(shop: BackedUpShop) -> Change:
    return await shop.client.send(PATCH_CONFIG("shop", body=ConfigPatch(env=EnvEdit(values={"A": "1"}))))


async def refusal_of(shop: BackedUpShop) -> DeploymentInProgress | None:
    """Send a request that takes the lock, and changes nothing."""
    release_id = (await shop.client.app("shop")).release_id
    try:
        await shop.client.send(SET_CURRENT_RELEASE("shop", body=ReleaseRef(release_id=release_id)))
    except DeploymentInProgress as refusal:
        return refusal
    return None


@pytest.mark.parametrize("holder", WORK)
async def test_requests_commands_and_changes_wait_for_the_same_work(shop: BackedUpShop, holder: str) -> None:
    await WORK[holder](shop)
    refusal = await refusal_of(shop)
    assert refusal
    assert refusal.waiting_notice.startswith(f"Waiting for {holder}")
    assert refusal.remedies[0].command in refusal.waiting_notice
    with pytest.raises(DeploymentInProgress) as root_refusal:
        async with hold_app_lock(shop.store.raw, replace(HOLD, app_ids=(shop.app.id,)), timeout_s=0):
            pass
    assert root_refusal.value.waiting_notice == refusal.waiting_notice
    change = await set_variable(shop)
    await asyncio.sleep(30)
    assert len(await shop.client.releases("shop")) == 1
    await cancel_change(shop.store.raw, change.id)
    assert refusal.waiting_notice in await output_of(shop.client, change)
    await shop.client.send(DELETE_APP("shop", query={"volumes": ""}))


async def test_restore_that_cannot_be_resumed_leaves_the_app_idle(shop: BackedUpShop) -> None:
    await tables.RESTORE_JOURNALS.put(shop.store.raw, shop.app.id, RestoreJournal(backup_id="1"))
    assert not await refusal_of(shop)
    await interrupt_app_restore(shop)
    await shop.store.change_app(shop.app.id, lambda app: replace(app, meta={"modified": "true"}))
    assert not await refusal_of(shop)


async def test_offered_commands_end_a_waiting_change_and_a_stuck_move(shop: BackedUpShop, home: Path) -> None:
    async def run(*args: str) -> int:
        with real_time():
            return await asyncio.to_thread(run_cli, flynn_command, list(args))

    assert await run("cluster", "add", "default", shop.url, KEY) == 0
    await start_move(shop)
    await set_variable(shop)
    for subcommand in ("change cancel", "volume move"):
        refusal = await refusal_of(shop)
        assert refusal
        assert subcommand in refusal.remedies[0].command
        await run(*refusal.remedies[0].command.split()[1:])
    assert not await refusal_of(shop)


async def test_restore_that_does_not_finish_ends_when_the_backups_are_disabled(shop: BackedUpShop) -> None:
    await start_volume_restore(shop)
    change = await set_variable(shop)
    await shop.service.disable(shop.app, "data")
    assert not (await outcome_of(shop.client, change)).error


async def test_client_waits_for_the_lock_and_names_its_holder_once(shop: BackedUpShop) -> None:
    lines: list[str] = []
    async with ControllerClient(shop.url, KEY, report_wait=lines.append) as client:
        async with hold_app_lock(shop.store.raw, replace(HOLD, app_ids=(shop.app.id,)), timeout_s=0):
            restart = asyncio.ensure_future(client.send(RESTART_JOBS("shop", body=NewRestart())))
            await asyncio.sleep(60)
            assert not restart.done()
        await restart
    assert lines == ["Waiting for a restore"]


async def test_operation_stops_when_its_lease_has_ended(raw_store: Store) -> None:
    async def operate() -> None:
        async with hold_app_lock(raw_store, HOLD, timeout_s=0):
            (stored,) = (await raw_store.range(tables.APP_HOLDS.prefix)).items
            await raw_store.lease_revoke(stored.lease)
            await asyncio.sleep(LEASE_TTL_S / 2)

    with pytest.raises(ServiceError, match="a restore was stopped") as failure:
        await operate()
    assert failure.value.code == "app_lock_lost"


async def test_operation_outlasts_a_short_outage_and_stops_before_a_long_one_ends_its_lease(
    discovery: MemoryDiscovery, raw_store: Store
) -> None:
    cut_off_for_s = 0

    async def operate() -> None:
        nonlocal cut_off_for_s
        async with hold_app_lock(raw_store, HOLD, timeout_s=0):
            discovery.pause()
            await asyncio.sleep(LEASE_TTL_S / 2)
            discovery.resume()
            await asyncio.sleep(LEASE_TTL_S)
            discovery.pause()
            while cut_off_for_s < LEASE_TTL_S:
                await asyncio.sleep(1)
                cut_off_for_s += 1

    with pytest.raises(ServiceError, match="a restore was stopped"):
        await operate()
    discovery.resume()
    assert cut_off_for_s >= LEASE_TTL_S / 2
