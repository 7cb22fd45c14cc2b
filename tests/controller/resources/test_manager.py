"""The resource manager in a real controller and store. The host is fake, so the tests write the members' reports."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.resources import background, inventory, manager, planning, store_keys
from controller.resources.inventory import InventoryStore
from controller.resources.types import (
    Appliance,
    ApplianceResize,
    BackupHistory,
    CopySource,
    ImageStatus,
    Inventory,
    MemberReport,
    NewAttachment,
    NewResource,
    ResourceInfo,
    StoredBackup,
)
from controller.state.bucket import BUCKET_KEY
from controller.state.store import ControllerStore, encode
from controller.types import NewApp
from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.http.client import HttpClient
from hostd.errors import ImageNotFound
from hostd.types import MIB, Job, LayerRef
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.resources.inventories import add_appliance, add_resource, applied_status
from tests.controller.resources.test_volume_backups import BUCKET
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


class ManagedServers:
    """PostgreSQL appliances whose members are all on the one fake host."""

    client: FullControllerClient
    image: ImageStatus

    def __init__(self, discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore) -> None:
        self.discovery, self.host, self.store = discovery, host, store
        self.inventory, self.leader = InventoryStore(store.raw), AsyncExitStack()
        self.pass_count = 0

    async def start_leader(self) -> None:
        controller = await self.leader.enter_async_context(running_controller(self.discovery))
        client = FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY)
        self.client = await self.leader.enter_async_context(client)

    async def add(self, name: str, member_count: int = 1) -> Appliance:
        def add(current: Inventory) -> Appliance:
            appliance = add_appliance(current)
            add_resource(current, appliance, name, attachments={})
            return appliance

        appliance = await self.inventory.update(add)
        await self.change(appliance, members=dict.fromkeys(range(1, member_count + 1), "one"), last_member=member_count)
        await async_wait_until("the members run", lambda: len(self.jobs(appliance)) == member_count)
        return (await self.inventory.read()).appliances[appliance.name]

    async def change(self, appliance: Appliance, **changes: Any) -> None:
        name = appliance.name
        await self.inventory.update(lambda i: i.appliances.update({name: replace(i.appliances[name], **changes)}))

    async def report(self, appliance: Appliance, number: int, **fields: Any) -> None:
        await self.store.raw.put(
            store_keys.heartbeat_key(appliance.id, number), encode(MemberReport(job_id="x", **fields))
        )

    def jobs(self, appliance: Appliance) -> dict[str, Job]:
        jobs = [job for job in self.host.up_jobs() if job.spec.labels["app"] == appliance.id]
        return {job.spec.labels.get("type", ""): job for job in jobs}

    async def finish_pass(self) -> None:
        """Return once a pass that began after the call has ended."""
        count = self.pass_count

        async def has_ended() -> bool:
            await self.store.raw.put(store_keys.APPLIANCE_DATA_PREFIX + "unknown/key", b"")
            return self.pass_count >= count + 3

        await async_wait_until("a pass has ended", has_ended)


@pytest.fixture
async def servers(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ManagedServers]:
    servers, plan = ManagedServers(discovery, host, store), planning.plan

    def count_pass(current: Inventory, observed: planning.PlanningInput) -> None:
        servers.pass_count += 1
        plan(current, observed)

    monkeypatch.setattr(planning, "plan", count_pass)
    monkeypatch.setattr(manager, "RESYNC_INTERVAL_S", 600.0)
    await store.raw.put(BUCKET_KEY, encode({"access": encode(BUCKET).decode()}))
    async with servers.leader:
        await servers.start_leader()
        release = await new_release(servers.client, await servers.client.create_app(NewApp(name="platform")))
        await store.change_app(release.app_id, lambda app: replace(app, release_id=release.id))
        await store.raw.put("/controller/app_names/controller", release.app_id.encode())
        servers.image = ImageStatus(artifact_id=release.artifact_ids[0])
        await servers.inventory.set_image("postgres", servers.image)
        yield servers


async def test_only_relevant_jobs_start_a_pass_which_reads_the_inventory_once(
    servers: ManagedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    appliance, decode, reads = await servers.add("db"), inventory.decode_inventory, []

    def count_read(items: Iterable[tuple[str, bytes]]) -> Inventory:
        reads.append(items)
        return decode(items)

    async def is_idle() -> bool:
        count_before = servers.pass_count
        await asyncio.sleep(1)  # No event marks the last of the passes that the new appliance causes.
        return servers.pass_count == count_before

    await running_app(servers.client, servers.host, name="first")
    await async_wait_until("the manager is idle", is_idle)
    count = servers.pass_count
    await running_app(servers.client, servers.host, name="second")
    await servers.store.raw.put(store_keys.config_key(appliance.id), b"{}")
    assert await is_idle()
    assert servers.pass_count == count
    monkeypatch.setattr(inventory, "decode_inventory", count_read)
    servers.host.end(servers.jobs(appliance)["member-1"].spec.id)
    await async_wait_until("the member's exit starts a pass", lambda: servers.pass_count > count)
    await async_wait_until("each pass has read once", lambda: len(reads) == servers.pass_count - count)


async def test_add_responds_when_the_server_reports_the_database(servers: ManagedServers) -> None:
    async def is_recorded() -> bool:
        return "shop-postgres" in (await servers.inventory.read()).resources

    appliance = await servers.add("db")
    await servers.change(appliance, is_shared=True)
    await servers.report(appliance, 1, role="primary")
    await servers.client.create_app(NewApp(name="shop"))
    async with HttpClient(servers.client.address, key=KEY) as http, asyncio.TaskGroup() as group:
        new = NewResource(provider="postgres")
        response = group.create_task(http.request("POST", "/apps/shop/resources", into=ResourceInfo, body=new))
        await async_wait_until("the resource is recorded", is_recorded)
        await servers.finish_pass()
        assert not response.done()
        status = applied_status((await servers.inventory.read()).resources["shop-postgres"])
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
        # Sooner than ADD_TIMEOUT_S, after which the request would be answered anyway.
        assert (await asyncio.wait_for(response, 0.5)).state == "ready"


async def test_image_is_rebuilt_only_for_a_new_failure_of_its_current_build(servers: ManagedServers) -> None:
    job = servers.jobs(await servers.add("db"))["member-1"]

    def fail(id: str, layers: tuple[LayerRef, ...]) -> None:
        spec, error = replace(job.spec, id=id, layers=layers), ImageNotFound("no layer").to_body()
        servers.host.emit("ended", replace(job, spec=spec, status="failed", error=error, ended_at=clock.now_s()))

    fail("former-build", (LayerRef(digest="sha256:" + "b" * 64, size_bytes=1),))
    await servers.finish_pass()
    assert await servers.inventory.image("postgres") == servers.image
    fail("current-build", job.spec.layers)
    await servers.finish_pass()
    await async_wait_until("the image is rebuilt", lambda: has_failed_build(servers))
    await servers.leader.aclose()
    await servers.inventory.set_image("postgres", servers.image)
    await servers.start_leader()
    await servers.finish_pass()
    assert await servers.inventory.image("postgres") == servers.image


async def test_hanging_test_restore_fails_and_the_next_one_starts(
    servers: ManagedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "VERIFICATION_TIMEOUT_MIN_S", 0.3)
    for appliance in (await servers.add("first"), await servers.add("second")):
        backups = (StoredBackup(id="1", kind="full", finished_at=1),)
        history = BackupHistory(backups=backups, repository=appliance.repository)
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "backups", encode(history))
        await servers.report(appliance, 1, role="primary")

    async def have_failed() -> bool:
        appliances = (await servers.inventory.read()).appliances.values()
        return all("did not finish" in appliance.verification.error for appliance in appliances)

    await async_wait_until("both test restores have failed", have_failed)
    task_ids = [spec.id for spec in servers.host.starts if "task" in spec.labels]
    assert (len(task_ids), task_ids) == (2, servers.host.stops)


async def test_tasks_that_cannot_start_are_reported_and_retried(servers: ManagedServers) -> None:
    async def start_errors() -> list[str]:
        await servers.finish_pass()
        current = await servers.inventory.read()
        return [current.appliances[appliance.name].verification.start_error, current.resources["copy"].copy_start_error]

    async def are_blocked() -> bool:
        return all("not built yet" in error for error in await start_errors())

    async def have_started() -> bool:
        return not any(await start_errors())

    appliance = await servers.add("db")
    await servers.change(appliance, is_shared=True, memory_bytes=2048 * MIB)
    await servers.inventory.set_image("postgres", ImageStatus())
    source, prefix = CopySource(resource="db"), store_keys.appliance_prefix(appliance.id)
    copy = await servers.inventory.update(lambda i: add_resource(i, appliance, "copy", attachments={}, source=source))
    history = BackupHistory(
        backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository=appliance.repository
    )
    await servers.store.raw.put(prefix + "backups", encode(history))
    await servers.store.raw.put(prefix + "databases", encode(applied_status(copy).databases))
    await servers.report(appliance, 1, role="primary")
    await async_wait_until("both tasks report why they cannot start", are_blocked)
    await async_wait_until("the build has failed", lambda: has_failed_build(servers))
    await servers.inventory.set_image("postgres", servers.image)
    await async_wait_until("both tasks have started", have_started)
    assert [spec.resources.memory_bytes for spec in servers.host.starts if "task" in spec.labels] == [1024 * MIB] * 2


async def has_failed_build(servers: ManagedServers) -> str:
    return (await servers.inventory.image("postgres")).error  # The fake host cannot build images.


async def test_resize_names_the_member_that_it_waits_for_and_passes_a_stalled_one(servers: ManagedServers) -> None:
    appliance = await servers.add("db", member_count=2)
    size_bytes = appliance.volume_bytes + MIB

    def resized_members() -> set[str]:
        return {type for type, job in servers.jobs(appliance).items() if job.spec.volumes[0].size_bytes == size_bytes}

    async def waiting_reason() -> str:
        return (await servers.inventory.read()).appliances[appliance.name].waiting_reason

    await servers.report(appliance, 1, role="primary")
    await servers.report(appliance, 2, role="starting")
    await servers.change(appliance, volume_bytes=size_bytes)
    await async_wait_until("the unhealthy member is resized", resized_members)
    await servers.finish_pass()
    assert resized_members() == {"member-2"}
    assert "member-1 with new settings is waiting, because member-2 on node one is starting" in await waiting_reason()
    await asyncio.sleep(manager.STALLED_AFTER_S)
    await servers.finish_pass()
    await async_wait_until("the primary is resized", lambda: len(resized_members()) == 2)
    assert await waiting_reason() == ""


async def test_resize_keeps_the_volume_if_its_size_is_omitted_or_equal(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    await resources.add(app, NewResource(provider="redis", name="shop-db", volume_bytes=2**30))
    for limits in (ApplianceResize(memory_bytes=2**31), ApplianceResize(volume_bytes=2**30)):
        info = await resources.resize("shop-db", limits)
        assert (info.memory_bytes, info.volume_bytes) == (2**31, 2**30)
    with pytest.raises(Invalid, match="cannot shrink"):
        await resources.resize("shop-db", ApplianceResize(volume_bytes=2**30 - 1))


async def test_requests_that_conflict_with_a_resource_are_refused(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    postgres, source = NewResource(provider="postgres"), CopySource(resource="shop-db")
    await resources.add(app, replace(postgres, name="shop-db"))
    await resources.add(app, replace(postgres, name="shop-second", variable="SHOP_DB_URL"))
    for new, error, message in (
        (replace(postgres, name="shop-db", variable="OTHER_URL"), Conflict, "shop-db exists"),
        (replace(postgres, is_dedicated=True), Conflict, "is set by resource shop-db"),
        (replace(postgres, volume_bytes=2**30), Invalid, "whole server"),
        (replace(postgres, source=replace(source, is_from_backup=True)), Conflict, "no backup yet"),
        (NewResource(provider="redis", source=source), Invalid, "cannot be copied"),
    ):
        with pytest.raises(error, match=message):
            await resources.add(app, new)
    with pytest.raises(Conflict, match="SHOP_DB_URL of shop is already set"):
        await resources.attach(app, "shop-second", NewAttachment(may_displace=True))
    with pytest.raises(Conflict, match="still attached"):
        await resources.purge("shop-db")


async def test_purge_of_an_app_keeps_only_its_shared_resources(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    for name in ("own", "removed", "shared"):
        await resources.add(app, NewResource(provider="postgres", name=f"shop-{name}", variable=f"{name.upper()}_URL"))
    await resources.detach(app, "shop-removed")
    await resources.attach(await client.create_app(NewApp(name="other")), "shop-shared", NewAttachment())
    await resources.purge_unshared(app.id)
    assert [info.name for info in await resources.list_resources()] == ["shop-shared"]
