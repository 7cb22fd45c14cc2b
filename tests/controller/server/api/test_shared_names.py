"""Apps of one team share host names, and move routes between them."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import AppMove, RoleGrant
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.certificates import ADD_CERTIFICATE, LIST_CERTIFICATES
from controller.model.endpoints.routes import MOVE_ROUTE
from controller.model.endpoints.users import MOVE_APP
from controller.model.forks import ForkSettings
from controller.model.formations import Scale
from controller.model.routes import NewRoute, RouteChange, RouteMove
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Forbidden, NotFound
from hostd import cluster_version
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from router.errors import InvalidRoute, RouteExists
from router.routes import Routes
from router.types import Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.certificates.support import new_certificate
from tests.controller.server.api.access import client_of
from tests.controller.server.changes.helpers import apply_request, error_code_of

SITE = NewRoute(domain="site.test")
API = NewRoute(domain="site.test", path="/api/")


@pytest.fixture(autouse=True)
async def apps(controller: ControllerDaemon, client: FullControllerClient, host: FakeHost) -> None:
    """Deploy `front` and `api` in one team, and `rival` in another."""
    await controller.backend.directory.add_team("ours")
    await controller.backend.directory.add_team("theirs")
    for name, team in {"front": "ours", "api": "ours", "rival": "theirs"}.items():
        await running_app(client, host, 1, name)
        await client.send(MOVE_APP(name, body=AppMove(team=team)))


async def admin_of(controller: ControllerDaemon, app: App) -> FullControllerClient:
    limit = RoleGrant(role="admin", app_id=app.id)
    _, secret = await controller.backend.directory.create_token("", "api", name=app.name, limit=limit)
    return client_of(controller, secret)


async def move(client: FullControllerClient, route: Route, to: str) -> Route:
    return await client.send(MOVE_ROUTE(route.owner, route.id, body=RouteMove(app=to)))


async def certificate_source(client: FullControllerClient, app: str, name: str) -> str:
    await asyncio.sleep(1200)  # The certificate manager removes a certificate that no app may use.
    (info,) = [info for info in await client.send(LIST_CERTIFICATES(app)) if info.name == name]
    return info.source


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (SITE, API),
        (NewRoute(domain="*.site.test"), NewRoute(domain="docs.site.test")),
        (NewRoute(domain="docs.site.test"), NewRoute(domain="*.site.test")),
    ],
)
async def test_only_apps_of_one_team_share_a_name(
    client: FullControllerClient, first: NewRoute, second: NewRoute
) -> None:
    await client.add_route("front", first)
    await client.create_app(NewApp(name="teamless"))
    for name in ("rival", "teamless"):
        with pytest.raises(RouteExists, match="to front"):
            await client.add_route(name, second)
    await client.add_route("api", second)
    with pytest.raises(RouteExists) as refusal:
        await client.add_route("api", first)
    assert "flynn route move" in refusal.value.hint


async def test_admin_of_one_app_gets_no_path_of_a_shared_name(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    site = await client.add_route("front", SITE)
    await client.add_route("front", NewRoute(domain="*.site.test"))
    api = await client.add_route("api", API)
    await client.add_route("api", NewRoute(domain="docs.site.test", path="/api/"))
    certificate = new_certificate("site.test")
    async with await admin_of(controller, await client.app("api")) as token:
        for domain in ("site.test", "docs.site.test", "new.site.test"):
            with pytest.raises(RouteExists):
                await token.add_route("api", NewRoute(domain=domain, path="/login/"))
        with pytest.raises(NotFound):
            await move(token, site, "api")
        with pytest.raises(NotFound):
            await move(token, api, "front")
        with pytest.raises(Forbidden):
            await token.send(ADD_CERTIFICATE("api", body=certificate))
        change = RouteChange(certificate=certificate.certificate, private_key=certificate.private_key)
        with pytest.raises(Forbidden):
            await token.change_route("api", api.id, change)
        await token.change_route("api", api.id, RouteChange(is_sticky=True))


async def test_plan_shares_a_name_only_for_an_admin_of_both_apps(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await client.add_route("front", SITE)
    call = APPLY_CONFIG(body=apply_request("api", routes=[{"domain": "site.test", "path": "/login/"}]))
    async with await admin_of(controller, await client.app("api")) as token:
        with pytest.raises(RouteExists):
            await token.send(call)
    assert await error_code_of(client, await client.send(call)) is None


async def test_fork_neither_shares_nor_receives_a_name(client: FullControllerClient, store: ControllerStore) -> None:
    site = await client.add_route("front", SITE)
    api = await client.app("api")
    await store.change_app(api.id, lambda app: replace(app, fork=ForkSettings(id=api.id, is_ready=True)))
    with pytest.raises(RouteExists):
        await client.add_route("api", API)
    with pytest.raises(InvalidRoute, match="fork"):
        await move(client, site, "api")


async def test_sharing_and_moving_wait_for_the_cluster_version(
    client: FullControllerClient, store: ControllerStore
) -> None:
    site = await client.add_route("front", SITE)
    await CLUSTER_VERSION.put(store.raw, "", ClusterVersion(number=cluster_version.RELEASE_1_1))
    with pytest.raises(Conflict, match="until every node is updated"):
        await client.add_route("api", API)
    with pytest.raises(Conflict, match="until every node is updated"):
        await move(client, site, "api")


async def test_app_cannot_leave_its_team_while_it_shares_a_name(client: FullControllerClient) -> None:
    await client.add_route("front", SITE)
    api = await client.add_route("api", API)
    for name in ("front", "api"):
        with pytest.raises(Conflict, match=r"shares site\.test"):
            await client.send(MOVE_APP(name, body=AppMove(team="theirs")))
    await move(client, api, "front")
    await client.send(MOVE_APP("front", body=AppMove(team="theirs")))


@pytest.mark.parametrize(("deleted", "other"), [("front", "api"), ("api", "front")])
async def test_restored_app_shares_its_name_again_unless_the_teams_differ(
    controller: ControllerDaemon, client: FullControllerClient, deleted: str, other: str
) -> None:
    await client.add_route("front", SITE)
    await client.add_route("api", API)
    app_id = (await client.delete_app(deleted)).app_id
    await controller.backend.trash.restore(app_id)
    assert "site.test" in [route.domain for route in await client.routes(deleted)]

    await client.delete_app(deleted)
    await client.send(MOVE_APP(other, body=AppMove(team="theirs")))
    with pytest.raises(RouteExists):
        await controller.backend.trash.restore(app_id)


async def test_restored_app_gets_no_path_of_a_name_that_it_never_shared(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await client.add_route("api", NewRoute(domain="site.test", path="/login/"))
    app_id = (await client.delete_app("api")).app_id
    await client.add_route("front", SITE)
    await controller.backend.trash.restore(app_id, skips_conflicts=True)
    assert "site.test" not in [route.domain for route in await client.routes("api")]


@pytest.mark.parametrize("is_app_deleted", [False, True])
async def test_certificate_stays_with_a_shared_name_when_its_app_leaves(
    client: FullControllerClient, is_app_deleted: bool
) -> None:
    site = await client.add_route("front", SITE)
    await client.send(ADD_CERTIFICATE("front", body=new_certificate("site.test")))
    await client.add_route("api", API)
    assert await certificate_source(client, "api", "site.test") == "custom"
    if is_app_deleted:
        await client.delete_app("front")
    else:
        await client.remove_route("front", site.id)
    assert await certificate_source(client, "api", "site.test") == "custom"


async def test_move_keeps_the_options_and_the_certificate(client: FullControllerClient, store: ControllerStore) -> None:
    new = replace(SITE, basic_auth={"ann": "x" * 16}, allowed_networks=("192.0.2.0/24",), is_compressed=True)
    before = await Routes(store.raw).get((await client.add_route("front", new)).id)
    await client.send(ADD_CERTIFICATE("front", body=new_certificate("site.test")))
    await move(client, before, "api")
    api = await client.app("api")
    assert await Routes(store.raw).get(before.id) == replace(before, owner=api.id, service="api-web")
    assert await certificate_source(client, "api", "site.test") == "custom"


async def test_moved_name_keeps_the_certificate_of_the_wildcard_above_it(client: FullControllerClient) -> None:
    await client.add_route("front", NewRoute(domain="*.site.test"))
    await client.send(ADD_CERTIFICATE("front", body=new_certificate("*.site.test")))
    await move(client, await client.add_route("front", NewRoute(domain="docs.site.test")), "api")
    assert await certificate_source(client, "api", "docs.site.test") == "custom"


async def test_move_is_refused_if_the_other_app_may_not_have_the_route_or_cannot_serve_it(
    client: FullControllerClient,
) -> None:
    (default,) = await client.routes("front")
    site = await client.add_route("front", SITE)
    with pytest.raises(RouteExists, match="belongs to the app front"):
        await move(client, default, "api")
    with pytest.raises(InvalidRoute, match="team"):
        await move(client, site, "rival")
    await client.create_app(NewApp(name="new", team="ours"))
    with pytest.raises(Conflict, match="not been deployed"):
        await move(client, site, "new")
    await client.scale("api", Scale(processes={"web": 0}))
    with pytest.raises(Conflict, match="scaled to 0"):
        await move(client, site, "api")


async def test_redirect_loop_through_two_apps_is_refused(client: FullControllerClient) -> None:
    await client.add_route("front", replace(SITE, redirect_host="www.site.test"))
    await client.add_route("front", NewRoute(domain="www.site.test"))
    await client.add_route("api", NewRoute(domain="www.site.test", path="/api/", redirect_host="api.site.test"))
    with pytest.raises(InvalidRoute, match="never end"):
        await client.add_route("front", NewRoute(domain="api.site.test", redirect_host="site.test"))
