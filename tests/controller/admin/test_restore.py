"""A cluster restore from a backup file, without the restart of the platform."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from msgspec.json import encode

from controller import tables
from controller.admin.backup import archive
from controller.admin.backup.dumps import dump_entry
from controller.admin.backup.inventory import inventory_values
from controller.admin.backup.records import as_request_body
from controller.admin.backup.restore import ClusterRestore, restore
from controller.admin.backup.restore_app import restore_app
from controller.admin.backup.selection import BackupRecord
from controller.admin.rootcommand import BLOBSTORE_SERVICE
from controller.model.apps import App
from controller.model.resources import Inventory
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import Conflict, Invalid, Unavailable
from tests.controller.admin.support import add_resource
from tests.support.memory_store import MemoryDiscovery

SHOP, BLOG = App(id="a" * 32, name="shop"), App(id="b" * 32, name="blog")


@pytest.fixture
async def run_dir(discovery: MemoryDiscovery, raw_store: Store, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the run directory of an empty cluster. The steps that deploy the platform's apps do nothing."""

    async def skip_step(*args: object, **options: object) -> None:
        pass

    monkeypatch.setattr(ClusterRestore, "restart_controller", skip_step)
    monkeypatch.setattr(ClusterRestore, "restart_platform", skip_step)
    monkeypatch.setattr(ClusterRestore, "install_dashboard", skip_step)
    await raw_store.put(tables.BOOTSTRAP_OUTPUTS.key("blobstore-key"), encode({"value": "key"}))
    async with Services(discovery.address) as services:
        instance = Instance(service=BLOBSTORE_SERVICE, id="one", host="127.0.0.1", port=1)
        await services.register(instance, lease=await raw_store.lease_grant(3600))
    return discovery.directory


def job_keys(app: App) -> set[str]:
    """Return the keys that make the controller start the app's jobs."""
    return {tables.FORMATIONS.key(f"{app.id}/release"), tables.SCHEDULES.key(f"{app.id}/nightly")}


async def stored_job_keys(store: Store) -> set[str]:
    return {item.key for item in (await store.range("/")).items} & (job_keys(SHOP) | job_keys(BLOG))


async def write_backup(path: Path, inventory: Inventory, entries: Sequence[str] = ()) -> Path:
    """Write a backup of the apps `shop` and `blog`."""
    values = inventory_values(inventory)
    for app in (SHOP, BLOG):
        values |= {tables.APPS.key(app.id): encode(app), **dict.fromkeys(job_keys(app), b"{}")}
    lines = (msgspec.json.encode(BackupRecord(key, value)) + b"\n" for key, value in values.items())
    with path.open("wb") as file:
        writer = archive.BackupWriter(file)
        await writer.add("store", as_request_body(lines))
        for entry in entries:
            writer.add_empty(entry)
        writer.finish()
    return path


@pytest.mark.parametrize("entries", [[], [dump_entry("orders")]], ids=["no-dump", "truncated-dump"])
async def test_app_whose_database_is_not_restored_is_reported_and_not_started(
    run_dir: Path, raw_store: Store, tmp_path: Path, entries: list[str]
) -> None:
    inventory = Inventory()
    add_resource(inventory, "orders", {SHOP.id: "REDIS_URL"})
    backup = await write_backup(tmp_path / "backup", inventory, entries)
    with pytest.raises(Unavailable, match="shop: database orders was not restored") as failure:
        await restore(run_dir, backup, may_remove_apps=False)
    assert "blog" not in failure.value.message
    assert await stored_job_keys(raw_store) == job_keys(BLOG)
    assert {app.name for app in await ControllerStore(raw_store).apps()} == {"shop", "blog"}
    assert await InventoryStore(raw_store).read() == Inventory()
    assert await raw_store.get(tables.CLUSTER_RESTORE.key()) is None


async def test_finished_restore_starts_every_app_and_is_not_repeated(
    run_dir: Path, raw_store: Store, tmp_path: Path
) -> None:
    backup = await write_backup(tmp_path / "backup", Inventory())
    await restore(run_dir, backup, may_remove_apps=False)
    assert await stored_job_keys(raw_store) == job_keys(SHOP) | job_keys(BLOG)
    restored_items = (await raw_store.range("/")).items
    with pytest.raises(Conflict, match="already has apps"):
        await restore(run_dir, backup, may_remove_apps=False)
    assert (await raw_store.range("/")).items == restored_items


async def test_restore_that_fails_to_upload_data_starts_no_app(run_dir: Path, raw_store: Store, tmp_path: Path) -> None:
    await raw_store.delete(tables.BOOTSTRAP_OUTPUTS.key("blobstore-key"))
    with pytest.raises(Unavailable, match="blob store"):
        await restore(run_dir, await write_backup(tmp_path / "backup", Inventory()), may_remove_apps=False)
    assert await stored_job_keys(raw_store) == set()
    assert await raw_store.get(tables.CLUSTER_RESTORE.key()) is not None


async def test_truncated_backup_changes_nothing(run_dir: Path, raw_store: Store, tmp_path: Path) -> None:
    backup = await write_backup(tmp_path / "backup", Inventory())
    backup.write_bytes(backup.read_bytes()[:-50])
    items_before = (await raw_store.range("/")).items
    with pytest.raises(Invalid):
        await restore(run_dir, backup, may_remove_apps=True)
    assert (await raw_store.range("/")).items == items_before


async def test_drill_has_no_schedules_and_refuses_what_would_end_it(
    run_dir: Path, raw_store: Store, tmp_path: Path
) -> None:
    backup = await write_backup(tmp_path / "backup", Inventory())
    await raw_store.put(tables.ALERT_CHANNELS.key("from-an-earlier-restore"), b"{}")
    await restore(run_dir, backup, may_remove_apps=False, is_drill=True)
    assert (await tables.APPS.list(raw_store)).names() == {SHOP.id, BLOG.id}
    assert not (await tables.SCHEDULES.list(raw_store)).names() | (await tables.ALERT_CHANNELS.list(raw_store)).names()
    with pytest.raises(Conflict, match="is a drill"):
        await restore_app(run_dir, backup, "shop", may_overwrite=True)
