"""The resource records in a backup, and their adaptation to the cluster that they are restored on."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.dumps import completion_entry
from controller.admin.backup.inventory import inventory_values, restorable_inventory, switch_variables
from controller.admin.backup.restore import ClusterRestore
from controller.admin.backup.restore_resources import AppResourceRestore, ClusterResourceRestore, saved_inventory
from controller.admin.backup.selection import BackupRecord, portable_records
from controller.admin.rootcommand import RootClients
from controller.appliances import store_keys
from controller.model.apps import APPLIANCE_META_KEY, App, DeletedApp, NewApp
from controller.model.resources import BACKUP_PROVIDER, CopySource, Inventory, VolumeBackupPolicy
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.client import Services, Store
from discovery.wire.errors import Conflict
from hostd.client import HostClient
from hostd.tables import INTERNAL_ROUTES, REDUNDANT_VOLUMES, VOLUMES
from router.tables import POLICIES, ROUTES_PREFIX, SETTINGS, SLEEP_STATES
from tests.controller.admin.support import APP_ID, DELETED_APP_ID, add_resource, key_value
from tests.controller.client import FullControllerClient
from tests.support.memory_store import MemoryDiscovery


@pytest.fixture
async def clients(discovery: MemoryDiscovery, raw_store: Store) -> AsyncIterator[RootClients]:
    async with HostClient("unix:///nonexistent") as hostd, Services(discovery.address) as services:
        yield RootClients(discovery.directory, hostd, raw_store, services)


def test_backup_keeps_active_databases_without_members_or_repositories() -> None:
    inventory = Inventory()
    repository = records.add_repository(inventory, records.add_appliance(inventory, BACKUP_PROVIDER).name)
    resource = add_resource(inventory, "main", {APP_ID: "REDIS_URL", DELETED_APP_ID: "REDIS_URL"})
    appliance = inventory.appliances[resource.appliance]
    inventory.appliances[appliance.name] = replace(
        appliance,
        members={3: "c"},
        last_member=3,
        repository=repository,
        former_repository="old",
        waiting_reason="c is down",
    )
    inventory.resources["removed"] = records.disabled(add_resource(inventory, "removed", {}))
    fork = add_resource(inventory, "fork", {APP_ID: "FORK_URL"})
    inventory.resources["fork"] = replace(fork, source=CopySource(resource="main"))
    policy = VolumeBackupPolicy(app_id=APP_ID, name="data", interval_s=60)
    inventory.volume_policies[f"{APP_ID}.data"] = replace(policy, repository=repository)
    excluded_keys = [
        store_keys.config_key(appliance.id),
        store_keys.patroni_prefix(appliance.id) + "initialize",
        tables.APPLIANCE_IMAGES.key("valkey"),
        VOLUMES.key(f"{appliance.id}.member-3"),
        tables.RESOURCE_ENV.key(APP_ID),
        INTERNAL_ROUTES.key(str(appliance.port)),
        REDUNDANT_VOLUMES.key(appliance.name),
    ]
    values = dict.fromkeys([tables.APPS.key(APP_ID), *excluded_keys], b"{}") | inventory_values(inventory)

    saved_records = portable_records([key_value(key, value) for key, value in values.items()])

    assert not {record.key for record in saved_records} & set(excluded_keys)
    saved = saved_inventory(saved_records)
    assert saved.resources == {"main": replace(resource, attachments={APP_ID: "REDIS_URL"})}
    assert (saved.appliances, list(saved.volume_policies.values())) == ({appliance.name: appliance}, [policy])
    restored = restorable_inventory(saved, ["main"], lambda: "new")
    assert restored.appliances == {appliance.name: replace(appliance, id="new")}


def test_restored_resources_never_share_a_variable_with_the_replaced_ones() -> None:
    inventory = Inventory()
    add_resource(inventory, "live", {APP_ID: "REDIS_URL", "other": "REDIS_URL"})
    add_resource(inventory, "fork", {APP_ID: "FORK_URL"})
    add_resource(inventory, "a", {APP_ID: "RESTORING_A_URL"})
    add_resource(inventory, "b", {APP_ID: "RESTORING_B_URL"})
    switch_variables(inventory, APP_ID, {"a": "REDIS_URL", "b": "FORK_URL"})
    assert {name: resource.attachments for name, resource in inventory.resources.items()} == {
        "live": {APP_ID: "LIVE_URL", "other": "REDIS_URL"},
        "fork": {APP_ID: "FORK_OLD_1_URL"},
        "a": {APP_ID: "REDIS_URL"},
        "b": {APP_ID: "FORK_URL"},
    }


async def test_removed_database_is_deleted_only_with_remove_apps(clients: RootClients) -> None:
    def add_removed(inventory: Inventory) -> None:
        inventory.resources["old"] = records.disabled(add_resource(inventory, "old", {}))

    await InventoryStore(clients.store).update(add_removed)
    with pytest.raises(Conflict, match="can still be recovered, including old"):
        await ClusterRestore(clients).remove_apps("backup", [], may_remove_apps=False)
    assert await clients.store.get(tables.CLUSTER_RESTORE.key()) is None
    await ClusterRestore(clients).remove_apps("backup", [], may_remove_apps=True)
    assert await InventoryStore(clients.store).read() == Inventory()


async def test_app_without_its_database_gets_no_jobs(clients: RootClients) -> None:
    other_key = tables.FORMATIONS.key(f"{'4' * 32}/release")
    job_records = [
        BackupRecord(other_key, b"{}"),
        BackupRecord(tables.FORMATIONS.key(f"{APP_ID}/release"), b"{}"),
        BackupRecord(tables.SCHEDULES.key(f"{APP_ID}/nightly"), b"{}"),
        BackupRecord(tables.DEPLOYMENTS.key("d" * 32), encode({"app_id": APP_ID})),
    ]
    await ClusterRestore(clients).start_apps(job_records, {APP_ID})
    assert [item.key for item in (await clients.store.range("/controller/desired/")).items] == [other_key]


async def test_trashed_app_is_protected_from_the_restore_of_another_backup(clients: RootClients) -> None:
    deleted = DeletedApp(app=App(id=APP_ID, name="shop"), deleted_at=1, deleted_by="", expires_in_s=1)
    await clients.store.put(tables.TRASH.key(APP_ID), encode(deleted))
    await clients.store.put(tables.CLUSTER_RESTORE.key(), b"another backup")
    with pytest.raises(Conflict, match=r"including shop \(deleted\)"):
        await ClusterRestore(clients).remove_apps("backup", [], may_remove_apps=False)


async def test_restore_writes_sleep_states_last_and_leaves_the_platform_keys_alone(clients: RootClients) -> None:
    sleep_key, policy_key = SLEEP_STATES.key(APP_ID), POLICIES.key(APP_ID)
    keys = (
        sleep_key,
        policy_key,
        SETTINGS.prefix,
        ROTATION_KEY,
        "/bootstrap/controller-key",
        tables.DEPLOYMENT_LOCKS.key(APP_ID),
    )
    await ClusterRestore(clients).write_records([BackupRecord(key, b"{}") for key in keys])
    await ClusterRestore(clients).start_apps([], [APP_ID])
    items = sorted((await clients.store.range("/")).items, key=lambda item: item.mod_revision)
    assert [item.key for item in items if item.key in keys] == [policy_key, sleep_key]


async def test_restore_deletes_database_servers_but_no_other_system_app(
    clients: RootClients, client: FullControllerClient, store: ControllerStore
) -> None:
    await store.create_app(App(id="router-id", name="router", meta={"system": "true"}))
    await store.create_app(App(id="db-id", name="db", meta={"system": "true", APPLIANCE_META_KEY: "redis"}))
    await client.create_app(NewApp(name="shop"))
    keys = (store_keys.patroni_prefix("db-id") + "leader", store_keys.config_key("db-id"), INTERNAL_ROUTES.key(str(1)))
    for key in keys:
        await store.raw.put(key, b"{}")
    await ClusterRestore(clients).remove_apps("backup", [], may_remove_apps=True)
    assert [app.name for app in await store.apps()] == ["router"]
    assert [key for key in (*keys, tables.TOMBSTONES.prefix, ROUTES_PREFIX) if (await store.raw.range(key)).items] == []


async def test_volume_policies_are_restored_for_one_app_or_for_all(clients: RootClients) -> None:
    policies = {f"{id}.{name}": VolumeBackupPolicy(app_id=id, name=name, interval_s=60) for id in "ab" for name in "xy"}
    saved, inventory = Inventory(volume_policies=policies), InventoryStore(clients.store)
    newer = {"a.x": replace(policies["a.x"], interval_s=90)}
    await inventory.update(lambda current: current.volume_policies.update(newer))
    await inventory.update(lambda current: add_resource(current, "detached", {}))
    app_restore = AppResourceRestore(clients, App(id="a", name="shop"), saved, "backup", ())
    for name in ("detached", "purged"):
        with pytest.raises(Conflict, match="removed during the restore"):
            await app_restore.attach({name: "REDIS_URL"})
    await app_restore.attach({})
    assert (await inventory.read()).volume_policies == newer | {"a.y": policies["a.y"]}

    cluster_restore = ClusterResourceRestore(
        clients, [BackupRecord(*item) for item in inventory_values(saved).items()], ()
    )
    await cluster_restore.create()
    await cluster_restore.finish()
    assert (await inventory.read()).volume_policies == policies


async def test_copied_password_is_outdated_unless_its_variable_is_overridden(clients: RootClients) -> None:
    saved = Inventory()
    own, other = (add_resource(saved, id, {id: "REDIS_URL"}).database.logins[0].password for id in "ab")
    add_resource(saved, "c", {"a": "SECOND_URL"})
    app_restore = AppResourceRestore(
        clients, App(id="a", name="shop"), saved, "backup", [completion_entry(name) for name in "abc"]
    )
    assert app_restore.outdated_variables({"REDIS_URL": own, "COPY": own, "OTHER": other}) == ["COPY"]
