"""Tests that apps cannot use each other's volumes, services or routes, and that the API cannot change system apps."""

from __future__ import annotations

import asyncio
import base64
from typing import Any

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import App, AppChange, Link, NewApp, NewReviewApp
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment, RenamePlan
from controller.model.errors import AppProtected, TlsRequired
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.permissions import Permission
from controller.model.releases import NewRelease, ProcessType, Release, ReleaseRef
from controller.model.routes import NewRoute, RouteChange, RouteMove
from controller.model.volumes import MoveVolume
from controller.server.api.app import ENDPOINTS
from controller.state import ownership, validation
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import Invalid
from discovery.wire.http.client import HttpClient
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from router.errors import InvalidRoute, RouteExists
from router.routes import Routes
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession


def with_volume(name: str) -> dict[str, ProcessType]:
    return {"web": ProcessType(args=("serve",), volumes=(VolumeMount(name=name, path="/data"),))}


def volume_names(release: Release) -> list[str]:
    return [volume.name for process in release.processes.values() for volume in process.volumes]


async def create_two_apps(client: FullControllerClient) -> tuple[App, App]:
    return await client.create_app(NewApp(name="owner")), await client.create_app(NewApp(name="other"))


# System apps


@pytest.fixture
async def system_app(client: FullControllerClient, store: ControllerStore) -> App:
    """Create a system app directly in the store, as bootstrap does."""
    app = await store.create_app(validation.validate_app(NewApp(name="router"), 1, is_system=True))
    artifact_ids = (await new_release(client, await client.create_app(NewApp(name="template")))).artifact_ids
    for id in ("old", "new"):
        web = ProcessType(args=("serve",), grants=("discovery",), env={"KEY": "secret"})
        new = NewRelease(id=id, artifact_ids=artifact_ids, env={"KEY": "secret"}, processes={"web": web})
        await store.create_release(validation.validate_release(new, app, 1))
    return await store.change_app(app.id, lambda app: msgspec.structs.replace(app, release_id="new"))


async def test_api_cannot_mark_an_app_as_a_system_app(client: FullControllerClient) -> None:
    with pytest.raises(Invalid):
        await client.create_app(NewApp(name="mine", meta={"system": "true"}))
    app = await client.create_app(NewApp(name="mine"))
    with pytest.raises(Invalid):
        await client.change_app("mine", AppChange(meta={"system": "true"}))
    assert await client.app("mine") == app


