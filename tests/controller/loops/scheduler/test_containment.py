"""One app's unreadable, oversized or suspended state affects only that app."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops.scheduler import gc, loop
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.errors import AppSuspended
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import Artifact, ProcessType
from controller.state.cron import ScheduleStore
from controller.state.rename import begin_rename
from controller.state.store import ControllerStore
from controller.state.trash import AppTrash
from discovery.client import Services
from discovery.kit.table import Table
from hostd import suspension
from hostd.client import NodeRecords
from hostd.tables import NODES, SUSPENSIONS, VOLUMES
from hostd.types.cluster import Node
from hostd.types.jobs import Suspension
from hostd.types.limits import MIB, Resources
from router.tables import ROUTES, SLEEP_STATES
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app, running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.scheduler.support import app_with_volume, start_scheduler
from tests.controller.server.api.access import client_of
from tests.controller.state.fleet.support import leader_term, tracking
from tests.controller.state.support import APP, RELEASE
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


def up_ids(host: FakeHost, app: App) -> list[str]:
    return [job.spec.id for job in host.up_jobs() if job.spec.labels["app"] == app.id]


async def store_app(store: ControllerStore, name: str, count: int, artifact_count: int = 1, **fields: Any) -> App:
    """Store a scaled app without admission, as version 0.3.0 could."""
    app = await store.create_app(App(id=f"id-{name}", name=name, release_id="r1"))
    await store.create_artifact(Artifact(id="a", kind="image", layers=LAYERS))
    processes = {"worker": replace(ProcessType(args=("serve",)), **fields)}
    await store.create_release(
        replace(RELEASE, app_id=app.id, artifact_ids=("a",) * artifact_count, processes=processes)
    )
    await store.set_formation(app.id, "r1", lambda _: {"worker": count})
    return app


@pytest.mark.parametrize(
    ("table", "name"),
    [
        (tables.APPS, "{app.id}"),
        (tables.FORMATIONS, "{app.id}/{app.release_id}"),
        (tables.RELEASES, "{app.id}/{app.release_id}"),
        (tables.ARTIFACTS, "{artifact_id}"),
        (tables.DEPLOYMENTS, "{deployment_id}"),
        (tables.RESOURCE_ENV, "{app.id}"),
        (tables.TOMBSTONES, "{app.id}"),
        (tables.TRASH, "{app.id}"),
        (SLEEP_STATES, "{app.id}"),
        (SUSPENSIONS, "{app.id}"),
        (VOLUMES, "{app.id}.data"),
    ],
    ids=lambda value: getattr(value, "prefix", ""),
)
async def test_unreadable_record_freezes_a_rollout_until_it_is_repaired(
    discovery: MemoryDiscovery, store: ControllerStore, host: FakeHost, table: Table[Any], name: str
) -> None:
    async def holdings() -> object:
        ports = (await tables.PORT_RESERVATIONS.list(store.raw)).readable
        return up_ids(host, app), set(host.volumes), (await ROUTES.list(store.raw)).readable, ports

    async with running_controller(discovery) as first, client_of(first) as client:
        app = await client.app((await app_with_volume(client, host)).id)
        release = await new_release(client, app)
        deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
        await async_wait_until("both releases run", lambda: len(up_ids(host, app)) == 2)
    (artifact_id,) = (await store.release(app.id, app.release_id)).artifact_ids
    key = table.key(name.format(app=app, artifact_id=artifact_id, deployment_id=deployment.id))
    original, before = await store.raw.get(key), await holdings()
    await store.raw.put(key, b'{"id":')
    async with running_controller(discovery, "second"):
        other = await store_app(store, "other", 1)
        await asyncio.sleep(3 * gc.SWEEP_INTERVAL_S)
        assert (await holdings(), len(up_ids(host, other))) == (before, 1)
        await (store.raw.put(key, original.value) if original else store.raw.delete(key))
        await asyncio.sleep(30)
        assert ((await store.app(app.id)).release_id, len(up_ids(host, app))) == (release.id, 1)


async def test_node_with_an_unreadable_record_stays_a_member_and_keeps_its_global_jobs(
    discovery: MemoryDiscovery, store: ControllerStore, host: FakeHost
) -> None:
    for id in ("one", "two", "three"):
        await NodeRecords(store.raw).add(Node(id=id, address="192.0.2.1", tags={"ssd": "1"}))
    app = await store_app(store, "agent", 1, is_global=True, tags={"ssd": "1"})
    async with running_controller(discovery):
        before = await async_wait_until("the job is up", lambda: up_ids(host, app))
    for id in ("one", "two"):
        await store.raw.put(NODES.key(id), b"{")
    async with running_controller(discovery, "second") as second:
        await asyncio.sleep(20)
        assert (up_ids(host, app), second.hosts.node_state("two")) == (before, "down")


async def test_unreadable_release_keeps_its_slug_while_other_apps_are_pruned(
    store: ControllerStore, host: FakeHost
) -> None:
    await store.create_artifact(Artifact(id="slug", kind="slug", layers=()))
    await store.raw.put(tables.RELEASES.key(f"{(await store.create_app(APP)).id}/r1"), b'{"artifact_ids":["slug"')
    other = await store_app(store, "other", 0)
    for number in range(2, gc.RELEASES_KEPT + 4):
        await store.create_release(replace(RELEASE, app_id=other.id, id=f"r{number}"))
    async with tracking(store, host) as (desired, hosts):
        collector = gc.ReleaseCollector(store, desired, hosts)
        await collector.sweep()
        await asyncio.sleep(gc.SLUG_MIN_AGE_S + 1)
        await collector.sweep()
    assert await tables.ARTIFACTS.get(store.raw, "slug")
    assert [release.number for release in await store.releases(other.id)][-2:] == [4, 1]


async def test_unknown_fields_survive_the_trash_and_a_rename(
    client: FullControllerClient, store: ControllerStore, host: FakeHost
) -> None:
    async def documents() -> dict[str, Any]:
        ranges = [await store.raw.range(prefix) for prefix in (tables.APPS.prefix, ROUTES.key("http/"))]
        return {item.key: msgspec.json.decode(item.value) for stored in ranges for item in stored.items}

    app = await running_app(client, host, 1)
    for key, document in (await documents()).items():
        await store.raw.put(key, msgspec.json.encode(document | {"future": 1}))
    await store.raw.put(ROUTES.key("tcp/3000"), f'{{"owner":"{app.id}'.encode())
    await client.delete_app(app.id)
    await begin_rename(store, (await AppTrash(store).restore(app.id)).app, "renamed")
    await asyncio.sleep(15)
    stored_app, route = (await documents()).values()
    assert (stored_app["future"], route["future"], route["domain"]) == (1, 1, "renamed.cluster.test")


async def test_oversized_release_and_crash_storm_do_not_delay_another_app(
    store: ControllerStore, host: FakeHost
) -> None:
    oversized = await store_app(store, "a-oversized", 500, artifact_count=10_000)
    await store_app(store, "b-crashing", 500, args=("crash", "1"))
    await store_app(store, "c-small", 1)
    async with leader_term(store, host) as term:
        start_scheduler(store, term)
        await asyncio.sleep(3)
        assert "more than 500 layers" in (await store.waiting_reasons(oversized.id))["worker"]
    names = [spec.labels["app_name"] for spec in host.starts]
    assert names.index("c-small") <= 2 * loop.COMMANDS_PER_APP_MAX
    assert loop.START_BURST < names.count("b-crashing") <= loop.START_BURST + 3 / loop.START_INTERVAL_S + 1
    assert oversized.name not in names


async def test_concurrent_passes_do_not_overcommit_a_host(store: ControllerStore, host: FakeHost) -> None:
    async with Services(host.discoverd) as services:
        (instance,) = await services.instances("hostd")
        await services.register(replace(instance, meta=instance.meta | {"memory_bytes": str(1000 * MIB)}))
    for number in range(10):
        await store_app(store, f"app-{number}", 2, resources=Resources(memory_bytes=300 * MIB))
    async with leader_term(store, host) as term:
        start_scheduler(store, term)
        await asyncio.sleep(5)
    assert len(host.starts) == 3


async def test_suspended_app_gets_no_work_and_only_a_cluster_admin_can_repair_it(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore, host: FakeHost
) -> None:
    app = await running_app(client, host, 2)
    key = await sign_in(controller, "mallory", RoleGrant(role="admin", app_id=app.id, can_read_secrets=True))
    await suspension.suspend(store.raw, host.run_dir, app.name)
    await ScheduleStore(store).add(app, NewSchedule(name="often", cron_expression="* * * * *", args=("exit",)))
    await asyncio.sleep(1)
    host.end(up_ids(host, app)[0])
    await asyncio.sleep(90)
    assert (len(host.starts), len(host.up_jobs())) == (2, 1)
    async with client_of(controller, key) as http:
        reasons = await http.send(GET_WAITING_REASONS(app.id))
        (problem,) = await http.send(LIST_PROBLEMS())
    assert (problem.kind, problem.app_id) == ("app-suspended", app.id)
    assert "`hostd resume example`" in reasons["web"]

    deployment = NewDeployment(release_id=(await new_release(client, app)).id)
    async with client_of(controller, key) as owner:
        assert len(await owner.jobs(app.id)) == 1
        for request in (
            owner.scale(app.id, Scale(processes={"web": 1})),
            owner.delete_app(app.id),
            client.run_job(app.id, NewJob(args=("exit",), is_detached=True)),
            client.create_deployment(app.id, deployment),
        ):
            with pytest.raises(AppSuspended, match="app example is suspended"):
                await request

    await suspension.suspend(store.raw, host.run_dir, app.id, stops_jobs=True)
    await async_wait_until("the controller stops the job", lambda: not host.running_jobs())
    await client.scale(app.id, Scale(processes={"web": 0}))
    await client.create_deployment(app.id, deployment)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await asyncio.sleep(5)
    assert len(host.starts) == 2
    await suspension.resume(store.raw, app.name)
    await asyncio.sleep(5)
    assert [job.spec.labels["release"] for job in host.up_jobs()] == [deployment.release_id]
    assert await tables.CURRENT_PROBLEMS.get(store.raw, problem.id) is None

    await suspension.suspend(store.raw, host.run_dir, app.name)
    await client.delete_app(app.id, purges=True)
    await async_wait_until("the deleted app has stopped", lambda: not host.running_jobs())
    assert await SUSPENSIONS.get(store.raw, app.id) is None


async def test_suspension_of_a_system_app_is_ignored(store: ControllerStore, host: FakeHost) -> None:
    app = await store_app(store, "router", 1)
    await store.change_app(app.id, lambda app: replace(app, meta={"system": "true"}))
    await SUSPENSIONS.put(store.raw, app.id, Suspension(app_name=app.name, stops_jobs=True))
    async with leader_term(store, host) as term:
        start_scheduler(store, term)
        await async_wait_until("the job is up", host.up_jobs)
