"""A rename moves everything or nothing, and leaves nothing behind for the next app with the old name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.loops.rollouts import rename
from controller.loops.rollouts.deployer import Deployer
from controller.loops.scheduler.loop import Scheduler
from controller.model.apps import App, AppChange, Link, NewApp
from controller.model.deployments import NewDeployment, RenamePlan
from controller.model.errors import AppExists, InvalidName
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from controller.model.routes import NewRoute
from controller.state.deployments import DeploymentStore
from controller.state.rename import MOVED_ROUTES_MAX, begin_rename, renamed_route
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.types import Put
from discovery.wire.errors import Conflict, Invalid, ServiceError
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from router.errors import RouteExists
from router.routes import Routes, route_key
from router.settings import update_settings
from router.tables import LAST_ADDED, ROUTES
from router.types import EdgeSettings, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.rollouts.support import SERVER, deployed_app, up_ids, wait_finished
from tests.controller.state.fleet.support import report_jobs, started, tracking, web_job
from tests.controller.state.support import APP, RELEASE, VOLUME, racing
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

WEB = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
QUEUE = ProcessType(args=("serve",), ports=(Port(service="old--queue"),), is_singleton=True)


@pytest.mark.parametrize("step", ["_commit", "_update_routes", "_restart"])
async def test_next_leader_finishes_a_rename(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    has_reached_step = asyncio.Event()

    async def hang(*_: Any) -> None:
        has_reached_step.set()
        await asyncio.Event().wait()

    async with (
        running_controller(discovery) as first,
        FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client,
    ):
        app = await deployed_app(client, "old", web=(WEB, 2), queue=(QUEUE, 1))
        await deployed_app(client, "caller", worker=(SERVER, 1))
        for name in ("old", "caller"):
            await client.change_app(name, AppChange(links=(Link(hostname="queue", port=1, service="old--queue"),)))
        await client.add_route("old", NewRoute(domain="www.example.test", redirect_host=f"old.{DOMAIN}"))
        await client.add_route("old", NewRoute(domain=f"*.old.{DOMAIN}"))
        await client.add_route("old", NewRoute(kind="tcp", service="old--queue"))
        (volume_name,) = host.volumes
        with monkeypatch.context() as patch:
            patch.setattr(rename.RenameRollout, step, hang)
            deployment = await client.rename("old", "new")
            await asyncio.wait_for(has_reached_step.wait(), 30)
        for name in ("old", "new"):
            with pytest.raises(AppExists):
                await client.create_app(NewApp(name=name))
    async with (
        running_controller(discovery, "second") as second,
        FullControllerClient(f"http://127.0.0.1:{second.port}", KEY) as client,
    ):
        assert (await wait_finished(client, deployment))[0].status == "complete"
        assert [(route.domain, route.service, route.redirect_host) for route in await client.routes("new")] == [
            (f"new.{DOMAIN}", "new-web", ""),
            ("www.example.test", "new-web", f"new.{DOMAIN}"),
            (f"*.new.{DOMAIN}", "new-web", ""),
            ("", "new--queue", ""),
        ]
        specs = [job.spec for job in host.up_jobs()]
        assert sorted(port.service for spec in specs for port in spec.ports) == ["new--queue", "new-web", "new-web"]
        assert [link.service for spec in specs for link in spec.links or ()] == ["new--queue"] * 4
        assert [mount.name for spec in specs for mount in spec.volumes] == [volume_name] * 2
        # Backups name a volume after its app, so two apps must not share that name.
        assert [volume.app_name for volume in (await store.volumes(app.id)).values()] == ["new"]
        await deployed_app(client, "old", web=(WEB, 1))
        assert host.starts[-1].volumes[0].name != volume_name


async def test_failed_rename_changes_nothing(client: FullControllerClient, host: FakeHost) -> None:
    await deployed_app(client, "old", web=(ProcessType(args=("up-after", "1"), ports=(Port(service="old-web"),)), 1))
    job_ids, routes = up_ids(host), await client.routes("old")
    deployment = await client.rename("old", "new")
    await async_wait_until("the new job starts", lambda: len(host.starts) == 2)
    host.end(host.starts[-1].id, exit_status=7)
    assert "status 7" in (await wait_finished(client, deployment))[0].error
    await async_wait_until("only the old job is up", lambda: up_ids(host) == job_ids)
    assert await client.routes("old") == routes
    await client.create_app(NewApp(name="new"))
    with pytest.raises(Invalid, match="does not belong"):
        await client.create_deployment("old", NewDeployment(release_id=deployment.new_release_id))


async def test_earlier_releases_cannot_claim_the_old_services(client: FullControllerClient) -> None:
    app = await deployed_app(client, "old", queue=(QUEUE, 0))
    await client.create_deployment("old", NewDeployment(release_id=(await new_release(client, app)).id))
    await wait_finished(client, await client.rename("old", "new"))
    for request in (
        client.scale("new", Scale(release_id="v1", processes={"queue": 1})),
        client.add_route("new", NewRoute(kind="tcp", service="old--queue")),
        new_release(client, app, processes={"queue": QUEUE}),
    ):
        with pytest.raises(Invalid, match="does not belong"):
            await request
    await client.create_deployment("new", NewDeployment(release_id="v1"))
    assert (await client.current_release("new")).processes["queue"].ports[0].service == "new--queue"


async def test_name_must_be_free_and_deletion_frees_both_names(client: FullControllerClient) -> None:
    await deployed_app(client, "old", web=(ProcessType(args=("up-after", "1")), 1))
    await client.create_app(NewApp(name="other"))
    await client.add_route("other", NewRoute(domain=f"routed.{DOMAIN}"))
    for name, error in (("other", AppExists), ("routed", RouteExists), ("a--b", InvalidName), ("old", Invalid)):
        with pytest.raises(error):
            await client.rename("old", name)
    await client.rename("old", "new")
    await client.delete_app("old")
    for name, new_name in (("other", "new"), ("new", "old")):  # This app has no release.
        assert (await wait_finished(client, await client.rename(name, new_name)))[0].status == "complete"
    assert [app.name for app in await client.apps()] == ["old"]


@pytest.mark.parametrize(
    ("domain", "expected", "pem"),
    [("a.old.localhost", "a.new.localhost", ""), ("bold.c.test", "bold.c.test", "pem"), ("old.org", "old.org", "pem")],
)
def test_only_names_under_the_default_domain_change_and_lose_their_certificate(
    domain: str, expected: str, pem: str
) -> None:
    route = Route(id="1", kind="http", service="old-web", domain=domain, certificate="pem", private_key="pem")
    route = renamed_route(
        route, RenamePlan(old_name="old", new_name="new"), EdgeSettings(domain="c.test", alias_domains=("localhost",))
    )
    assert (route.domain, route.certificate, route.private_key) == (expected, pem, pem)


async def test_rename_is_refused_for_the_id_of_an_app_and_during_a_push_or_restore(store: ControllerStore) -> None:
    await store.create_app(APP)
    for key in (
        tables.APPS.key("new"),
        tables.TRASH.key("new"),
        tables.PUSH_LOCKS.key(APP.id),
        tables.RESTORE_JOURNALS.key(APP.id),
    ):
        await store.raw.put(key, b"{}")
        with pytest.raises(ServiceError, match=r"already exists|in progress"):
            await begin_rename(store, APP, "new")
        await store.raw.delete(key)


async def test_rename_names_linking_apps_that_fail_to_restart_and_spares_other_apps(
    client: FullControllerClient, host: FakeHost
) -> None:
    await client.create_app(NewApp(name="old"))
    for name, service in (("broken", "old-web"), ("caller", "old-web"), ("unrelated", "caller-web")):
        await deployed_app(client, name, web=(SERVER, 1))
        await client.change_app(name, AppChange(links=(Link(hostname="a", port=1, service=service),)))
    deployment = await client.rename("old", "new")
    await async_wait_until("the first restart begins", lambda: len(host.starts) == 4)
    host.end(host.starts[-1].id)
    deployment, _ = await wait_finished(client, deployment)
    assert deployment.rename == RenamePlan(old_name="old", new_name="new", stale_apps=("broken",))
    assert [spec.labels["app_name"] for spec in host.starts].count("unrelated") == 1


DEFAULT_ROUTE = Route(id="1", kind="http", service="shop-web", owner=APP.id, domain="shop.c.test")


@asynccontextmanager
async def deploying(store: ControllerStore, host: FakeHost) -> AsyncIterator[None]:
    """Run a deployer without a scheduler, so that no job starts or stops."""
    async with (
        Store(host.discoverd) as own_store,
        tracking(ControllerStore(own_store), host) as state,
        started(Deployer(store, *state, Scheduler(store, *state)).start),
    ):
        yield


@pytest.mark.parametrize(("change", "name"), [("app", "new"), ("route", "new"), ("claim", "shop")])
async def test_commit_respects_concurrent_changes(
    store: ControllerStore, discovery: MemoryDiscovery, host: FakeHost, change: str, name: str
) -> None:
    await store.create_app(APP)
    await store.swap_volumes((None, replace(VOLUME, app_name="new")))
    await update_settings(store.raw, lambda _: EdgeSettings(domain="c.test"))
    route = await Routes(store.raw).add(DEFAULT_ROUTE, is_default=True)
    deployment = await begin_rename(store, APP, "new")
    foreign = replace(route, id="2", owner="other", domain="new.c.test")
    writes = {
        "app": [Put(tables.APPS.key(APP.id), encode(replace(APP, meta={"a": "b"})))],
        "route": [Put(route_key(route), ROUTES.encode(replace(route, is_sticky=True)))],
        "claim": [Put(route_key(foreign), ROUTES.encode(foreign)), Put(LAST_ADDED.key(), b"2")],
    }
    async with racing(discovery, *writes[change]) as slow, deploying(slow, host):
        await asyncio.sleep(3)
    app, (route,) = await store.app(APP.id), await Routes(store.raw).list(APP.id)
    assert (app.name, route.domain) == (name, f"{name}.c.test")
    assert (bool(app.meta), route.is_sticky) == (change == "app", change == "route")
    assert [volume.app_name for volume in (await store.volumes(APP.id)).values()] == [name]
    assert (await DeploymentStore(store).get(deployment.id)).status == ("complete" if name == "new" else "failed")


async def test_rename_is_refused_after_a_concurrent_push_and_above_the_route_limit(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    await store.create_app(APP)
    await update_settings(store.raw, lambda _: EdgeSettings(domain="c.test"))
    routes = [
        replace(DEFAULT_ROUTE, id=str(index), domain=f"a{index}.shop.c.test") for index in range(MOVED_ROUTES_MAX + 1)
    ]
    await store.raw.txn([], [Put(route_key(route), ROUTES.encode(route)) for route in routes])
    with pytest.raises(ServiceError, match="more than 60 routes"):
        await begin_rename(store, APP, "new")
    await store.raw.delete(route_key(routes[0]))
    async with racing(discovery, Put(tables.PUSH_LOCKS.key(APP.id), b"1")) as slow:
        with pytest.raises(Conflict, match="changed while"):
            await begin_rename(slow, APP, "new")


async def test_old_name_is_held_until_its_jobs_stop_and_a_busy_linking_app_is_stale(
    store: ControllerStore, host: FakeHost
) -> None:
    app = await store.create_app(replace(APP, release_id="r1", deploy_timeout_s=2))
    await store.create_release(replace(RELEASE, processes={"web": ProcessType()}, rollback_to=7))
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    for id in ("busy", "unreleased"):
        await store.create_app(App(id=id, name=id, links=(Link(hostname="a", port=1, service="shop-web"),)))
        await report_jobs(host, web_job(id, {"app": id}))
    await store.raw.put(tables.DEPLOYMENT_LOCKS.key("busy"), b"other")
    deployment = await begin_rename(store, app, "new")
    await report_jobs(
        host, web_job("old", is_up=True), web_job("new", {"release": deployment.new_release_id}, is_up=True)
    )
    async with deploying(store, host):
        await asyncio.sleep(20)
        assert (await store.app("shop")).name == "new"
        host.end("old")
        await asyncio.sleep(10)
    finished = await DeploymentStore(store).get(deployment.id)
    assert (finished.status, finished.rename) == (
        "complete",
        RenamePlan(old_name="shop", new_name="new", stale_apps=("busy",)),
    )
    assert not (await store.release(APP.id, finished.new_release_id)).rollback_to