async def test_cluster_key_cannot_change_system_apps(
    client: FullControllerClient, controller: ControllerDaemon, system_app: App
) -> None:
    bodies: dict[tuple[str, str], Any] = {
        ("POST", "/apps/{app}"): AppChange(meta={}),
        ("DELETE", "/apps/{app}"): None,
        ("DELETE", "/apps/{app}/repository"): None,
        ("POST", "/apps/{app}/volumes/{volume}/reset"): None,
        ("PUT", "/apps/{app}/volumes/{volume}/node"): MoveVolume(host_id="one"),
        ("PUT", "/apps/{app}/volumes/{volume}/size"): {"size_bytes": 2**30},
        ("PUT", "/apps/{app}/volumes/{volume}/backup-policy"): {},
        ("DELETE", "/apps/{app}/volumes/{volume}/backup-policy"): None,
        ("POST", "/apps/{app}/volumes/{volume}/backups"): None,
        ("POST", "/apps/{app}/volumes/{volume}/verifications"): None,
        ("POST", "/apps/{app}/volumes/{volume}/restores"): {},
        ("POST", "/apps/{app}/resources"): {"provider": "postgres"},
        ("PUT", "/apps/{app}/resources/{resource}"): {},
        ("DELETE", "/apps/{app}/resources/{resource}"): None,
        ("POST", "/apps/{app}/resources/{resource}/jobs"): {"operation": "console"},
        ("DELETE", "/apps/{app}/kept-migration"): None,
        ("POST", "/apps/{app}/data-rollbacks"): {},
        ("POST", "/apps/{app}/data-rollbacks/plan"): {},
        ("POST", "/apps/{app}/releases"): NewRelease(artifact_ids=()),
        ("POST", "/apps/{app}/promotions"): {"source": "x", "release_id": "v1"},
        ("PUT", "/apps/{app}/release"): ReleaseRef(release_id="old"),
        ("PUT", "/apps/{app}/scale"): Scale(processes={"web": 0}),
        ("POST", "/apps/{app}/deployments"): NewDeployment(release_id="old"),
        ("POST", "/apps/{app}/jobs"): NewJob(args=("serve",)),
        ("DELETE", "/apps/{app}/jobs/{job}"): None,
        ("GET", "/apps/{app}/jobs/{job}/attach"): None,
        ("GET", "/apps/{app}/jobs/{job}/exec"): None,
        ("GET", "/apps/{app}/retained-files/{ended_job}"): None,
        ("GET", "/apps/{app}/ports/{port}/tunnel"): None,
        ("GET", "/apps/{app}/resources/{resource}/tunnel"): None,
        ("PATCH", "/apps/{app}/config"): {"env": {"values": {"A": "1"}}},
        ("POST", "/apps/{app}/drains"): {"url": ""},
        ("DELETE", "/apps/{app}/drains/{drain}"): None,
        ("POST", "/apps/{app}/network/allow"): {"kind": "app", "name": "x"},
        ("POST", "/apps/{app}/network/revoke"): {"kind": "app", "name": "x"},
        ("PUT", "/apps/{app}/team"): {"team": ""},
        ("PUT", "/apps/{app}/members/{user}"): {"role": "viewer"},
        ("DELETE", "/apps/{app}/members/{user}"): None,
        ("PUT", "/apps/{app}/setup"): {},
        ("POST", "/apps/{app}/rename"): {"name": "other"},
        ("POST", "/apps/{app}/restart"): {},
        ("POST", "/apps/{app}/rehearsals"): {"release_id": "old"},
        ("PUT", "/apps/{app}/rehearsal-rule"): {},
        ("DELETE", "/apps/{app}/rehearsal-rule"): None,
        ("POST", "/apps/{app}/builds"): {},
        ("POST", "/apps/{app}/source"): {"build": {}},
        ("POST", "/apps/{app}/builds/upload"): None,
        ("POST", "/apps/{app}/runtime-plans"): None,
        ("PUT", "/apps/{app}/webhook"): {"url": ""},
        ("DELETE", "/apps/{app}/webhook"): None,
        ("PUT", "/apps/{app}/source"): {},
        ("DELETE", "/apps/{app}/source"): None,
        ("POST", "/apps/{app}/first-deploy"): {"source": {}},
        ("POST", "/apps/{app}/first-deploy/plan"): {"source": {}},
        ("PATCH", "/apps/{app}/project"): {},
        ("POST", "/apps/{app}/attempts"): {},
        ("POST", "/apps/{app}/attempts/{number}/retry"): None,
        ("POST", "/apps/{app}/attempts/{number}/cancel"): None,
        ("POST", "/apps/{app}/attempts/{number}/approve"): {"plan_digest": ""},
        ("POST", "/apps/{app}/schedules/{schedule}/runs"): None,
        ("POST", "/apps/{app}/forks"): {"name": "copy"},
        ("POST", "/apps/{app}/forks/plan"): {"name": "copy"},
        ("PATCH", "/apps/{app}/fork"): {},
        ("PATCH", "/apps/{app}/grants"): {},
        ("PUT", "/apps/{app}/review-apps"): NewReviewApp(branch="fix"),
        ("PUT", "/apps/{app}/autoscaling/{type}"): {"min_count": 1, "max_count": 2},
        ("DELETE", "/apps/{app}/autoscaling/{type}"): None,
        ("PUT", "/apps/{app}/access-log"): {"is_enabled": True},
        ("POST", "/apps/{app}/schedules"): NewSchedule(name="x", cron_expression="@daily", args=("serve",)),
        ("DELETE", "/apps/{app}/schedules/{schedule}"): None,
        ("PUT", "/apps/{app}/sleep"): {"after_s": 60},
        ("PUT", "/apps/{app}/maintenance"): {"is_enabled": True},
        ("PATCH", "/apps/{app}/pages"): {"error": "<h1>Sorry</h1>"},
        ("POST", "/apps/{app}/certificates"): {"certificate": ""},
        ("DELETE", "/apps/{app}/certificates/{name}"): None,
        ("POST", "/apps/{app}/routes"): NewRoute(domain="a.test"),
        ("POST", "/apps/{app}/routes/{route}"): RouteChange(is_sticky=True),
        ("PUT", "/apps/{app}/routes/{route}/app"): RouteMove(app="x"),
        ("DELETE", "/apps/{app}/routes/{route}"): None,
    }
    table = [item for item in ENDPOINTS if "{app}" in item.path and item.permission is not Permission.CODE_DEPLOY]
    mutating_endpoints = [endpoint for endpoint in table if endpoint.method != "GET" or endpoint.kind == "websocket"]
    assert {(endpoint.method, endpoint.path) for endpoint in mutating_endpoints} == bodies.keys()
    names = dict.fromkeys(("job", "name", "resource", "route", "schedule", "type", "user", "volume"), "x")
    async with HttpClient(client.address, key=KEY) as http:
        for (method, path), body in bodies.items():
            with pytest.raises(AppProtected):
                await http.request(
                    method, path.format(app="router", drain="x", ended_job="x", port=80, number=1, **names), body=body
                )


