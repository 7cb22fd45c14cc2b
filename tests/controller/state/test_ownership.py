"""What belongs to one app no other app can have, and the platform's own belongs to root on the host."""

from __future__ import annotations

import asyncio
import base64
from typing import Any

import msgspec
import pytest

from controller.api.app import ENDPOINTS
from controller.daemon import Controller
from controller.errors import AppProtected, TlsRequired
from controller.state import validation
from controller.state.store import ControllerStore
from controller.types import (
    App,
    AppChange,
    MoveVolume,
    NewApp,
    NewDeployment,
    NewJob,
    NewRelease,
    NewReview,
    NewRoute,
    NewSchedule,
    ProcessType,
    Release,
    ReleaseRef,
    RouteChange,
    Scale,
)
from discovery.client import Store
from discovery.wire.errors import Invalid
from discovery.wire.http.client import HttpClient
from hostd.types import Port, VolumeMount
from router.client import Routes
from router.errors import InvalidRoute, RouteExists
from tests.controller.client import ControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until
from tests.support.web import Session


def with_volume(name: str) -> dict[str, ProcessType]:
    return {"web": ProcessType(args=("serve",), volumes=(VolumeMount(name=name, path="/data"),))}


def volumes(release: Release) -> list[str]:
    return [volume.name for process in release.processes.values() for volume in process.volumes]


async def two_apps(client: ControllerClient) -> tuple[App, App]:
    return await client.create_app(NewApp(name="owner")), await client.create_app(NewApp(name="other"))


# the platform's own apps


@pytest.fixture
async def system(client: ControllerClient, store: ControllerStore) -> App:
    """An app of the platform, as bootstrap makes them: by the store."""
    app = await store.create_app(validation.app(NewApp(name="router"), 1, is_system=True))
    artifact = (await new_release(client, await client.create_app(NewApp(name="template")))).artifact_ids
    for id in ("old", "new"):
        web = ProcessType(args=("serve",), grants=("discovery",), env={"KEY": "secret"})
        new = NewRelease(id=id, artifact_ids=artifact, env={"KEY": "secret"}, processes={"web": web})
        await store.create_release(validation.release(new, app, 1))
    return await store.change_app(app.id, lambda app: msgspec.structs.replace(app, release_id="new"))


async def test_nobody_calls_an_app_the_platforms_own(client: ControllerClient) -> None:
    with pytest.raises(Invalid):
        await client.create_app(NewApp(name="mine", meta={"system": "true"}))
    app = await client.create_app(NewApp(name="mine"))
    with pytest.raises(Invalid):
        await client.change_app("mine", AppChange(meta={"system": "true"}))
    assert await client.app("mine") == app


async def test_the_cluster_key_changes_nothing_of_the_platforms_own(
    client: ControllerClient, controller: Controller, system: App
) -> None:
    bodies: dict[tuple[str, str], Any] = {
        ("POST", "/apps/{app}"): AppChange(meta={}),
        ("DELETE", "/apps/{app}"): None,
        ("DELETE", "/apps/{app}/repository"): None,
        ("POST", "/apps/{app}/volumes/{volume}/reset"): None,
        ("PUT", "/apps/{app}/volumes/{volume}/node"): MoveVolume(host_id="one"),
        ("POST", "/apps/{app}/releases"): NewRelease(artifact_ids=()),
        ("PUT", "/apps/{app}/release"): ReleaseRef(release_id="old"),
        ("PUT", "/apps/{app}/scale"): Scale(processes={"web": 0}),
        ("POST", "/apps/{app}/deployments"): NewDeployment(release_id="old"),
        ("POST", "/apps/{app}/jobs"): NewJob(args=("serve",)),
        ("DELETE", "/apps/{app}/jobs/{job}"): None,
        ("GET", "/apps/{app}/jobs/{job}/attach"): None,
        ("PUT", "/apps/{app}/reviews"): NewReview(branch="fix"),
        ("POST", "/apps/{app}/schedules"): NewSchedule(name="x", times="@daily", args=("serve",)),
        ("DELETE", "/apps/{app}/schedules/{schedule}"): None,
        ("POST", "/apps/{app}/routes"): NewRoute(domain="a.test"),
        ("POST", "/apps/{app}/routes/{route}"): RouteChange(is_sticky=True),
        ("DELETE", "/apps/{app}/routes/{route}"): None,
    }
    table = [endpoint for endpoint in ENDPOINTS if "{app}" in endpoint.path]
    assert {(e.method, e.path) for e in table if e.method != "GET" or e.kind == "websocket"} == bodies.keys()
    async with HttpClient(client.address, key=KEY) as caller:
        for (method, path), body in bodies.items():
            with pytest.raises(AppProtected):
                await caller.request(
                    method, path.format(app="router", job="x", route="x", schedule="x", volume="x"), body=body
                )


