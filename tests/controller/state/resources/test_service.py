"""The operations of the resource API. No server runs, so the tests write its reports."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest
from msgspec import UNSET
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.errors import ResourceNotFound, ResourceNotReady
from controller.model.releases import Release, expand_references
from controller.model.resources import (
    RETENTION_S,
    Appliance,
    ApplianceResize,
    BackupHistory,
    BackupReport,
    CopySource,
    Inventory,
    MemberReport,
    NewAttachment,
    NewResource,
    NewResourceJob,
    Resource,
    StoredBackup,
    Verification,
)
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.service import ResourceService
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Conflict, Invalid
from hostd.tables import VOLUMES
from hostd.types.network import INTERNAL_ROUTER_PORTS, PROXY_PORTS, READ_PORT_OFFSET
from hostd.types.volumes import VolumeRecord
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.state.resources.inventories import BUCKET, add_appliance, applied_status

READ_ENV = {"READ_URL": "${{DATABASE_URL.read_url}}"}
POSTGRES = NewResource(provider="postgres")


@dataclass
class ShopDatabase:
    """The app `shop` and its resource `shop-db`, which is on a shared server."""

    service: ResourceService
    store: ControllerStore
    app: App

    async def record(self) -> Resource:
        return (await self.service.inventory.read()).resources["shop-db"]

    async def server(self) -> Appliance:
        return (await self.service.inventory.read()).appliances[(await self.record()).appliance]

    async def report(self, name: str, value: object) -> None:
        await self.store.raw.put(store_keys.appliance_prefix((await self.server()).id) + name, encode(value))

    async def apply(self) -> None:
        await self.report("databases", applied_status(await self.record()).databases)

    async def password(self) -> str:
        """Return the app's password, which its read-only URL must have too."""
        env = await self.store.resource_env(self.app.id)
        url = urlsplit(expand_references(READ_ENV, env)["READ_URL"])
        assert (url.password, url.port) == (env["PGPASSWORD"], int(env["PGPORT"]) + READ_PORT_OFFSET)
        return env["PGPASSWORD"]


@pytest.fixture
async def shop(controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore) -> ShopDatabase:
    shop = ShopDatabase(controller.backend.resources, store, await client.create_app(NewApp(name="shop")))
    await shop.service.add(shop.app, replace(POSTGRES, name="shop-db"))
    await shop.report("members/1", MemberReport(job_id="x", role="primary"))
    await shop.apply()

    def mark_ready(current: Inventory) -> None:
        current.resources["shop-db"] = replace(record, ready_at=record.created_at)

    record = await shop.record()
    await shop.service.inventory.update(mark_ready)
    return shop


async def test_app_gets_a_new_password_only_after_the_server_accepts_it(shop: ShopDatabase) -> None:
    with pytest.raises(ResourceNotReady):
        await shop.service.add_login("shop-db")
    old, new = (await shop.record()).database.logins
    assert await shop.password() == old.password
    await shop.apply()
    async with asyncio.TaskGroup() as group:
        rotation = group.create_task(shop.service.add_login("shop-db"))
        await asyncio.sleep(1)
        await shop.apply()
    assert (rotation.result().is_rotating, await shop.password()) == (True, new.password)
    assert (await shop.record()).database.logins == (new, old)
    with pytest.raises(ResourceNotReady):
        await shop.service.revoke_old_login("shop-db")
    await shop.apply()
    assert not (await shop.service.revoke_old_login("shop-db")).is_rotating
    assert (await shop.record()).database.logins == (new,)


async def test_removed_resource_is_recovered_and_displaces_another_only_on_request(shop: ShopDatabase) -> None:
    service, app, other, password = shop.service, shop.app, App(id="other", name="other"), await shop.password()
    with pytest.raises(ResourceNotFound):
        await service.detach(other, "shop-db")
    with pytest.raises(ResourceNotFound):
        await service.start_job(other, "shop-db", NewResourceJob(operation="dump"))
    for _ in range(2):
        assert (await service.detach(app, "shop-db")).expires_in_s == RETENTION_S
    assert [len(await service.list_resources(owner)) for owner in (app, other)] == [1, 0]
    assert await shop.store.resource_env(app.id) == {}
    with pytest.raises(Conflict, match="state removed"):
        await service.request_backup("shop-db")
    with pytest.raises(Conflict, match="state removed"):
        await service.add(app, replace(POSTGRES, source=CopySource(resource="shop-db")))

    second = await service.add(app, POSTGRES, attachments_max=1)
    assert (second.appliance, second.is_dedicated) == ((await shop.server()).name, False)
    with pytest.raises(Conflict, match="already has 1"):
        await service.add(app, replace(POSTGRES, variable="MORE_URL"), attachments_max=1)
    with pytest.raises(Conflict, match="is set by resource shop-postgres"):
        await service.attach(app, "shop-db", NewAttachment())
    for may_displace in (True, False):
        info = await service.attach(app, "shop-db", NewAttachment(may_displace=may_displace))
        assert (info.state, info.expires_in_s, await shop.password()) == ("ready", 0, password)
    assert (await service.get(second.name)).attachments == {"shop": "SHOP_POSTGRES_URL"}