async def test_system_app_can_be_scaled_only_above_zero_and_in_its_current_release(
    client: FullControllerClient, host: FakeHost, system_app: App
) -> None:
    await client.scale("router", Scale(processes={"web": 2}))
    await async_wait_until("both jobs are up", lambda: len(host.up_jobs()) == 2)
    for scale in (Scale(processes={"web": 0}), Scale(processes={"web": 1}, release_id="old")):
        with pytest.raises(AppProtected):
            await client.scale("router", scale)
    assert len(host.up_jobs()) == 2


async def test_environment_of_system_apps_is_hidden(client: FullControllerClient, system_app: App) -> None:
    releases = [await client.current_release("router"), await client.release("router", "v1")]
    releases += await client.releases("router")
    assert [release.env for release in releases] == [{"KEY": "(hidden)"}] * 4
    assert b"secret" not in msgspec.json.encode(releases)


async def test_key_sent_to_the_router_over_plain_http_is_rejected(client: FullControllerClient) -> None:
    """The router sets `X-Forwarded-Proto`. Callers inside the cluster do not send it."""
    key = {"Authorization": "Basic " + base64.b64encode(f":{KEY}".encode()).decode()}
    for scheme, status in (("http", 401), ("https", 200)):
        async with HttpSession().get(f"{client.address}/apps", headers=key | {"X-Forwarded-Proto": scheme}) as response:
            assert response.status == status
            assert (TlsRequired.code in await response.text()) is (scheme == "http")


# Volumes and services


async def test_app_cannot_mount_another_apps_volume(client: FullControllerClient, host: FakeHost) -> None:
    owner, other = await create_two_apps(client)
    original = await new_release(client, owner, processes=with_volume("data"))
    assert volume_names(original) == [f"{owner.id}.data"]
    copied_release = NewRelease(artifact_ids=original.artifact_ids, processes=original.processes)
    assert volume_names(await client.create_release(owner.id, copied_release)) == volume_names(original)
    for name in ("data", f"{owner.id}.data", "gitreceive"):
        release = await new_release(client, other, processes=with_volume(name))
        assert volume_names(release) == [f"{other.id}.{name}"]
        await client.set_release(other.id, release.id)
        mount = VolumeMount(name=name, path="/data")
        await client.run_job(other.id, NewJob(args=("serve",), volumes=(mount,), is_detached=True))
        assert [volume.name.partition("+")[0] for volume in host.starts[-1].volumes] == [f"other.{name}"]
    for name in ("../data", "owner.data+0123456789abcdef"):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_volume(name))


def with_service(name: str, number: int = 0) -> dict[str, ProcessType]:
    return {"web": ProcessType(args=("serve",), ports=(Port(service=name, number=number),))}


async def test_app_cannot_register_another_apps_service(client: FullControllerClient) -> None:
    _, other = await create_two_apps(client)
    for name in ("controller", "blobstore", "owner-web", "owner--db", "other", "other-db"):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_service(name))
    for name in ("other-web", "other--db"):
        await new_release(client, other, processes=with_service(name))
    for number in (22, 443, 2222):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=with_service("other-web", number))


async def test_bare_service_name_stays_with_the_app_that_already_has_it(
    client: FullControllerClient, store: ControllerStore
) -> None:
    owner, other = await create_two_apps(client)
    template = await new_release(client, owner)
    web = msgspec.structs.replace(with_volume("data")["web"], ports=(Port(service="postgres"),))
    await store.create_release(msgspec.structs.replace(template, id="old", processes={"web": web}))
    second_release = await new_release(client, owner, processes={"web": web})
    assert (volume_names(second_release), second_release.processes["web"].ports) == ([f"{owner.id}.data"], web.ports)
    assert volume_names(await new_release(client, other, processes=with_volume("data"))) == [f"{other.id}.data"]
    assert (await client.add_route("owner", NewRoute(domain="a.test", service="postgres"))).service == "postgres"
    for rejected_processes in (with_service("postgres"), {"web": web}):
        with pytest.raises(Invalid):
            await new_release(client, other, processes=rejected_processes)


# Routes


async def create_apps_in_two_teams(controller: ControllerDaemon, client: FullControllerClient) -> None:
    for name in ("owner", "other"):
        await controller.backend.directory.add_team(name)
        await client.create_app(NewApp(name=name, team=name))


