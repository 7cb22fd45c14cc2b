"""Restores of databases to a time, and rollbacks through a project's source app. The servers are simulated."""

from __future__ import annotations

import asyncio
import math
from typing import Any

import pytest

from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.endpoints.resources import ADD_RESOURCE
from controller.model.resources import NewResource
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.rollback_support import Project, Shop
from tests.controller.server.changes.rollback_support import project as project
from tests.controller.server.changes.rollback_support import shop as shop
from tests.support.users import sign_in


async def plan_for(shop: Shop, app: str, **fields: Any) -> DataRollbackPlan:
    return await shop.client.send(PLAN_DATA_ROLLBACK(app, body=NewDataRollback(**fields)))


async def start(shop: Shop, app: str, plan: DataRollbackPlan, **fields: Any) -> Change:
    new = NewDataRollback(base_id=plan.base_id, app_ids=tuple(plan.app_ids), plan_digest=plan.digest, **fields)
    return await shop.client.send(ROLL_BACK_DATA(app, body=new))


async def carry_out(shop: Shop, app: str, **fields: Any) -> DataRollbackPlan:
    plan = await plan_for(shop, app, **fields)
    assert (await outcome_of(shop.client, await start(shop, app, plan, **fields))).error is None
    return plan


async def past_time() -> int:
    await asyncio.sleep(5)
    target_at = math.floor(clock.now_s())
    await asyncio.sleep(5)
    return target_at


async def test_project_switches_all_engines_together_keeps_its_code_and_can_switch_back(project: Project) -> None:
    shop = project.shop
    await project.connect_source()
    for provider, image in (("redis", "valkey"), ("mysql", "mariadb")):
        await shop.servers.inventory.set_image(image, shop.servers.image)
        await shop.client.send(
            ADD_RESOURCE("worker", body=NewResource(provider=provider, variable=f"{provider.upper()}_URL"))
        )
    await asyncio.sleep(5)
    worker = await shop.store.app("worker")
    target_at = await past_time()
    for release in await project.migrate():
        await project.deploy(release)
    before = await project.state()
    old_env = await shop.store.resource_env(worker.id)

    plan = await carry_out(shop, "store", target_at=target_at)
    assert not plan.left_out
    assert [item.resource for item in plan.databases] == [
        "shop-postgres",
        "shop-postgres-2",
        "worker-mysql",
        "worker-redis",
    ]
    assert {item.name: item.loses_migration for item in plan.apps or ()} == {
        "shop": False,
        "migrate": True,
        "worker": False,
    }
    restores = {task.provider: task.target_at for task in shop.tasks if task.operation == "restore"}
    assert restores == dict.fromkeys(("postgres", "redis", "mysql"), target_at)
    after = await project.state()
    assert {name: args for name, (args, _) in after.items()} == {name: args for name, (args, _) in before.items()}
    assert len({url for _, url in after.values()}) == 1
    new_env = await shop.store.resource_env(worker.id)
    assert new_env.keys() == old_env.keys()
    assert all(new_env[name] != old_env[name] for name in ("DATABASE_URL", "REDIS_URL", "MYSQL_URL"))

    await carry_out(shop, "store", is_undo=True)
    assert await project.state() == before
    assert await shop.store.resource_env(worker.id) == old_env


async def test_undo_of_the_restore_of_one_database_keeps_a_later_deploy(shop: Shop) -> None:
    target_at = await past_time()
    _, shared_url, own_url = await shop.pair()
    await carry_out(shop, "shop", target_at=target_at, resource="shop-postgres")
    _, restored_url, unchanged_url = await shop.pair()
    assert (restored_url != shared_url, unchanged_url) == (True, own_url)

    await shop.migrate(web=("serve", "later"))
    await carry_out(shop, "shop", is_undo=True)
    assert (await shop.pair())[1:] == (shared_url, own_url)
    assert (await shop.client.current_release("shop")).processes["web"].args == ("serve", "later")


async def test_failed_restore_changes_nothing_and_deletes_its_copies(shop: Shop) -> None:
    target_at = await past_time()
    pair = await shop.pair()
    shop.copy_status = 1
    change = await start(shop, "shop", await shop.plan(target_at=target_at), target_at=target_at)
    assert (await outcome_of(shop.client, change)).error
    await shop.assert_unchanged(pair)


async def test_database_without_a_backup_of_the_time_is_left_out(shop: Shop) -> None:
    target_at = await past_time()
    await shop.client.send(ADD_RESOURCE("shop", body=NewResource(provider="postgres", variable="LATE_URL")))
    await asyncio.sleep(5)
    assert (await shop.plan(target_at=target_at)).left_out == ("shop-postgres-3: it has no backup of that time",)
    for fields in ({"target_at": 5}, {"target_at": 0}, {"target_at": target_at, "is_undo": True}, {"resource": "a-b"}):
        with pytest.raises(Invalid):
            await shop.plan(**fields)


async def test_plan_is_refused_if_another_of_its_apps_was_deployed_since(project: Project) -> None:
    shop = project.shop
    await project.migrate()
    plan = await plan_for(shop, "shop")
    await project.deploy(await new_release(shop.client, await shop.store.app("worker"), "serve", "fixed"))
    with pytest.raises(Conflict, match="the plan has changed"):
        await start(shop, "shop", plan)


async def test_source_app_needs_the_right_on_every_service(project: Project) -> None:
    shop = project.shop
    source = await project.connect_source()
    await project.migrate()
    token = await sign_in(shop.servers.controller, "alice", RoleGrant(role="admin", app_id=source.id))
    async with FullControllerClient(shop.client.address, token) as client:
        for new in (NewDataRollback(), NewDataRollback(is_undo=True), NewDataRollback(target_at=await past_time())):
            with pytest.raises(Forbidden, match="an app to which you have no access"):
                await client.send(PLAN_DATA_ROLLBACK("store", body=new))
