"""A copy whose dump cannot be loaded is restored physically. The tests write the jobs' reports."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.loops.network import _restores_from_bucket
from controller.model.endpoints.changes import WATCH_CHANGE
from controller.model.endpoints.resources import ADD_RESOURCE, GET_RESOURCE
from controller.model.quotas import Quota
from controller.model.resources import UNLOADABLE_DUMP_STATUS, CopySource, NewResource, ResourceInfo
from discovery import clock
from tests.controller.loops.databases.support import published_config
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.rollback_support import Shop
from tests.controller.server.changes.rollback_support import shop as shop

RESTORE = NewResource(
    provider="postgres", variable="COPY_URL", source=CopySource(resource="shop-postgres", is_from_backup=True)
)


async def copy(shop: Shop, new: NewResource, exit_status: int = UNLOADABLE_DUMP_STATUS) -> ResourceInfo:
    shop.copy_status = exit_status
    info = await shop.client.send(ADD_RESOURCE("shop", body=new))
    await asyncio.sleep(15)
    return await shop.client.send(GET_RESOURCE(info.name))


@pytest.mark.parametrize(("is_from_backup", "is_dedicated"), [(True, False), (False, False), (False, True)])
async def test_copy_moves_to_a_seeded_server_and_leaves_nothing_behind(
    shop: Shop, is_from_backup: bool, is_dedicated: bool
) -> None:
    before = await shop.servers.inventory.read()
    original = before.resources["shop-postgres"]
    await asyncio.sleep(2)
    target_at = clock.now_s() - 1 if is_from_backup else 0
    source = CopySource(resource=original.name, is_from_backup=is_from_backup, target_at=target_at)
    new, shop.restores = replace(RESTORE, source=source, is_dedicated=is_dedicated), False
    info = await copy(shop, new)
    server = (await shop.servers.inventory.read()).appliances[info.appliance]
    seed = (await published_config(shop.servers, server)).seed
    assert seed
    assert seed.repository
    assert (seed.database, seed.target_at) == (original.database.name, target_at)
    assert seed.repository.name == before.appliances[original.appliance].repository
    assert _restores_from_bucket(await shop.servers.inventory.read(), server), "a fork's server must reach the backups"
    shop.restores = True
    info = await copy(shop, new)  # Repeating the request resumes waiting.
    assert (info.name, info.state, info.is_dedicated) == ("shop-postgres-3", "ready", True)
    assert f"exited with {UNLOADABLE_DUMP_STATUS}" in str(info.copy_notice)
    assert f":{server.port}/" in (await shop.store.resource_env(shop.app.id))["COPY_URL"]
    after = await shop.servers.inventory.read()
    assert after.appliances.keys() - before.appliances.keys() == {server.name}
    databases = {name for name, item in after.resources.items() if item.provider == "postgres"}
    assert databases - before.resources.keys() == {info.name}


async def test_other_failures_are_final(shop: Shop) -> None:
    info = await copy(shop, RESTORE, exit_status=70)
    assert (info.state, info.is_dedicated, bool(info.copy_notice)) == ("failed", False, False)


async def test_copy_fails_with_both_reasons_if_the_quota_has_no_room(shop: Shop) -> None:
    await shop.store.change_app(shop.app.id, lambda app: replace(app, team_id="team"))
    await tables.QUOTAS.put(shop.store.raw, "team", Quota(memory_bytes=1))
    info = await copy(shop, RESTORE)
    assert (info.state, info.is_dedicated) == ("failed", False)
    assert f"exited with {UNLOADABLE_DUMP_STATUS}" in info.message
    assert "quota" in info.message


async def test_rollback_restores_its_position_and_says_why_it_needed_a_server(shop: Shop) -> None:
    await shop.migrate()
    shop.copy_status, old_pair = UNLOADABLE_DUMP_STATUS, await shop.pair()
    change = await shop.start_slow_rollback()
    shop.restores, seed_lsns = True, dict[str, int]()
    for _ in range(100):
        for server in (await shop.servers.inventory.read()).appliances.values():
            seed_lsns |= {server.name: server.seed.position.lsn} if server.seed and server.seed.position else {}
        await asyncio.sleep(0.1)
    assert (await outcome_of(shop.client, change)).error is None
    info = await shop.client.send(GET_RESOURCE("shop-postgres"))
    assert (info.is_dedicated, seed_lsns[info.appliance]) == (True, 1)
    assert "got a dedicated server" in repr([event async for event in shop.client.stream(WATCH_CHANGE(change.id))])
    assert not set(await shop.pair()) & set(old_pair)