async def test_the_platforms_own_may_be_scaled_up_only_in_their_current_release(
    client: ControllerClient, host: FakeHost, system: App
) -> None:
    await client.scale("router", Scale(processes={"web": 2}))
    await async_wait_until("both are up", lambda: len(host.up()) == 2)
    for scale in (Scale(processes={"web": 0}), Scale(processes={"web": 1}, release_id="old")):
        with pytest.raises(AppProtected):
            await client.scale("router", scale)
    assert len(host.up()) == 2


async def test_the_keys_of_the_platforms_own_are_not_shown(client: ControllerClient, system: App) -> None:
    shown = [await client.current_release("router"), await client.release("router", "v1")]
    shown += await client.releases("router")
    assert [release.env for release in shown] == [{"KEY": "(hidden)"}] * 4
    assert b"secret" not in msgspec.json.encode(shown)


async def test_no_key_is_taken_that_came_to_the_router_in_clear(client: ControllerClient) -> None:
    """The header is the router's own, `tests/router` has it; a caller inside the cluster sends none."""
    key = {"Authorization": "Basic " + base64.b64encode(f":{KEY}".encode()).decode()}
    for scheme, status in (("http", 401), ("https", 200)):
        async with Session().get(f"{client.address}/apps", headers=key | {"X-Forwarded-Proto": scheme}) as answer:
            assert answer.status == status
            assert (TlsRequired.code in await answer.text()) is (scheme == "http")


# volumes and services


async def test_no_app_can_name_the_volume_of_another(client: ControllerClient, host: FakeHost) -> None:
    owner, other = await two_apps(client)
    made = await new_release(client, owner, processes=with_volume("data"))
    assert volumes(made) == [f"{owner.id}.data"]
    copied = NewRelease(artifact_ids=made.artifact_ids, processes=made.processes)
    assert volumes(await client.create_release(owner.id, copied)) == volumes(made)
    for name in ("data", f"{owner.id}.data", "gitreceive"):
        release = await new_release(client, other, processes=with_volume(name))
        assert volumes(release) == [f"{other.id}.{name}"]
        await client.set_release(other.id, release.id)
        mount = VolumeMount(name=name, path="/data")
        await client.run_job(other.id, NewJob(args=("serve",), volumes=(mount,), is_detached=True))
        assert [volume.name.partition("+")[0] for volume in host.starts[-1].volumes] == [f"other.{name}"]
    for name in ("../data", "owner.data+0123456789abcdef"):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_volume(name))


def with_service(name: str, number: int = 0) -> dict[str, ProcessType]:
    return {"web": ProcessType(args=("serve",), ports=(Port(service=name, number=number),))}


async def test_no_app_answers_for_a_service_of_another(client: ControllerClient) -> None:
    _, other = await two_apps(client)
    for name in ("controller", "blobstore", "owner-web", "owner--db", "other", "other-db"):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_service(name))
    for name in ("other-web", "other--db"):
        await new_release(client, other, processes=with_service(name))
    for number in (22, 443, 2222):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_service("other-web", number))


async def test_names_from_before_they_had_owners_stay_with_the_app_that_has_them(
    client: ControllerClient, store: ControllerStore
) -> None:
    owner, other = await two_apps(client)
    template = await new_release(client, owner)
    web = msgspec.structs.replace(with_volume("data")["web"], ports=(Port(service="postgres"),))
    await store.create_release(msgspec.structs.replace(template, id="old", processes={"web": web}))
    again = await new_release(client, owner, processes={"web": web})
    assert (volumes(again), again.processes["web"].ports) == ([f"{owner.id}.data"], web.ports)
    assert volumes(await new_release(client, other, processes=with_volume("data"))) == [f"{other.id}.data"]
    assert (await client.add_route("owner", NewRoute(domain="a.test", service="postgres"))).service == "postgres"
    for refused in (with_service("postgres"), {"web": web}):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=refused)


# routes


