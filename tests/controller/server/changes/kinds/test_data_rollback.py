"""Restore points and rollbacks with data, in a real controller. The PostgreSQL servers are simulated."""

from __future__ import annotations

import asyncio
import itertools

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import CANCEL_CHANGE
from controller.model.endpoints.forks import PLAN_FORK
from controller.model.endpoints.history import PLAN_RESOURCE_RESTORE
from controller.model.endpoints.releases import ROLL_BACK_DATA
from controller.model.endpoints.resources import ATTACH_RESOURCE
from controller.model.errors import ReleaseOutdated, ResourceNotReady
from controller.model.forks import ForkSettings, NewFork
from controller.model.jobs import NewJob
from controller.model.resources import (
    RETENTION_S,
    CopySource,
    NewAttachment,
    format_time,
)
from controller.model.restore_points import NewDataRollback
from controller.server.restore_points import record_restore_point
from controller.state import rollout
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound
from hostd.tables import CONTROLLER_LEADER
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.rollback_support import Shop
from tests.controller.server.changes.rollback_support import shop as shop
from tests.controller.server.changes.support import cut_off_after
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.users import sign_in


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


async def test_point_of_release_1_1_0_is_used_and_ordered_before_newer_ones(shop: Shop) -> None:
    release, _ = await shop.migrate()
    key = tables.RESTORE_POINTS.key(f"{shop.app.id}/{release.id}")
    stored = await shop.store.raw.get(key)
    assert stored
    point = {name: msgspec.json.decode(stored.value)[name] for name in ("release_id", "number", "base_id", "databases")}
    for database in point["databases"]:
        del database["app_id"]
    await shop.store.raw.put(key, msgspec.json.encode(point))
    await shop.migrate()
    for lsn in (2, 1):
        assert (await outcome_of(shop.client, await shop.roll_back())).error is None
        assert shop.restored_lsns == {"shared": lsn, "dedicated": lsn}


async def test_failed_deploys_are_undone_from_the_last_or_a_chosen_one(shop: Shop) -> None:
    first, _ = await shop.migrate(deploys=False)
    await shop.migrate(deploys=False)
    await record_restore_point(shop.store, [first])  # It keeps its first point.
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
