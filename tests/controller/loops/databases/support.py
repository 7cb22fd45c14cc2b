"""Shared helpers for the tests in tests/controller/loops/databases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.daemon import ControllerDaemon
from controller.loops.databases import planning
from controller.model.apps import NewApp
from controller.model.resources import (
    Appliance,
    ApplianceConfig,
    BackupHistory,
    ImageStatus,
    Inventory,
    MemberReport,
    Resource,
    StoredBackup,
    TaskRequest,
    Verification,
)
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.jobs import Job
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


class ManagedServers:
    """PostgreSQL appliances whose members are all on the one fake host."""

    controller: ControllerDaemon
    client: FullControllerClient
    image: ImageStatus

    def __init__(self, discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore) -> None:
        self.discovery, self.host, self.store = discovery, host, store
        self.inventory, self.leader = InventoryStore(store.raw), AsyncExitStack()
        self.pass_count = 0

    async def start_leader(self) -> None:
        self.controller = await self.leader.enter_async_context(running_controller(self.discovery))
        client = FullControllerClient(f"http://127.0.0.1:{self.controller.port}", KEY)
        self.client = await self.leader.enter_async_context(client)

    async def add(self, name: str, member_count: int = 1, provider: str = "postgres") -> Appliance:
        def add(current: Inventory) -> Appliance:
            appliance = add_appliance(current, provider=provider)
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
        """Start a pass for each appliance, and let it end."""
        await self.store.raw.put(tables.BUCKET.key(), encode({"access": encode(BUCKET).decode()}))
        await asyncio.sleep(0.3)


@pytest.fixture
async def servers(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ManagedServers]:
    servers, plan = ManagedServers(discovery, host, store), planning.plan

    def count_pass(current: Inventory, observed: planning.PlanningInput) -> None:
        servers.pass_count += 1
        plan(current, observed)

    monkeypatch.setattr(planning, "plan", count_pass)
    await store.raw.put(tables.BUCKET.key(), encode({"access": encode(BUCKET).decode()}))
    async with servers.leader:
        await servers.start_leader()
        release = await new_release(servers.client, await servers.client.create_app(NewApp(name="platform")))
        await store.change_app(release.app_id, lambda app: replace(app, release_id=release.id))
        await store.raw.put("/controller/app_names/controller", release.app_id.encode())
        servers.image = ImageStatus(artifact_id=release.artifact_ids[0], cluster_version=MAX_CLUSTER_VERSION)
        await servers.inventory.set_image("postgres", servers.image)
        yield servers


async def published_config(servers: ManagedServers, appliance: Appliance) -> ApplianceConfig:
    await asyncio.sleep(1)
    stored = await tables.APPLIANCE_CONFIGS.get(servers.store.raw, f"{appliance.id}/config")
    assert stored
    return stored


async def finish_task(servers: ManagedServers, exit_status: int) -> TaskRequest:
    """End the only running task, check that it is not repeated, and return its request."""

    def running_ids() -> list[str]:
        return [job.spec.id for job in servers.host.up_jobs() if "task" in job.spec.labels]

    (job_id,) = await async_wait_until("a task runs", running_ids)
    servers.host.end(job_id, status="crashed" if exit_status else "done", exit_status=exit_status)
    await asyncio.sleep(1)
    assert not running_ids()
    (secret,) = next(spec.secrets for spec in servers.host.starts if spec.id == job_id)
    return msgspec.json.decode(secret.content, type=TaskRequest)


async def add_servers(servers: ManagedServers, *, data_host: str, store_host: str) -> tuple[Appliance, Appliance]:
    """Return a Valkey server for the resource `shop-db` with one verified backup, and its backup store."""
    await servers.store.raw.delete(tables.BUCKET.key())
    await servers.inventory.set_image("valkey", servers.image)
    app = await servers.client.create_app(NewApp(name="shop"))

    def add(current: Inventory) -> tuple[Appliance, Appliance]:
        store = add_appliance(current, provider="backups", preferred_host_id=store_host)
        server = add_appliance(current, provider="redis", preferred_host_id=data_host)
        repository, verification = (
            records.add_repository(current, store.name),
            Verification(backup_id="1", verified_at=5),
        )
        current.appliances[server.name] = replace(server, repository=repository, verification=verification)
        add_resource(current, server, "shop-db", attachments={app.id: "REDIS_URL"})
        return current.appliances[server.name], store

    server, store = await servers.inventory.update(add)
    await report_backup(servers, server, 1000)
    for appliance in (server, store):
        await servers.report(appliance, 1, role="primary")
    await asyncio.sleep(5)
    return server, store


async def report_backup(servers: ManagedServers, server: Appliance, finished_at: float) -> None:
    repository = (await servers.inventory.read()).appliances[server.name].repository
    history = BackupHistory(
        backups=(StoredBackup(id="1", kind="full", finished_at=finished_at),), repository=repository
    )
    await tables.BACKUP_HISTORIES.put(servers.store.raw, f"{server.id}/backups", history)


async def problems(servers: ManagedServers, appliance: Appliance) -> list[Condition]:
    await asyncio.sleep(45)
    sources = (f"resources/{appliance.name}", f"controller/{appliance.id}")
    return [item for source in sources for item in await PROBLEMS.get(servers.store.raw, source) or ()]


async def stop_node(servers: ManagedServers, cluster: FakeCluster, appliance: Appliance, number: int = 1) -> None:
    await cluster.stop_node_two()
    await tables.MEMBER_REPORTS.delete(servers.store.raw, f"{appliance.id}/members/{number}")


async def add_shared_server(servers: ManagedServers) -> tuple[Appliance, Resource]:
    """Return a server with a backup and the resource `other-db`, and its resource `shop-db` of the app `shop`."""
    server, app = await servers.add("other-db"), await servers.client.create_app(NewApp(name="shop"))
    await servers.change(server, is_shared=True)
    resource = await servers.inventory.update(
        lambda i: add_resource(i, server, "shop-db", attachments={app.id: "DB_URL"})
    )
    await report_backup(servers, server, 1000)
    await servers.report(server, 1, role="primary")
    await asyncio.sleep(1)
    return server, resource