async def test_owner_of_a_domain_owns_all_its_paths(controller: ControllerDaemon, client: FullControllerClient) -> None:
    await create_apps_in_two_teams(controller, client)
    await client.add_route("owner", NewRoute(domain="www.a.test", path="/shop"))
    await client.add_route("owner", NewRoute(domain="*.b.test"))
    for domain in ("www.a.test", "WWW.a.test.", "*.a.test", "x.b.test", "y.x.b.test", "*.x.b.test", "*.b.test"):
        with pytest.raises(RouteExists, match=r"to owner$"):
            await client.add_route("other", NewRoute(domain=domain, path="/mine"))
    for domain in ("www.a.test", "*.a.test", "x.b.test"):
        await client.add_route("owner", NewRoute(domain=domain, path="/more"))
    for domain in ("a.test", "b.test", "www.a.test.com"):
        await client.add_route("other", NewRoute(domain=domain))


async def test_concurrent_claims_of_overlapping_domains_have_one_winner(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await create_apps_in_two_teams(controller, client)
    claims = [("owner", "*.a.test"), ("other", "x.a.test"), ("owner", "y.a.test"), ("other", "*.x.a.test")]
    requests = (client.add_route(app, NewRoute(domain=domain)) for app, domain in claims)
    results = await asyncio.gather(*requests, return_exceptions=True)
    assert {type(result) for result in results} <= {RouteExists, type(results[0]), type(results[1])}
    owners = {route.owner for route in await client.all_routes() if route.domain.endswith("a.test")}
    assert len(owners) == 1


async def test_domain_already_shared_by_two_apps_stays_usable_by_both(
    client: FullControllerClient, raw_store: Store
) -> None:
    owner, other = await create_two_apps(client)
    for app, path in ((owner, "/"), (other, "/api/")):
        route = validation.build_route(NewRoute(domain="a.test", path=path), app, 1)
        await raw_store.put(f"/router/routes/http/a.test{path}", msgspec.json.encode(route))
    for app in (owner, other):
        await client.add_route(app.id, NewRoute(domain="a.test", path=app.name))


async def test_existing_wildcard_of_the_cluster_domain_does_not_block_new_apps(
    client: FullControllerClient, raw_store: Store
) -> None:
    owner, _ = await create_two_apps(client)
    route = validation.build_route(NewRoute(domain=f"*.{DOMAIN}"), owner, 1)
    await raw_store.put(f"/router/routes/http/*.{DOMAIN}/", msgspec.json.encode(route))
    await client.create_app(NewApp(name="third"))
    await client.add_route("third", NewRoute(domain=f"third.{DOMAIN}", path="/more"))
    assert len(await client.routes("third")) == 2


async def test_platform_domains_ports_and_services_are_reserved(
    client: FullControllerClient, raw_store: Store, system_app: App
) -> None:
    await create_two_apps(client)
    await Routes(raw_store).add(
        validation.build_route(NewRoute(domain=f"controller.{DOMAIN}", service="controller"), system_app, 1)
    )
    await Routes(raw_store).add(
        validation.build_route(NewRoute(kind="tcp", port=2222, service="gitreceive"), system_app, 1)
    )
    for domain in (f"controller.{DOMAIN}", f"*.{DOMAIN}", f"router.{DOMAIN}", f"owner.{DOMAIN}", f"x.owner.{DOMAIN}"):
        with pytest.raises(RouteExists):
            await client.add_route("other", NewRoute(domain=domain, path="/x"))
    for port in (22, 53, 80, 1113, 2222, 4001, 15700, 55000):
        with pytest.raises(InvalidRoute):
            await client.add_route("other", NewRoute(kind="tcp", port=port))
    for service in ("blobstore", "controller", "owner-web"):
        with pytest.raises(Invalid):
            await client.add_route("other", NewRoute(domain="a.test", service=service))
    await client.add_route("other", NewRoute(kind="tcp", service="other--db"))


async def test_app_creation_fails_if_its_default_domain_is_taken(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="first"))
    await client.add_route("first", NewRoute(domain=f"second.{DOMAIN}"))
    with pytest.raises(RouteExists, match=rf"second\.{DOMAIN} is already routed, to first"):
        await client.create_app(NewApp(name="second"))
    assert [app.name for app in await client.apps()] == ["first"]


def test_links_are_attributed_to_the_app_that_owns_the_service() -> None:
    services = ("a-web", "b--db", "b-c-web")
    links = tuple(Link(hostname="h", port=1, service=service) for service in services)
    apps = [App(id="1", name="a", links=links), App(id="2", name="b"), App(id="3", name="b-c"), App(id="4", name="c")]
    assert ownership.linked_app_ids(apps) == {"2", "3"}
    renamed = ownership.with_renamed_links(apps[0], RenamePlan(old_name="b", new_name="x"))
    assert [link.service for link in renamed.links or ()] == ["a-web", "x--db", "b-c-web"]
    assert ownership.renamed_service("postgres", "x") == "postgres"