async def test_who_has_a_host_name_has_all_its_paths(client: ControllerClient) -> None:
    await two_apps(client)
    await client.add_route("owner", NewRoute(domain="www.a.test", path="/shop"))
    await client.add_route("owner", NewRoute(domain="*.b.test"))
    for domain in ("www.a.test", "WWW.a.test.", "*.a.test", "x.b.test", "y.x.b.test", "*.x.b.test", "*.b.test"):
        with pytest.raises(RouteExists, match=r"to owner$"):
            await client.add_route("other", NewRoute(domain=domain, path="/mine"))
    for domain in ("www.a.test", "*.a.test", "x.b.test"):
        await client.add_route("owner", NewRoute(domain=domain, path="/more"))
    for domain in ("a.test", "b.test", "www.a.test.com"):
        await client.add_route("other", NewRoute(domain=domain))


async def test_two_apps_that_want_a_name_at_the_same_time_do_not_both_get_it(client: ControllerClient) -> None:
    await two_apps(client)
    wanted = [("owner", "*.a.test"), ("other", "x.a.test"), ("owner", "y.a.test"), ("other", "*.x.a.test")]
    adds = (client.add_route(app, NewRoute(domain=domain)) for app, domain in wanted)
    done = await asyncio.gather(*adds, return_exceptions=True)
    assert {type(result) for result in done} <= {RouteExists, type(done[0]), type(done[1])}
    owners = {route.owner for route in await client.all_routes() if route.domain.endswith("a.test")}
    assert len(owners) == 1


async def test_a_domain_that_two_apps_had_before_is_still_both_apps_own(client: ControllerClient, raw: Store) -> None:
    owner, other = await two_apps(client)
    for app, path in ((owner, "/"), (other, "/api/")):
        route = validation.route(NewRoute(domain="a.test", path=path), app, 1)
        await raw.put(f"/router/routes/http/a.test{path}", msgspec.json.encode(route))
    for app in (owner, other):
        await client.add_route(app.id, NewRoute(domain="a.test", path=app.name))
    await client.create_app(NewApp(name="third"))
    with pytest.raises(RouteExists):
        await client.add_route("third", NewRoute(domain="a.test", path="third"))


async def test_a_wildcard_of_the_clusters_domain_from_before_hinders_no_new_app(
    client: ControllerClient, raw: Store
) -> None:
    owner, _ = await two_apps(client)
    route = validation.route(NewRoute(domain=f"*.{DOMAIN}"), owner, 1)
    await raw.put(f"/router/routes/http/*.{DOMAIN}/", msgspec.json.encode(route))
    await client.create_app(NewApp(name="third"))
    await client.add_route("third", NewRoute(domain=f"third.{DOMAIN}", path="/more"))
    assert len(await client.routes("third")) == 2


async def test_names_ports_and_services_of_the_platform_are_nobodys_to_take(
    client: ControllerClient, raw: Store, system: App
) -> None:
    await two_apps(client)
    await Routes(raw).add(validation.route(NewRoute(domain=f"controller.{DOMAIN}", service="controller"), system, 1))
    await Routes(raw).add(validation.route(NewRoute(kind="tcp", port=2222, service="gitreceive"), system, 1))
    for domain in (f"controller.{DOMAIN}", f"*.{DOMAIN}", f"router.{DOMAIN}", f"owner.{DOMAIN}", f"x.owner.{DOMAIN}"):
        with pytest.raises(RouteExists):
            await client.add_route("other", NewRoute(domain=domain, path="/x"))
    for port in (22, 53, 80, 1113, 2222, 4001, 55000):
        with pytest.raises(InvalidRoute):
            await client.add_route("other", NewRoute(kind="tcp", port=port))
    for service in ("blobstore", "controller", "owner-web"):
        with pytest.raises(Invalid):
            await client.add_route("other", NewRoute(domain="a.test", service=service))
    await client.add_route("other", NewRoute(kind="tcp", service="other--db"))


async def test_a_default_domain_that_another_app_has_is_said_at_once(client: ControllerClient) -> None:
    await client.create_app(NewApp(name="first"))
    await client.add_route("first", NewRoute(domain=f"second.{DOMAIN}"))
    with pytest.raises(RouteExists, match=rf"second\.{DOMAIN} is routed already, to first"):
        await client.create_app(NewApp(name="second"))
    assert [app.name for app in await client.apps()] == ["first"]
