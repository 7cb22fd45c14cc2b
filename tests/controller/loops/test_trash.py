"""A deleted app runs nothing, keeps its data, and is restored or purged completely."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.selection import portable_records
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.scheduler import gc
from controller.model.apps import App, AppChange, Link, NewApp
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.errors import AppExists, AppNotFound
from controller.model.releases import PLACEHOLDER_PROCESS, ProcessType
from controller.model.routes import NewRoute
from controller.state import trash
from controller.state.cron import ScheduleStore
from controller.state.store import ControllerStore
from controller.state.trash import AppTrash
from discovery import clock
from discovery.types import Delete, Put
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.tls import certificates
from hostd.types.volumes import is_build_cache
from router.certificates import Certificates, certificate_record
from router.errors import RouteExists
from router.routes import Routes
from router.tables import SLEEP_STATES
from router.types import CertificateRecord, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.scheduler.support import app_with_volume
from tests.controller.state.support import RELEASE, VOLUME, racing
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until

APP = App(id="id-example", name="example")


async def test_deleted_app_stops_and_is_restored_with_everything(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app, backend, raw = await app_with_volume(client, host), controller.backend, controller.store.raw
    await client.add_route(app.id, NewRoute(domain="www.example.test"))
    pair = certificates.create_self_signed("www", ["www.example.test"], [certificates.SERVER_AUTH])
    pems = pair.certificate_pem.decode(), pair.key_pem.decode()
    certificate = certificate_record("www.example.test", "custom", *pems, now_s=None, owner=app.id)
    await Certificates(raw).put(certificate)
    await backend.schedules.add(app, NewSchedule(name="yearly", cron_expression="0 0 1 7 *", args=("exit",)))
    other = await client.create_app(NewApp(name="other", meta={"note": app.id}))

    async def state() -> object:
        schedules = await backend.schedules.list_schedules(app)
        volumes = {name for name in host.volumes if not is_build_cache(name)}
        return await client.routes(app.id), await client.releases(app.id), schedules, volumes

    before = await state()
    await client.delete_app(app.id, with_volumes=True)
    await async_wait_until("its jobs have ended", lambda: not host.running_jobs())
    assert not await controller.routes.list(app.id)
    assert await Certificates(raw).get(certificate.name) != certificate
    with pytest.raises(AppNotFound) as error:
        await client.app(app.id)
    assert error.value.detail["is_restorable"]
    with pytest.raises(AppExists):
        await client.create_app(NewApp(name="thief", id=app.id))
    backup = portable_records((await raw.range("")).items)
    assert [record.key for record in backup if app.id in f"{record.key}{record.value!r}"] == [tables.APPS.key(other.id)]
    await asyncio.sleep(3 * gc.GC_INTERVAL_S)  # Several garbage collections run.

    await backend.trash.restore(app.id)
    await async_wait_until("it runs again", host.up_jobs)
    assert await state() == before
    assert await Certificates(raw).get(certificate.name) == certificate
    assert not (await raw.range(tables.PARKED.prefix)).items


async def test_name_and_routes_can_be_reused(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    old, restore = await app_with_volume(client, host), controller.backend.trash.restore
    mounts = host.up_jobs()[0].spec.volumes
    await client.add_route(old.id, NewRoute(domain="www.example.test"))
    await client.delete_app(old.id, with_volumes=True)
    await async_wait_until("its jobs have ended", lambda: not host.running_jobs())
    new = await client.create_app(NewApp(name=old.name))
    await client.add_route(new.id, NewRoute(domain="www.example.test"))
    with pytest.raises(AppExists):
        await restore(old.id)
    with pytest.raises(RouteExists, match=r"www\.example\.test"):
        await restore(old.id, "old")
    assert len((await restore(old.id, "old", skips_conflicts=True)).skipped_routes) == 1
    assert [(route.domain, route.service) for route in await client.routes("old")] == [(f"old.{DOMAIN}", "old-web")]
    (job,) = await async_wait_until("it runs again", host.up_jobs)
    assert ([port.service for port in job.spec.ports], job.spec.volumes) == (["old-web"], mounts)

    await client.delete_app("old", with_volumes=True)
    successor = await client.create_app(NewApp(name="old"))
    await controller.backend.trash.purge((await controller.store.trashed_apps())[0].app)
    await async_wait_until("its volumes are removed", lambda: not host.volumes)
    assert await client.app("old") == successor


async def test_deletion_cancels_a_deployment(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 3)
    release = await new_release(client, app, "serve", "v2")
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await async_wait_until("a new job starts", lambda: len(host.starts) > 3)
    await client.delete_app(app.id)
    restored = await controller.backend.trash.restore(app.id)
    formations = {formation.release_id: formation.processes for formation in await client.formations(app.id)}
    assert formations == {restored.app.release_id: {"web": 3}}
    assert await controller.store.raw.get(tables.DEPLOYMENT_LOCKS.key(app.id)) is None


async def test_next_leader_finishes_an_interrupted_deletion_and_restore(
    discovery: MemoryDiscovery, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def crash(*_: object) -> None:
        raise Unavailable("the controller stopped after its transaction")

    async def is_finished() -> bool:
        return not (await store.raw.range(tables.ROUTE_MOVES.prefix)).items

    async with running_controller(discovery) as first:
        app = await first.backend.provisioner.create_app(NewApp(name="example"))
    routes, crashing = await Routes(store.raw).list(), AppTrash(store)
    monkeypatch.setattr(crashing, "_park", crash)
    monkeypatch.setattr(crashing, "_unpark", crash)
    for expected_routes in ([], routes):
        with pytest.raises(Unavailable):
            await (crashing.restore(app.id) if expected_routes else crashing.delete(app.id, "alice"))
        async with running_controller(discovery, "successor"):
            await async_wait_until("the move has finished", is_finished)
        assert await Routes(store.raw).list() == expected_routes


async def test_expiry_depends_only_on_the_time_that_has_passed(
    controller: ControllerDaemon, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.loops.trash.COUNTDOWN_STEP_S", 10)
    for name in ("kept", "expired"):
        await store.create_app(App(id=f"id-{name}", name=name))
    step_wall_clock(-1e9)  # 32 years
    await AppTrash(store).delete("id-kept", "alice")
    step_wall_clock(1e9)
    monkeypatch.setattr(trash, "DELETED_APP_RETENTION_S", 50)
    await AppTrash(store).delete("id-expired", "alice")
    await async_wait_until("one app is purged", lambda: store.is_purged("id-expired"), 120)
    assert not await store.is_purged("id-kept")


async def test_only_an_app_that_never_had_code_to_run_counts_as_temporary(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    async with ControllerClient(client.address, key=KEY) as http:
        for name, type in (("check", PLACEHOLDER_PROCESS), ("built", "web"), ("real", "web")):
            app = await client.create_app(NewApp(name=name))
            release = await new_release(client, app, processes={type: ProcessType(args=("serve",))})
            if name != "built":
                await client.set_release(name, release.id)
            with pytest.raises(Invalid, match="reserved"):
                await http.send(UPDATE_APP(name, body=AppChange(meta={"review.of": "other"})))
            await http.send(DELETE_APP(name, query={"temporary": ""}))
    assert [deleted.app.name for deleted in await controller.store.trashed_apps()] == ["real"]


async def test_restore_skips_the_cron_runs_that_were_due_in_the_trash(store: ControllerStore) -> None:
    step_wall_clock(4200 - clock.now_s() % 3600)  # Ten past the hour.
    await store.create_app(APP)
    schedules = ScheduleStore(store)
    schedule = await schedules.add(APP, NewSchedule(name="hourly", cron_expression="@hourly", args=("exit",)))
    await AppTrash(store).delete(APP.id, "alice")
    step_wall_clock(3 * 3600)
    await AppTrash(store).restore(APP.id)
    assert [(item.due_at, item.runs) for item in await schedules.list_schedules(APP)] == [
        (schedule.due_at + 3 * 3600, ())
    ]


async def test_deletion_discards_the_sleep_state_and_webhook_builds(store: ControllerStore) -> None:
    await store.create_app(APP)
    keys = SLEEP_STATES.key(APP.id), tables.WEBHOOK_QUEUES.key(APP.id), tables.WEBHOOK_OUTPUTS.key(f"{APP.id}/") + "1"
    for key in keys:
        await store.raw.put(key, b"{}")
    await AppTrash(store).delete(APP.id, "alice")
    assert [key for key in keys if await store.raw.get(key)] == []


async def test_restore_refuses_an_invalid_name_and_the_id_of_another_app(store: ControllerStore) -> None:
    for app in (APP, App(id="id-live", name="live"), App(id="id-deleted", name="deleted")):
        await store.create_app(app)
    for app_id in (APP.id, "id-deleted"):
        await AppTrash(store).delete(app_id, "alice")
    for name, error in (("a/b", Invalid), ("id-live", AppExists), ("id-deleted", AppExists)):
        with pytest.raises(error):
            await AppTrash(store).restore(APP.id, name)
    assert (await AppTrash(store).restore(APP.id, "free")).app.name == "free"


async def test_restore_under_a_new_name_continues_the_release_numbers(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    await new_release(client, app, "never-deployed")
    await client.delete_app(app.id)
    restored = (await controller.backend.trash.restore(app.id, "renamed")).app
    assert (await controller.store.release(app.id, restored.release_id)).number == 3
    assert [formation.release_id for formation in await client.formations(app.id)] == [restored.release_id]
    assert (await new_release(client, restored)).number == 4


async def test_restore_under_a_new_name_renames_volumes_and_links(store: ControllerStore) -> None:
    link, volume = Link(hostname="a", port=1, service="example--db"), replace(VOLUME, app_id=APP.id, app_name=APP.name)
    await store.create_app(replace(APP, links=(link,), release_id="r1"))
    await store.create_release(replace(RELEASE, app_id=APP.id, rollback_to=1))
    await store.swap_volumes((None, volume))
    await AppTrash(store).delete(APP.id, "alice")
    assert (await AppTrash(store).restore(APP.id, "new")).app.links == (replace(link, service="new--db"),)
    assert [(item.app_name, item.name_on_host) for item in (await store.volumes(APP.id)).values()] == [
        ("new", volume.name_on_host)
    ]
    release, _ = await store.history(APP.id)
    assert (release.outcome, release.rollback_to, await store.trashed_apps()) == ("served", 0, [])


async def test_deletion_and_restore_leave_the_names_of_other_apps_alone(store: ControllerStore) -> None:
    await store.create_app(APP)
    route = await Routes(store.raw).add(Route(id="1", kind="http", service="s", domain=f"{APP.id}.test", owner="other"))
    await Certificates(store.raw).put(
        CertificateRecord(
            name=route.domain,
            source="custom",
            certificate="",
            private_key="",
            issuer="",
            issued_at=0,
            expires_at=1,
            owner=APP.id,
        )
    )
    await AppTrash(store).delete(APP.id, "alice")
    assert await Routes(store.raw).list() == [route]
    await AppTrash(store).restore(APP.id)
    assert await Certificates(store.raw).get(route.domain) is None


async def test_restore_yields_to_a_concurrent_purge_or_claim_of_the_name(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    app = await store.create_app(App(id="1", name="shop"))
    await AppTrash(store).delete(app.id, "ann")
    async with racing(discovery, Put(tables.APP_NAMES.key("shop"), b"2")) as slow:
        with pytest.raises(AppExists):
            await AppTrash(slow).restore(app.id)
    async with racing(discovery, Delete(tables.TRASH.key(app.id))) as slow:
        with pytest.raises(AppNotFound):
            await AppTrash(slow).restore(app.id, "other")
    assert await store.apps() == []
