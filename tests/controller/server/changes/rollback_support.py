"""A shop with a database and restore points, for rollbacks with data."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App, NewApp
from controller.model.changes import Change
from controller.model.deployments import NewDeployment
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.endpoints.resources import ADD_RESOURCE, ATTACH_RESOURCE
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE
from controller.model.releases import ProcessType, Release
from controller.model.resources import (
    Appliance,
    BackupHistory,
    CopySource,
    DatabaseStatus,
    NewAttachment,
    NewResource,
    Resource,
    SeedReport,
    StoredBackup,
    TaskRequest,
    WalPosition,
    database_digest,
)
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from controller.server.restore_points import record_migration_start, record_restore_point, report_kept_migration
from controller.state.resources import records
from discovery import clock
from discovery.wire.errors import Remedy
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.loops.databases.support import ManagedServers
from tests.support.waiting import async_wait_until

VARIABLES = ("DATABASE_URL", "OWN_URL")


class Shop:
    """An app with a database on a shared server and one on its own. `serve` does what the servers' jobs would do."""

    app: App

    def __init__(self, servers: ManagedServers) -> None:
        self.servers, self.store, self.host = servers, servers.store, servers.host
        self.lsn, self.size_bytes, self.backup_at = 0, MIB, 1000.0
        self.answers, self.restores, self.restore_error = True, True, ""
        self.archive_error, self.is_paused, self.confirmed_at = "", False, clock.now_s()
        self.restored_lsns: dict[str, int] = {}
        self.copy_status = 0
        self.tasks: list[TaskRequest] = []

    @property
    def client(self) -> FullControllerClient:
        return self.servers.client

    async def serve(self) -> None:
        while True:
            inventory = await self.servers.inventory.read()
            for server in inventory.appliances.values():
                if self.servers.jobs(server):
                    await self._report(server, {i.database.name: i.database for i in inventory.resources_in(server)})
            for job in self.host.up_jobs():
                if "task" in job.spec.labels and not self.is_paused:
                    (secret,) = next(spec.secrets for spec in self.host.starts if spec.id == job.spec.id)
                    request = msgspec.json.decode(secret.content, type=TaskRequest)
                    if not request.position or self.restores:
                        self.tasks.append(request)
                        self.restored_lsns |= {"shared": request.position.lsn} if request.position else {}
                        status = self.copy_status if request.is_initial_copy else 0
                        self.host.end(job.spec.id, status="crashed" if status else "done", exit_status=status)
            await asyncio.sleep(0.5)

    async def _report(self, server: Appliance, databases: dict[str, Any]) -> None:
        raw, config = self.store.raw, await tables.APPLIANCE_CONFIGS.get(self.store.raw, f"{server.id}/config")
        if server.seed:
            if config and config.seed and self.restores:
                self.restored_lsns |= {"dedicated": config.seed.position.lsn} if config.seed.position else {}
                report = SeedReport(is_done=not self.restore_error, error=self.restore_error)
                await tables.SEED_REPORTS.put(raw, f"{server.id}/seed", report)
            return
        if not (await self.servers.inventory.status(server.id)).has_primary:
            await self.servers.report(server, 1, role="primary")
        statuses = {name: DatabaseStatus(digest=database_digest(item)) for name, item in databases.items()}
        await tables.DATABASE_STATUSES.put(raw, f"{server.id}/databases", statuses)
        backup = StoredBackup(id="1", kind="full", finished_at=self.backup_at)
        history = BackupHistory(backups=(backup,), repository=server.repository, request=server.backup_request)
        history = replace(history, restorable_until_at=self.confirmed_at)
        await tables.BACKUP_HISTORIES.put(raw, f"{server.id}/backups", history)
        for name, request in (await tables.POSITION_REQUESTS.list(raw, server.id)).readable.items():
            if self.answers and not request.is_answered:
                position = WalPosition(lsn=max(self.lsn, 1), marker="0" * 16, created_at=clock.now_s())
                answer = replace(request, position=position, size_bytes=self.size_bytes)
                answer = (
                    replace(request, error=self.archive_error) if request.archives and self.archive_error else answer
                )
                await tables.POSITION_REQUESTS.put(raw, name, answer)
                self.confirmed_at = clock.now_s() if request.archives and not answer.error else self.confirmed_at

    async def migrate(self, *, deploys: bool = True, web: tuple[str, ...] = ("serve", "new")) -> tuple[Release, str]:
        """Run a new release's command at the next LSN. Return the release and what the deploy would print."""
        processes = {"web": ProcessType(args=web), "release": ProcessType(args=("migrate",))}
        release, self.lsn = await new_release(self.client, self.app, processes=processes), self.lsn + 1
        notices = await record_restore_point(self.store, [release])
        await record_migration_start(self.store, await self.store.app(self.app.id), release.id)
        if deploys:
            await self.client.create_deployment(self.app.id, NewDeployment(release_id=release.id))
            await async_wait_until("it is deployed", lambda: self._is_current(release), 60)
        return release, "\n".join(notices)

    async def _is_current(self, release: Release) -> bool:
        return (await self.store.app(self.app.id)).release_id == release.id

    async def pair(self) -> tuple[str, ...]:
        """Return the stored release and database URLs."""
        env = await self.store.resource_env(self.app.id)
        return (await self.store.app(self.app.id)).release_id, *(env[name] for name in VARIABLES)

    def started_pairs(self, since: int = 0) -> set[tuple[str, ...]]:
        specs = [spec for spec in self.host.starts[since:] if spec.labels["app"] == self.app.id]
        return {(spec.labels["release"], *(spec.env[name] for name in VARIABLES)) for spec in specs}

    async def resource_names(self) -> list[str]:
        return [
            item.name for item in (await self.servers.inventory.read()).resources.values() if records.is_visible(item)
        ]

    async def plan(self, **fields: Any) -> DataRollbackPlan:
        return await self.client.send(PLAN_DATA_ROLLBACK("shop", body=NewDataRollback(**fields)))

    async def roll_back(self, **fields: Any) -> Change:
        return await self.client.send(ROLL_BACK_DATA("shop", body=NewDataRollback(**fields)))

    async def restore(self, target_at: float) -> Resource:
        """Restore the app's main database. Return the copy's record as it was before it was filled."""
        source = CopySource(resource="shop-postgres", is_from_backup=True, target_at=target_at)
        self.is_paused = True
        try:
            name = (
                await self.client.send(ADD_RESOURCE("shop", body=NewResource(provider="postgres", source=source)))
            ).name
            copy = (await self.servers.inventory.read()).resources[name]
        finally:
            self.is_paused = False
        await asyncio.sleep(5)
        return copy

    async def start_slow_rollback(self) -> Change:
        """Return a rollback whose copies exist, and are filled once `restores` is set."""
        self.restores = False
        change = await self.roll_back()
        await asyncio.sleep(5)
        assert sum("-restored-" in name for name in await self.resource_names()) == 2
        return change

    async def assert_unchanged(self, pair: tuple[str, ...]) -> None:
        await asyncio.sleep(30)
        inventory = await self.servers.inventory.read()
        assert (await self.pair(), await self.resource_names()) == (pair, ["shop-postgres", "shop-postgres-2"])
        assert (len(inventory.appliances), [item for item in inventory.resources.values() if item.rollback]) == (2, [])


