"""What the controller does with backup stores, recovery windows and single servers when node `two` is lost."""

from __future__ import annotations

import asyncio

import pytest

from controller import tables
from controller.admin.backup.inventory import omission_reason
from controller.model.apps import NewApp
from controller.model.endpoints.resources import (
    ADD_RESOURCE,
    ATTACH_RESOURCE,
    DETACH_RESOURCE,
    GET_BACKUPS,
    PROMOTE_LAST_MEMBER,
    RECOVER_RESOURCE,
)
from controller.model.resources import (
    CopySet,
    CopySource,
    NewAttachment,
    NewRecovery,
    NewResource,
)
from discovery import clock
from discovery.wire.errors import Conflict, Invalid
from hostd.errors import NodeHasVolumes
from hostd.types.conditions import Condition
from tests.controller.loops.databases.support import (
    ManagedServers,
    add_servers,
    problems,
    published_config,
    report_backup,
    stop_node,
)
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.state.resources.inventories import applied_status
from tests.support.hints import ends_problem, hint_command


async def remove_as_advised(cluster: FakeCluster, problem: Condition) -> None:
    assert hint_command(problem.hint, "remove") == ["hostd", "remove", "--force", "two"]
    await cluster.nodes.remove("two")


async def restore(servers: ManagedServers, target_at: float) -> None:
    source = CopySource(resource="shop-db", is_from_backup=True, target_at=target_at)
    await servers.client.send(ADD_RESOURCE("shop", body=NewResource(provider="redis", source=source)))


@ends_problem("backup-single-copy")
async def test_only_the_record_makes_a_member_count_as_a_copy(cluster: FakeCluster, servers: ManagedServers) -> None:
    _, store = await add_servers(servers, data_host="one", store_host="one")
    await servers.report(store, 2, role="standby")
    for in_sync, kinds, destination in (((1,), ["backup-single-copy"], "node one"), ((1, 2), [], "nodes one and two")):
        await tables.COPY_SETS.put(servers.store.raw, f"{store.id}/copies", CopySet(primary=1, in_sync=in_sync))
        assert [problem.kind for problem in await problems(servers, store)] == kinds
        report = await servers.client.send(GET_BACKUPS("shop-db"))
        assert (report.destination, report.shares_disk) == (destination, bool(kinds))
    await cluster.nodes.check_no_volumes("two")
    await stop_node(servers, cluster, store, 2)
    await remove_as_advised(cluster, *await problems(servers, store))
    assert not await problems(servers, store)


async def test_outdated_copy_is_used_only_after_the_current_one_was_removed(
    cluster: FakeCluster, servers: ManagedServers
) -> None:
    server, store = await add_servers(servers, data_host="one", store_host="two")
    name, copies = f"{store.id}/copies", CopySet(primary=1, in_sync=(1,), outdated=(2,))
    await tables.COPY_SETS.put(servers.store.raw, name, copies)
    await asyncio.sleep(5)
    await stop_node(servers, cluster, store)
    await servers.report(store, 2, role="primary")
    (problem,) = await problems(servers, store)
    assert await tables.COPY_SETS.get(servers.store.raw, name) == copies
    with pytest.raises(NodeHasVolumes):
        await cluster.nodes.check_no_volumes("two")
    await remove_as_advised(cluster, problem)
    assert not await problems(servers, store)
    assert await tables.COPY_SETS.get(servers.store.raw, name) == CopySet(primary=2, in_sync=(2,))
    assert (await servers.inventory.read()).appliances[server.name].repositories == [server.repository]


@ends_problem("backup-store-down")
async def test_lost_store_leaves_no_problem_and_no_claim_about_its_backups(
    cluster: FakeCluster, servers: ManagedServers
) -> None:
    server, store = await add_servers(servers, data_host="one", store_host="two")
    assert (await servers.client.send(GET_BACKUPS("shop-db"))).verified_at == 5
    await stop_node(servers, cluster, store)
    (problem,) = await problems(servers, store)
    with pytest.raises(Conflict, match="on node two, which cannot be reached"):
        await restore(servers, 0)
    await remove_as_advised(cluster, problem)
    assert (problem.kind, await problems(servers, store)) == ("backup-store-down", [])
    await report_backup(servers, server, 2000)
    report = await servers.client.send(GET_BACKUPS("shop-db"))
    assert (report.destination, report.verified_at, bool(report.earlier_windows)) == ("node one", 0, False)
    before = await servers.inventory.read()
    with pytest.raises(Invalid, match="no backup of that time") as refusal:
        await restore(servers, 1500)
    assert refusal.value.hint.startswith("choose a time from 1970-01-01T00:33:20Z to")
    for target_at in (999, -1, clock.now_s() + 60, 1e300):
        with pytest.raises(Invalid, match=r"no backup of that time|out of range|in the future"):
            await restore(servers, target_at)
    assert await servers.inventory.read() == before
    await restore(servers, 2000)


