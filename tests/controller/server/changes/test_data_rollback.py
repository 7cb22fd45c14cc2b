"""Restore points and rollbacks with data, in a real controller. The PostgreSQL servers are simulated."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import CANCEL_CHANGE
from controller.model.endpoints.forks import PLAN_FORK
from controller.model.endpoints.history import PLAN_RESOURCE_RESTORE
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.endpoints.resources import ADD_RESOURCE, ATTACH_RESOURCE
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE
from controller.model.errors import ReleaseOutdated, ResourceNotReady
from controller.model.forks import ForkSettings, NewFork
from controller.model.jobs import NewJob, release_command_job
from controller.model.releases import ProcessType, Release
from controller.model.resources import (
    RETENTION_S,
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
    format_time,
)
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from controller.state import rollout
from controller.state.resources import records
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound
from hostd.tables import CONTROLLER_LEADER
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.loops.databases.test_manager import ManagedServers
from tests.controller.loops.databases.test_manager import servers as servers
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.test_leader_loss import cut_off_after
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.users import sign_in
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
                position = WalPosition(lsn=self.lsn, marker="0" * 16, created_at=clock.now_s())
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
        job = await self.client.run_job(self.app.id, release_command_job(release))
        self.host.end(job.id, status="done", exit_status=0)
        if deploys:
            await self.client.create_deployment(self.app.id, NewDeployment(release_id=release.id))
            await async_wait_until("it is deployed", lambda: self._is_current(release), 60)
        return release, "\n".join(job.notices or ())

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


async def test_code_and_data_are_switched_together_and_the_replaced_data_is_kept(shop: Shop) -> None:
    _, notices = await shop.migrate()
    assert notices.startswith("Recorded a restore point of shop-postgres, shop-postgres-2")
    await shop.servers.inventory.update(
        lambda i: add_resource(i, add_appliance(i, provider="redis"), "a-cache", attachments={shop.app.id: "REDIS_URL"})
    )
    plan, old_pair, start_count = await shop.plan(), await shop.pair(), len(shop.host.starts)
    assert (plan.number, plan.before_number, plan.not_rewound) == (1, 2, ("the redis resource a-cache",))
    assert [(item.resource, item.variable) for item in plan.databases] == [
        ("shop-postgres", "DATABASE_URL"),
        ("shop-postgres-2", "OWN_URL"),
    ]
    stale_app, change = await shop.store.app("shop"), await shop.roll_back()
    assert (await outcome_of(shop.client, change)).error is None
    new_pair, release = await shop.pair(), await shop.client.current_release("shop")
    assert (release.rollback_to, release.processes["web"].args) == (1, ("serve",))
    assert not set(new_pair) & set(old_pair)
    assert shop.restored_lsns == {"shared": 1, "dedicated": 1}
    assert [job.release_id for job in await shop.client.jobs("shop")] == [release.id] * 2
    # A request that read the app before the switch must not run the new code on the restored data.
    await shop.servers.controller.jobs.run(stale_app, NewJob(args=("serve",), is_detached=True))
    assert shop.started_pairs(start_count) == {new_pair}
    with pytest.raises(NotFound, match="has no restore point"):
        await shop.plan()

    inventory = await shop.servers.inventory.read()
    for item in plan.databases:
        replaced = inventory.resources[f"{item.resource}-replaced-{change.id[-6:]}"]
        assert (replaced.database.state, replaced.expires_in_s) == ("disabled", RETENTION_S)
        attachment = NewAttachment(variable=item.variable, may_displace=True)
        await shop.client.send(ATTACH_RESOURCE("shop", replaced.name, body=attachment))
    assert (await shop.pair())[1:] == old_pair[1:]


async def test_failed_deploys_are_undone_from_the_last_or_a_chosen_one(shop: Shop) -> None:
    first, _ = await shop.migrate(deploys=False)
    await shop.migrate(deploys=False)
    repeated = await shop.client.run_job("shop", release_command_job(first))  # It keeps its first point.
    shop.host.end(repeated.id, status="done", exit_status=0)
    plan = await shop.plan()
    assert (plan.base_number, plan.number, plan.before_number, plan.earlier_numbers) == (1, 1, 3, (2,))
    for lsn in (2, 1):  # The second rollback restores from the data that the first one has replaced.
        assert (await outcome_of(shop.client, await shop.roll_back())).error is None
        assert shop.restored_lsns == {"shared": lsn, "dedicated": lsn}
    assert (await shop.plan(before="v3")).before_number == 3
    with pytest.raises(NotFound, match="data that the code of v2 ran with"):
        await shop.plan(before="v3", release_id="v2")
    assert await shop.store.remove_release(await shop.store.app("shop"), first.id)
    assert len((await tables.RESTORE_POINTS.list(shop.store.raw)).readable) == 1


async def test_deploy_continues_with_a_warning_without_a_point_and_a_fork_gets_none(shop: Shop) -> None:
    shop.answers = False
    _, notices = await shop.migrate()
    assert "no restore point was recorded for shop-postgres (its server did not answer within 5 s)" in notices
    assert not (await tables.POSITION_REQUESTS.list(shop.store.raw)).readable
    with pytest.raises(Conflict, match="no restore point of shop-postgres was recorded before v2"):
        await shop.roll_back()
    await shop.store.change_app(shop.app.id, lambda app: replace(app, fork=ForkSettings(id=app.id)))
    assert (await shop.migrate(deploys=False))[1] == ""
    assert len((await tables.RESTORE_POINTS.list(shop.store.raw)).readable) == 1


async def test_rollback_keeps_the_current_shared_values_and_grants_no_others(shop: Shop) -> None:
    async def make_current(id: str, value: str) -> None:
        env, values = ({"KEY": "${{shared.KEY}}"}, {"shared.KEY": value}) if value else ({}, msgspec.UNSET)
        await shop.store.create_release(replace(first, id=id, env=env, referenced_values=values))
        await shop.store.change_app(shop.app.id, lambda app: replace(app, release_id=id, grants=("KEY",)))

    first = await shop.store.release(shop.app.id, "v1")
    await make_current("a" * 32, "old")
    await shop.migrate(deploys=False)
    await make_current("b" * 32, "")
    with pytest.raises(Conflict, match="which shop no longer uses"):
        await shop.plan()
    await make_current("c" * 32, "rotated")
    assert (await outcome_of(shop.client, await shop.roll_back())).error is None
    current = await shop.store.release(shop.app.id, (await shop.pair())[0])
    assert current.referenced_values == {"shared.KEY": "rotated"}


async def test_refusals_change_nothing(shop: Shop) -> None:
    async def assert_refused(error: type[Exception], message: str, **fields: str) -> None:
        await asyncio.sleep(1)
        with pytest.raises(error, match=message):
            await shop.roll_back(**fields)

    await assert_refused(NotFound, "shop has no restore point")
    shop.size_bytes = 2**40
    await shop.migrate()
    await assert_refused(Conflict, "has no room for a copy")
    shop.size_bytes = MIB
    await shop.migrate()
    pair = await shop.pair()
    await assert_refused(ReleaseOutdated, "has been deployed since", base_id=shop.app.release_id)
    secret = await sign_in(shop.servers.controller, "ann", RoleGrant(role="deployer"))
    async with FullControllerClient(shop.client.address, secret) as deployer:
        with pytest.raises(Forbidden):
            await deployer.send(ROLL_BACK_DATA("shop", body=NewDataRollback()))
    shop.host.is_disk_full = True
    await assert_refused(Conflict, "needs 515M of disk space")
    shop.host.is_disk_full, shop.backup_at = False, clock.now_s()
    await assert_refused(Conflict, "restore point of shop-postgres from .* has expired")
    await shop.client.create_app(NewApp(name="other"))
    await shop.client.send(ATTACH_RESOURCE("other", "shop-postgres-2", body=NewAttachment()))
    await assert_refused(Conflict, "other apps use shop-postgres-2")
    await shop.assert_unchanged(pair)


@pytest.mark.parametrize("fault", ["cancellation", "failed-restore", "deploy", "sharing"])
async def test_end_before_the_switch_leaves_no_copy(shop: Shop, fault: str) -> None:
    await shop.migrate()
    change = await shop.start_slow_rollback()
    if fault == "cancellation":
        await shop.client.send(CANCEL_CHANGE(change.id))
    elif fault == "deploy":  # A controller of release 1.0.0 takes no lock for such a request.
        release = await new_release(shop.client, shop.app)
        await rollout.begin(shop.store, shop.app, release, NewDeployment(release_id=release.id))
        await asyncio.sleep(20)
        copy = f"shop-postgres-restored-{change.id[-6:]}"
        with pytest.raises(Conflict, match="is locked by change"):
            await shop.client.send(ATTACH_RESOURCE("shop", copy, body=NewAttachment()))
    elif fault == "sharing":
        other = await shop.client.create_app(NewApp(name="other"))
        await shop.servers.controller.backend.resources.attach(other, "shop-postgres", NewAttachment())
    pair, shop.restores, shop.restore_error = await shop.pair(), True, "no space" if fault == "failed-restore" else ""
    outcome = await outcome_of(shop.client, change)
    assert (bool(outcome.error), outcome.changed, outcome.interrupted) == (True, (), "")
    await shop.assert_unchanged(pair)


async def test_old_code_that_does_not_start_stays_with_its_data_and_the_error_says_how_to_switch_back(
    shop: Shop,
) -> None:
    old = await new_release(shop.client, shop.app, "crash", "1")
    await shop.store.set_formation(shop.app.id, old.id, lambda _: {"web": 1})
    await shop.store.set_formation(shop.app.id, shop.app.release_id, lambda _: {})
    await shop.store.change_app(shop.app.id, lambda app: replace(app, release_id=old.id))
    await shop.migrate()
    old_pair, change = await shop.pair(), await shop.roll_back()
    outcome = await outcome_of(shop.client, change)
    assert outcome.error
    assert outcome.changed == ("shop: switch to v2 and its data",)
    assert outcome.error.hint.endswith("flynn -a shop release rollback --undo")
    assert not set(await shop.pair()) & set(old_pair)
    assert (await outcome_of(shop.client, await shop.roll_back(is_undo=True))).error is None
    assert (await shop.pair())[1:] == old_pair[1:]


async def test_undo_returns_to_the_replaced_code_and_data_under_their_names(shop: Shop) -> None:
    with pytest.raises(NotFound, match="no rollback with data to undo"):
        await shop.plan(is_undo=True)
    await shop.migrate()
    pairs = [await shop.pair()]
    for is_undo, args in ((False, ("serve",)), (True, ("serve", "new")), (True, ("serve",)), (True, ("serve", "new"))):
        start_count = len(shop.host.starts)
        assert (await outcome_of(shop.client, await shop.roll_back(is_undo=is_undo))).error is None
        pairs.append(await shop.pair())
        assert (await shop.client.current_release("shop")).processes["web"].args == args
        assert shop.started_pairs(start_count) == {pairs[-1]}
        resources = (await shop.servers.inventory.read()).resources.values()
        attached = {item.name: item.attachments[shop.app.id] for item in resources if item.attachments}
        assert attached == {"shop-postgres": "DATABASE_URL", "shop-postgres-2": "OWN_URL"}
    assert pairs[0][1:] == pairs[2][1:] == pairs[4][1:] != pairs[1][1:] == pairs[3][1:]
    assert (await shop.plan()).before_number == 2  # The migration can be rolled back again.
    await shop.servers.controller.backend.resources.purge(max(await shop.resource_names()))
    with pytest.raises(Conflict, match="replaced in DATABASE_URL has been deleted"):
        await shop.plan(is_undo=True)


async def test_app_does_not_switch_to_a_copy_that_cannot_be_restored(shop: Shop) -> None:
    await shop.migrate()
    pair, shop.archive_error = await shop.pair(), "the bucket refuses writes"
    outcome = await outcome_of(shop.client, await shop.roll_back())
    assert "is not backed up yet: the bucket refuses writes" in str(outcome.error)
    await shop.assert_unchanged(pair)

    copy = await shop.restore(clock.now_s() - 1)
    switch = ATTACH_RESOURCE("shop", copy.name, body=NewAttachment(may_displace=True))
    with pytest.raises(ResourceNotReady, match="is not backed up yet"):
        await shop.client.send(switch)
    shop.archive_error = ""
    await shop.client.send(switch)


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "release-1.0.0"])
async def test_restores_follow_the_database_that_served_across_a_rollback(shop: Shop, is_recorded: bool) -> None:
    await shop.migrate()
    change, during_at = await shop.start_slow_rollback(), clock.now_s()
    await asyncio.sleep(5)
    shop.restores = True
    await outcome_of(shop.client, change)
    await asyncio.sleep(5)
    if not is_recorded:
        await tables.HISTORIES.delete(shop.store.raw, shop.app.id)
    replaced = [f"{name}-replaced-{change.id[-6:]}" for name in ("shop-postgres", "shop-postgres-2")]
    for target_at, names in ((during_at, ["v2", *replaced]), (0, ["v3", "shop-postgres", "shop-postgres-2"])):
        new = NewFork(name="copy", is_from_backup=True, target_at=target_at)
        (plan,) = await shop.client.send(PLAN_FORK("shop", body=new))
        assert [part.name for part in plan.parts] == names
    assert (await shop.restore(during_at)).source == CopySource(
        resource=replaced[0], is_from_backup=True, target_at=during_at
    )
    (span,) = (await shop.client.send(PLAN_RESOURCE_RESTORE("shop", "shop-postgres"))).spans
    assert span.first_at < during_at < clock.now_s() - 1 <= span.last_at
    await shop.restore(span.first_at)
    with pytest.raises(Invalid, match="no backup of that time") as refusal:
        await shop.restore(span.first_at - 1)
    assert f"choose a time from {format_time(span.first_at)}" in refusal.value.hint
    assert (await shop.plan(is_undo=True)).number == 2

    await shop.client.create_app(NewApp(name="other"))
    await shop.client.send(ATTACH_RESOURCE("other", replaced[0], body=NewAttachment()))
    with pytest.raises(Invalid, match="another app has it now"):
        await shop.restore(during_at)


@pytest.mark.slow
async def test_leader_that_dies_after_any_write_leaves_the_old_pair_or_the_new_one(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers, outcomes = shop.servers, []
    for write_count in itertools.count(1):
        await shop.migrate()
        old_pair, start_count = await shop.pair(), len(shop.host.starts)
        is_cut_off = cut_off_after(servers.controller, write_count, monkeypatch)
        change = await shop.roll_back()
        try:
            await asyncio.wait_for(is_cut_off.wait(), 30)
        except TimeoutError:
            break
        await servers.leader.aclose()
        interim_pair = await shop.pair()
        await CONTROLLER_LEADER.delete(shop.store.raw)
        await servers.start_leader()
        assert (await outcome_of(shop.client, change)).error is None, write_count
        new_pair = await shop.pair()
        assert not set(new_pair) & set(old_pair), write_count
        assert {interim_pair, *shop.started_pairs(start_count)} <= {old_pair, new_pair}, write_count
        assert [job.release_id for job in await shop.client.jobs("shop")] == [new_pair[0]] * 2, write_count
        assert shop.restored_lsns == {"shared": shop.lsn, "dedicated": shop.lsn}, write_count
        outcomes.append(interim_pair == new_pair)
        replaced = [name for name in await shop.resource_names() if name not in ("shop-postgres", "shop-postgres-2")]
        assert ["-replaced-" in name for name in replaced] == [True, True], write_count
        for name in replaced:
            await servers.controller.backend.resources.purge(name)
        await asyncio.sleep(2)
    print(f"interrupted {outcomes.count(False)} times before the switch, and {outcomes.count(True)} times after it")
    assert min(outcomes.count(False), outcomes.count(True)) >= 3