@pytest.fixture
async def shop(servers: ManagedServers) -> AsyncIterator[Shop]:
    shop = Shop(servers)
    shop.app = await running_app(servers.client, servers.host, 2, "shop")
    for route in await servers.client.send(LIST_ROUTES("shop")):  # There is no router that a probe could reach.
        await servers.client.send(REMOVE_ROUTE("shop", route.id))
    for variable in VARIABLES:
        new = NewResource(provider="postgres", variable=variable, is_dedicated=variable == "OWN_URL")
        await servers.client.send(ADD_RESOURCE("shop", body=new))
    async with asyncio.TaskGroup() as group:
        simulation = group.create_task(shop.serve())
        await asyncio.sleep(5)
        yield shop
        simulation.cancel()


class Project:
    """The apps migrate, shop and worker, which are deployed together and share the database shop-postgres."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.store = shop.store
        self.names = ["migrate", "shop", "worker"]

    async def add_app(self, name: str, *, count: int = 1, variable: str = "DATABASE_URL") -> App:
        """Deploy another app. It gets the shared database, unless `variable` is empty."""
        client = self.shop.client
        app = await client.create_app(NewApp(name=name))
        for route in await client.send(LIST_ROUTES(name)):
            await client.send(REMOVE_ROUTE(name, route.id))
        if variable:
            await client.send(ATTACH_RESOURCE(name, "shop-postgres", body=NewAttachment(variable=variable)))
        await self.deploy(await new_release(client, app), {"web": count} if count else {})
        return await client.app(name)

    async def connect_source(self) -> App:
        """Mark the apps as the services of the compose project `store`, and add its source app."""
        for name in self.names:
            meta = {COMPOSE_PROJECT_META_KEY: "store", COMPOSE_SERVICE_META_KEY: name}
            await self.store.change_app((await self.store.app(name)).id, partial(replace, meta=meta))
        app = await self.shop.client.create_app(NewApp(name="store"))
        meta = {COMPOSE_PROJECT_META_KEY: "store", COMPOSE_SERVICE_META_KEY: ""}
        return await self.store.change_app(app.id, partial(replace, meta=meta))

    async def deploy(self, release: Release, counts: dict[str, int] | None = None) -> None:
        new = NewDeployment(release_id=release.id, processes=counts or {})
        deployment = await self.shop.client.create_deployment(release.app_id, new)

        async def is_complete() -> bool:
            stored = await tables.DEPLOYMENTS.get(self.store.raw, deployment.id)
            return bool(stored and stored.status == "complete")

        await async_wait_until("it is deployed", is_complete, 60)

    async def migrate(self) -> list[Release]:
        """Give each app a new release, and record their point at the next LSN. Nothing is deployed."""
        apps = [await self.store.app(name) for name in self.names]
        releases = [await new_release(self.shop.client, app, "serve", "new") for app in apps]
        self.shop.lsn += 1
        await record_restore_point(self.store, releases)
        await record_migration_start(self.store, apps[0], releases[0].id)
        return releases

    async def fail_deploy(self) -> Remedy | None:
        """Act like a deploy that migrates, rolls out its first app, fails, and returns to the previous code."""
        base = await self.shop.client.current_release(self.names[0])
        releases = await self.migrate()
        await self.deploy(releases[0])
        await self.deploy(base)
        return await report_kept_migration(self.store, releases)

    async def state(self) -> dict[str, tuple[tuple[str, ...], str]]:
        """Return, by the name of each app, its web command and the URL of the shared database."""
        shared = (await self.shop.servers.inventory.read()).resources["shop-postgres"]
        state = {}
        for app in await self.store.apps():
            if app.id in shared.attachments:
                release = await self.store.release(app.id, app.release_id)
                url = (await self.store.resource_env(app.id))[shared.attachments[app.id]]
                state[app.name] = release.processes["web"].args, url
        return state


@pytest.fixture
async def project(shop: Shop) -> Project:
    project = Project(shop)
    await project.add_app("migrate", count=0)
    await project.add_app("worker")
    return project