async def test_backup_requests_are_pending_until_reported_and_restores_stay_within_the_history(
    shop: ShopDatabase,
) -> None:
    service, now_s = shop.service, clock.now_s()
    assert await service.backups("shop-db") == BackupReport(
        destination="node one", shares_disk=True, is_backup_pending=True
    )
    with pytest.raises(Conflict, match="no usable backup"):
        await service.request_verification("shop-db")
    history = BackupHistory(repository=(await shop.server()).repository, error="full")
    await shop.report("backups", history)
    assert await service.backups("shop-db") == BackupReport(destination="node one", shares_disk=True, error="full")
    backups = (StoredBackup(id="1", kind="full", finished_at=now_s),)
    await shop.report("backups", replace(history, backups=backups, error="", restorable_until_at=7))
    report = await service.request_verification("shop-db")
    assert (report.backups, report.restorable_until_at, report.is_backup_pending, report.is_verification_pending) == (
        backups,
        7,
        False,
        True,
    )
    assert (await shop.server()).verification_request
    assert (await service.request_backup("shop-db")).is_backup_pending

    await asyncio.sleep(2)
    source = CopySource(resource="shop-db", is_from_backup=True, target_at=now_s + 1)
    for target_at in (now_s - 0.5, now_s + 86400):
        with pytest.raises(Invalid, match="cannot be restored to"):
            await service.add(shop.app, replace(POSTGRES, source=replace(source, target_at=target_at)))
    copy = await service.add(shop.app, replace(POSTGRES, source=source, is_dedicated=True))
    assert (copy.attachments, copy.is_dedicated) == ({"shop": "SHOP_POSTGRES_URL"}, True)
    with pytest.raises(Conflict, match="has not succeeded"):
        await service.attach(shop.app, copy.name, NewAttachment(may_displace=True))

    with pytest.raises(Conflict, match="the cluster has no S3 bucket"):
        await service.backup_keys()
    for is_draining, destination in ((True, "node one"), (False, f"S3 bucket {BUCKET.url}")):
        await shop.store.raw.put(
            tables.BUCKET.key(), encode({"access": encode(replace(BUCKET, is_draining=is_draining)).decode()})
        )
        await shop.apply()
        await asyncio.sleep(1)
        report = await service.backups("shop-db")
        assert (report.destination, report.is_in_bucket) == (destination, not is_draining)


async def test_invalid_requests_and_variables_of_the_release_are_refused(
    shop: ShopDatabase, client: FullControllerClient
) -> None:
    release = await new_release(client, shop.app, env={"OWN_URL": "x", "DATABASE_URL": "overridden"})
    service, app = shop.service, replace(shop.app, release_id=release.id)
    assert (await service.add(app, POSTGRES)).name == "shop-db"
    for new, error in (
        (replace(POSTGRES, variable="OWN_URL"), Conflict),
        (replace(POSTGRES, variable="PATH"), Invalid),
        (replace(POSTGRES, name="nodash"), Invalid),
        (replace(POSTGRES, memory_bytes=2**30), Invalid),
        (replace(POSTGRES, memory_bytes=1, is_dedicated=True), Invalid),
    ):
        with pytest.raises(error):
            await service.add(app, new)
    with pytest.raises(Conflict, match="already sets OWN_URL"):
        await service.attach(app, "shop-db", NewAttachment(variable="OWN_URL"))
    with pytest.raises(Invalid, match="out of range"):
        await service.resize("shop-db", ApplianceResize(memory_bytes=1))
    with pytest.raises(Conflict, match="already has a primary"):
        await service.promote("shop-db")
    with pytest.raises(Conflict, match="no resource uses"):
        await service.request_image_update("redis")
    status = await service.request_image_update("postgres")
    assert (status.is_update_requested, status.error, status) == (True, "", await service.inventory.image("postgres"))


async def test_concurrent_update_of_the_inventory_is_not_lost(raw_store: Store) -> None:
    inventory, seen_counts = InventoryStore(raw_store), []

    async def add(current: Inventory) -> None:
        seen_counts.append(len(current.appliances))
        if len(seen_counts) == 1:
            await inventory.update(add_appliance)
        add_appliance(current)

    await inventory.update_async(add)
    assert len({appliance.port for appliance in (await inventory.read()).appliances.values()}) == 2


