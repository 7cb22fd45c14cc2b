"""A fork has no effect outside itself until it is allowed to: no connections, schedules or alerts."""

from __future__ import annotations

import asyncio
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import TEAM_NETWORK, App, ProcessNetworks
from controller.model.builds import BUILD_COMMAND
from controller.model.forks import ForkAllowance, ForkSettings
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType, Release
from controller.model.resources import Appliance, CopySource, Inventory
from controller.state.cron import build_schedule, record_name
from controller.state.fleet import translate
from controller.state.network_access import team_client
from controller.state.resources import records
from controller.state.store import ControllerStore
from discovery import clock
from hostd.runtime.network.isolation import is_confined
from hostd.tables import APP_NETWORKS, PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.jobs import CONFINED_BUILD, CONFINEMENT_LABEL
from hostd.types.network import NetworkPolicy
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.alerts.conftest import hook as hook
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.loops.support import (
    HOURLY_SCHEDULE,
    add_two_teams,
    enforced_policy,
    reachable_ports,
    reserve,
    wait_for_runs,
)
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.alert_receivers import HookReceiver
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until

FORK = App(id="fork", name="fork", fork=ForkSettings(id="fork", is_ready=True))


async def allow(store: ControllerStore, app_id: str, *allowed: ForkAllowance) -> None:
    await store.change_app(
        app_id, lambda app: replace(app, fork=ForkSettings(id=app_id, allowed=allowed, is_ready=True))
    )


async def test_fork_and_its_team_do_not_reach_each_other(controller: ControllerDaemon, store: ControllerStore) -> None:
    networks = {
        "web": ProcessNetworks(names=(TEAM_NETWORK, "back")),
        "db": ProcessNetworks(names=("back",), is_internal=True),
    }
    apps = (
        App(id="shop", name="shop", networks=networks),
        replace(FORK, allowed_clients=(team_client(""),)),
        replace(FORK, id="peer", name="peer", networks=networks),
        App(id="second", name="second", fork=ForkSettings(id="second")),
    )
    for port, app in enumerate(apps, 60000):
        await store.create_app(app)
        await reserve(store, app.id, port, port)
    policy = await enforced_policy(store)
    assert [reachable_ports(policy, key) for key in ("shop/web", "fork", "peer/web", "second")] == [
        {60000},
        {60001, 60002},
        {60001, 60002},
        {60003},
    ]
    assert {"fork", "peer", "peer/web", "peer/*", "second"} <= set(policy.internal_keys or ())
    await allow(store, "peer", ForkAllowance.OUTBOUND)
    policy = await enforced_policy(store)
    assert (policy.outbound_keys, "peer/db" in (policy.internal_keys or ())) == (("peer", "peer/web"), True)


async def test_policy_is_enabled_only_while_a_fork_exists(controller: ControllerDaemon, store: ControllerStore) -> None:
    fork = await store.create_app(FORK)
    assert (await enforced_policy(store)).internal_keys == ("fork",)
    for allowed in ((), (ForkAllowance.DRAINS,)):
        await allow(store, "fork", *allowed)
        await asyncio.sleep(2)
        record = await APP_NETWORKS.get(store.raw, "fork")
        assert record
        assert record.skips_drains == (not allowed)
    await store.delete_app(fork)
    assert await enforced_policy(store) == NetworkPolicy()


async def test_server_of_a_fork_reaches_its_source_and_the_bucket_only_during_the_copy(servers: ManagedServers) -> None:
    backups, database = (await add_two_teams(servers)).appliances.values()
    await servers.store.create_app(replace(FORK, team_id="a"))

    def add_server(inventory: Inventory) -> Appliance:
        server = replace(add_appliance(inventory), is_disposable=True)
        inventory.appliances[server.name] = server
        add_resource(inventory, server, "copy", attachments={"fork": "DATABASE_URL"})
        return server

    server = await servers.inventory.update(add_server)
    await async_wait_until("the server runs", lambda: servers.jobs(server))
    assert all(is_confined(job.spec.labels) for job in servers.jobs(server).values())

    async def rights(source: CopySource | None) -> tuple[set[int], bool]:
        change = partial(
            add_resource, appliance=server, name="copy", attachments={"fork": "DATABASE_URL"}, source=source
        )
        await servers.inventory.update(change)
        policy = await enforced_policy(servers.store)
        return reachable_ports(policy, server.id) & {database.port, backups.port}, server.id in (
            policy.internal_keys or ()
        )

    assert await rights(CopySource(resource="db")) == ({database.port}, True)
    assert await rights(CopySource(resource="db", is_from_backup=True)) == ({database.port, backups.port}, True)
    assert await rights(None) == (set(), True)
    policy = await enforced_policy(servers.store)
    assert (reachable_ports(policy, "fork"), reachable_ports(policy, "shop")) == ({server.port}, {database.port})
    await servers.change(
        database, former_repository=await servers.inventory.update(lambda i: records.add_repository(i, ""))
    )
    assert not (await rights(CopySource(resource="db", is_from_backup=True)))[1]
    assert await rights(None) == (set(), True)
    attachments = {"shop": "DATABASE_URL", "fork": "ORIGINAL_URL"}
    await servers.inventory.update(partial(add_resource, appliance=database, attachments=attachments))
    assert reachable_ports(await enforced_policy(servers.store), "fork") == {server.port, database.port}


def test_only_the_build_of_a_fork_is_not_confined() -> None:
    release = Release(app_id="fork", number=1, artifact_ids=(), processes={"web": ProcessType(args=("serve",))})
    host = translate.TargetHost(host_id="a", host_ip="192.0.2.1")

    def labels(new: NewJob) -> dict[str, str]:
        return translate.one_off_spec(app=FORK, release=release, new=new, artifacts=(), host=host, id="job").labels

    assert is_confined(
        translate.job_spec(app=FORK, release=release, type="web", artifacts=(), host=host, id="job").labels
    )
    for new in (
        NewJob(args=("sh",), labels={CONFINEMENT_LABEL: CONFINED_BUILD}),
        NewJob(args=(), process_type="web"),
        NewJob(args=BUILD_COMMAND),
    ):
        assert is_confined(labels(new))
    assert not is_confined(labels(NewJob(args=BUILD_COMMAND, artifact_ids=("builder",))))


async def test_schedule_of_a_fork_runs_only_once_it_is_allowed(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore, host: FakeHost
) -> None:
    app = await running_app(client, host)
    await allow(store, app.id)
    schedule = build_schedule(HOURLY_SCHEDULE, app, clock.now_s())
    await tables.SCHEDULES.put(store.raw, record_name(schedule), schedule)
    step_wall_clock(schedule.due_at - clock.now_s() + 1)
    await asyncio.sleep(60)
    await wait_for_runs(controller, wait_reason="not allowed")
    await allow(store, app.id, ForkAllowance.CRON)
    await wait_for_runs(controller, "done")


async def test_problem_of_a_fork_causes_an_alert_only_once_it_is_allowed(
    controller: ControllerDaemon, store: ControllerStore, hook: HookReceiver
) -> None:
    await store.create_app(FORK)
    await PROBLEMS.put(store.raw, "test", [Condition("database-down", "Its database is down.", app="fork")])
    await asyncio.sleep(60)
    assert [item.app for item in (await tables.CURRENT_PROBLEMS.list(store.raw)).complete().values()] == ["fork"]
    assert not hook.requests
    await allow(store, "fork", ForkAllowance.ALERTS)
    await async_wait_until("the alert arrives", lambda: hook.requests)