async def test_lost_server_is_refilled_before_its_app_can_log_in_or_it_is_backed_up(
    cluster: FakeCluster, servers: ManagedServers
) -> None:
    server, _ = await add_servers(servers, data_host="two", store_host="one")
    original = (await servers.inventory.read()).resources["shop-db"]
    env, recover = (
        await servers.store.resource_env(*original.attachments),
        RECOVER_RESOURCE("shop-db", body=NewRecovery()),
    )
    await stop_node(servers, cluster, server)
    with pytest.raises(Conflict, match="still has its volume"):
        await servers.client.send(recover)
    await cluster.nodes.remove("two")
    for number, exit_status in ((2, 1), (3, 0)):
        (problem,) = await problems(servers, server)
        assert " ".join(hint_command(problem.hint, "recover")) == "flynn -a shop redis recover -r shop-db"
        for _attempt in range(2):
            await servers.client.send(recover)
            await asyncio.sleep(5)
        config = await published_config(servers, server)
        assert (list(config.members), config.repository) == ([number], None)
        assert original.database.logins[0] not in config.databases[0].logins
        assert await servers.store.resource_env(*original.attachments) == env
        status = applied_status((await servers.inventory.read()).resources["shop-db"])
        await tables.DATABASE_STATUSES.put(servers.store.raw, f"{server.id}/databases", status.databases)
        await servers.report(server, number, role="primary")
        await asyncio.sleep(5)
        (job,) = (job for job in servers.host.up_jobs() if "task" in job.spec.labels)
        assert server.repository in servers.host.starts[-1].secrets[0].content
        servers.host.end(job.spec.id, exit_status=exit_status)
    assert not await problems(servers, server)
    assert (await servers.inventory.read()).resources["shop-db"] == original
    recovered = await published_config(servers, server)
    assert recovered.repository
    assert recovered.backup_request not in ("", original.database.name)  # It may have been created as a copy.


async def test_database_in_recovery_is_not_a_disposable_copy(cluster: FakeCluster, servers: ManagedServers) -> None:
    server, _ = await add_servers(servers, data_host="two", store_host="one")
    await stop_node(servers, cluster, server)
    await cluster.nodes.remove("two")
    assert await problems(servers, server)
    await servers.client.send(RECOVER_RESOURCE("shop-db", body=NewRecovery()))
    await servers.client.send(DETACH_RESOURCE("shop", "shop-db"))
    await servers.client.send(ATTACH_RESOURCE("shop", "shop-db", body=NewAttachment(variable="QUEUE_URL")))
    resource = (await servers.inventory.read()).resources["shop-db"]
    assert resource.withheld_logins
    assert not omission_reason(resource)


async def test_stale_valkey_replica_takes_over_only_when_it_is_promoted(
    cluster: FakeCluster, servers: ManagedServers
) -> None:
    server, _ = await add_servers(servers, data_host="two", store_host="one")
    await servers.change(server, members={1: "two", 2: "one"}, last_member=2)
    name, copies = f"{server.id}/copies", CopySet(primary=1, in_sync=(1,), outdated=(2,))
    await tables.COPY_SETS.put(servers.store.raw, name, copies)
    await servers.report(server, 2, is_promotable=True)
    await asyncio.sleep(5)
    await stop_node(servers, cluster, server)
    await cluster.nodes.remove("two")
    (problem,) = await problems(servers, server)
    assert hint_command(problem.hint, "promote") == ["flynn", "-a", "shop", "redis", "promote", "-r", "shop-db"]
    with pytest.raises(Conflict, match="newer than its backups"):
        await servers.client.send(RECOVER_RESOURCE("shop-db", body=NewRecovery()))
    assert await tables.COPY_SETS.get(servers.store.raw, name) == copies
    await servers.client.send(PROMOTE_LAST_MEMBER("shop-db"))
    await asyncio.sleep(5)
    assert await tables.COPY_SETS.get(servers.store.raw, name) is None


async def test_backup_replaces_a_valkey_replica_that_is_older(cluster: FakeCluster, servers: ManagedServers) -> None:
    server, _ = await add_servers(servers, data_host="two", store_host="one")
    await servers.change(server, members={1: "two", 2: "one"}, last_member=2)
    backup_at = (await servers.client.send(GET_BACKUPS("shop-db"))).backups[-1].finished_at
    copies = CopySet(primary=1, in_sync=(1,), outdated=(2,), outdated_at={2: backup_at - 0.5})
    await tables.COPY_SETS.put(servers.store.raw, f"{server.id}/copies", copies)
    await servers.report(server, 2, is_promotable=True)
    await asyncio.sleep(5)
    await stop_node(servers, cluster, server)
    await cluster.nodes.remove("two")
    assert await problems(servers, server)
    await servers.client.send(RECOVER_RESOURCE("shop-db", body=NewRecovery()))
    await asyncio.sleep(5)
    assert list((await published_config(servers, server)).members) == [3]


async def test_cache_has_no_backups_and_is_only_for_valkey(servers: ManagedServers) -> None:
    await servers.inventory.set_image("valkey", servers.image)
    await servers.client.create_app(NewApp(name="shop"))
    with pytest.raises(Invalid, match="cannot be a cache"):
        await servers.client.send(ADD_RESOURCE("shop", body=NewResource(provider="mysql", is_cache=True)))
    cache = await servers.client.send(ADD_RESOURCE("shop", body=NewResource(provider="redis", is_cache=True)))
    await asyncio.sleep(5)
    config = await published_config(servers, (await servers.inventory.read()).appliances[cache.appliance])
    assert (config.is_cache, config.repository) == (True, None)
    assert "no backups" in (await servers.client.send(GET_BACKUPS(cache.name))).destination
    with pytest.raises(Conflict, match="is set by resource"):
        await servers.client.send(ADD_RESOURCE("shop", body=NewResource(provider="redis")))