async def test_former_repository_permits_restores_back_to_the_creation_of_the_resource(shop: ShopDatabase) -> None:
    def move_repository(current: Inventory) -> None:
        current.appliances[server.name] = replace(
            server,
            former_repository=records.add_repository(current, current.resources[server.repository].appliance),
            verification=Verification(error="gap", start_error="no node", verified_at=5),
        )

    server, created_at = await shop.server(), (await shop.record()).created_at
    await shop.service.inventory.update(move_repository)
    report = await shop.service.backups("shop-db")
    assert (report.verification_error, report.verification_start_error, report.verified_at) == ("gap", "no node", 5)
    source = CopySource(resource="shop-db", is_from_backup=True)
    with pytest.raises(Conflict, match="the former one lacks its changes"):
        await shop.service.add(shop.app, replace(POSTGRES, source=source))
    await shop.report("members/1", MemberReport(job_id="x"))
    await shop.service.add(shop.app, replace(POSTGRES, source=source))
    await shop.report("members/1", MemberReport(job_id="x", role="primary"))
    backups = (StoredBackup(id="1", kind="full", finished_at=clock.now_s()),)
    await shop.report("backups", BackupHistory(repository=server.repository, backups=backups))
    await asyncio.sleep(2)
    await shop.service.add(shop.app, replace(POSTGRES, source=replace(source, target_at=created_at)))
    with pytest.raises(Invalid, match="no backup of that time"):
        await shop.service.add(shop.app, replace(POSTGRES, source=replace(source, target_at=created_at - 1)))


async def test_new_database_avoids_dedicated_servers_and_a_shared_one_that_lost_all_its_data(
    shop: ShopDatabase,
) -> None:
    server = replace(await shop.server(), members={1: "one", 2: "one"}, last_member=2)
    dedicated = await shop.service.add(shop.app, replace(POSTGRES, variable="OWN_URL", is_dedicated=True))
    await shop.store.raw.delete(store_keys.heartbeat_key(server.id, 1))
    await shop.service.inventory.update(lambda current: current.appliances.update({server.name: server}))
    for number, is_reused in ((1, True), (2, False)):
        volume = VolumeRecord(app_id=server.id, app_name=server.name, name=f"member-{number}", id=str(number) * 16)
        await shop.store.raw.put(
            VOLUMES.key(f"{server.id}.{volume.name}"), encode(replace(volume, host_id="one", state="missing"))
        )
        info = await shop.service.add(shop.app, replace(POSTGRES, variable=f"DB{number}_URL"))
        assert (info.appliance == server.name, info.is_dedicated, info.connections_max) == (is_reused, False, 50)
    assert dedicated.connections_max > 50


async def test_malformed_report_of_a_job_does_not_hide_the_others(raw_store: Store) -> None:
    report = MemberReport(job_id="job")
    for name, value in (("backups", b"{"), ("members/1", encode(report)), ("members/x", encode(report))):
        await raw_store.put(store_keys.appliance_prefix("id") + name, value)
    assert (await InventoryStore(raw_store).status("id")).members == {1: report}


async def test_only_copies_and_replaced_resources_are_spare(shop: ShopDatabase) -> None:
    async def used_names() -> list[str]:
        return [item.name for item in records.used_by(await service.inventory.read(), app.id)]

    service, app = shop.service, shop.app
    await service.add(app, replace(POSTGRES, name="analytics-db", variable="ANALYTICS_DB_URL"))
    await service.add(app, replace(POSTGRES, source=CopySource(resource="shop-db")))
    assert await used_names() == ["analytics-db", "shop-db"]
    for name, resource in (await service.inventory.read()).resources.items():  # Release 0.3.0 stored no mark.
        await shop.store.raw.put(tables.RESOURCES.key(name), encode(replace(resource, is_spare_for=UNSET)))
    assert await used_names() == ["analytics-db", "shop-db"]
    await service.add(app, replace(POSTGRES, name="logs-postgres", variable="LOGS_POSTGRES_URL"))
    await service.attach(app, "analytics-db", NewAttachment(may_displace=True))
    assert await used_names() == ["analytics-db", "logs-postgres"]
    await service.attach(app, "shop-db", NewAttachment(variable="SHOP_DB_URL"))
    assert await used_names() == ["analytics-db", "logs-postgres", "shop-db"]


async def test_read_only_url_and_the_257th_server_are_accepted(
    shop: ShopDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "INTERNAL_ROUTER_PORTS", INTERNAL_ROUTER_PORTS[len(PROXY_PORTS) :])
    inventory = InventoryStore(shop.store.raw)
    release = Release(id="r", app_id=shop.app.id, number=0, artifact_ids=(), env=READ_ENV)
    assert (await inventory.update(add_appliance)).port == PROXY_PORTS.stop
    await shop.store.create_release(release)
