"""Naming, limits and templates of review apps."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, TEAM_NETWORK, App, NewApp, ProcessNetworks, is_allowed_to
from controller.model.deployments import NewDeployment
from controller.model.errors import AppProtected
from controller.model.forks import ForkAllowance, ForkKind
from controller.model.names import parse_app_name
from controller.model.releases import ProcessImage, ProcessType, Release
from controller.model.routes import NewRoute, RouteChange
from controller.state.network_access import admitted_clients, clients_of
from controller.state.review_apps import REVIEW_APPS_MAX, candidate_names, initial_release
from controller.state.store import ControllerStore
from controller.tables import APPS
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict
from hostd.types.jobs import SecretFile
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from router.routes import Routes
from router.settings import basic_auth_digest
from router.tables import ROUTES
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.state.support import APP, OTHER_APP, RELEASE


@pytest.mark.parametrize("parent", ["a", "a" * 32, "a" * 40])
@pytest.mark.parametrize("branch", ["Fix/It--now_", "日本", "x" * 200])
def test_every_branch_maps_to_valid_app_names(parent: str, branch: str) -> None:
    for name in candidate_names(App(id="1", name=parent), branch):
        assert parse_app_name(name) != parent


async def test_review_app_never_reuses_another_app(client: FullControllerClient) -> None:
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    other_app = await client.create_app(NewApp(name="shop-review-a-b"))
    review_apps = [await client.ensure_review_app(parent.id, branch) for branch in ("a-b", "a/b", "a-b")]
    assert review_apps[0] == review_apps[2]
    assert len({other_app.id, review_apps[0].id, review_apps[1].id}) == 3
    await client.delete_app(parent.id)
    assert await client.apps() == [other_app]


async def test_review_apps_must_be_enabled_and_are_limited_in_number(client: FullControllerClient) -> None:
    with pytest.raises(Conflict, match="not enabled"):
        await client.ensure_review_app((await client.create_app(NewApp(name="plain"))).id, "fix")
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    for number in (*range(REVIEW_APPS_MAX), 0):
        await client.ensure_review_app(parent.id, str(number))
    with pytest.raises(Conflict, match="already"):
        await client.ensure_review_app(parent.id, "more")


async def test_template_env_is_copied_and_system_app_template_is_refused(
    client: FullControllerClient, store: ControllerStore
) -> None:
    template = await client.create_app(NewApp(name="staging"))
    release = await new_release(client, template, env={"KEY": "for tests"})
    await client.create_deployment(template.id, NewDeployment(release_id=release.id))
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: template.id}))
    first = await client.current_release((await client.ensure_review_app(parent.id, "one")).id)
    assert (first.env, first.artifact_ids) == ({"KEY": "for tests"}, ())
    await store.change_app(template.id, lambda app: replace(app, meta={"system": "true"}))
    with pytest.raises(AppProtected):
        await client.ensure_review_app(parent.id, "two")


@pytest.mark.parametrize("has_default_route", [True, False])
async def test_review_app_inherits_users_and_allowed_networks(
    client: FullControllerClient, raw_store: Store, has_default_route: bool
) -> None:
    routes, password, networks = Routes(raw_store), "x" * 16, ("192.0.2.0/24",)
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    (source,) = await routes.list(parent.id)
    if not has_default_route:
        await routes.remove(source.id)
        source = await client.add_route("shop", NewRoute(domain="a.test"))
    await client.change_route("shop", source.id, RouteChange(basic_auth={"ann": password}, allowed_networks=networks))
    review = await client.ensure_review_app(parent.id, "fix")
    (route,) = await routes.list(review.id)
    await client.change_route(review.id, route.id, RouteChange(basic_auth={"bob": password}))
    route = await routes.get(route.id)
    assert route.allowed_networks == networks
    assert [login.digest for login in route.basic_auth] == [
        basic_auth_digest(route.login_salt, name, password) for name in ("ann", "bob")
    ]


@pytest.mark.parametrize("is_template", [True, False])
def test_mounted_files_are_copied_only_from_a_template(is_template: bool) -> None:
    web = ProcessType(files=(SecretFile(path="/run/secrets/password", content="marker"),))
    parent = Release(app_id="1", number=1, artifact_ids=(), processes={"web": web})
    release = initial_release(App(id="2", name="review"), parent, copy_env=is_template)
    assert bool(release.processes["web"].files) == is_template


def test_review_app_gets_its_own_volumes_and_port_and_no_secret_variables() -> None:
    web = ProcessType(
        env={"KEY": "secret"},
        initial_count=3,
        volumes=(VolumeMount(name=f"{APP.id}.data", path="/d"),),
        ports=(Port(number=81, service="shop-web"), Port(number=82)),
    )
    parent = replace(RELEASE, env={"KEY": "secret", "PORT": "81"}, processes={"web": web})
    release = initial_release(App(id="2", name="review"), parent, copy_env=False)
    assert release.env == {"PORT": "81"}
    assert release.processes["web"] == ProcessType(
        volumes=(VolumeMount(name="2.data", path="/d"),), ports=(Port(service="review-web"),)
    )


async def test_review_app_stays_in_the_team_of_its_parent_and_is_set_up_once(
    controller: ControllerDaemon, store: ControllerStore
) -> None:
    parent = await store.create_app(
        replace(APP, team_id="t", release_id="r1", deploy_timeout_s=7, meta={REVIEW_TEMPLATE_META_KEY: ""})
    )
    await store.create_release(replace(RELEASE, env={"KEY": "secret"}))
    await store.create_app(OTHER_APP)
    reviews = controller.backend.review_apps
    for _ in range(2):
        review = await reviews.ensure(parent, "fix")
    assert (review.team_id, review.deploy_timeout_s, [item.env for item in await store.releases(review.id)]) == (
        "t",
        7,
        [{}],
    )
    for template_id, reason in ((OTHER_APP.id, "another team"), ("x", "deleted")):
        with pytest.raises(Conflict, match=reason):
            await reviews.ensure(replace(parent, meta={REVIEW_TEMPLATE_META_KEY: template_id}), "other")


def test_review_app_inherits_no_command_variable_and_no_image_with_the_code_of_its_parent() -> None:
    sources = {"proxy": "nginx:1", "worker": "build 0123"}
    processes = {type: ProcessType(image=ProcessImage(source=source)) for type, source in sources.items()}
    env = {"PROCFILE_WEB": "serve -p marker", "PROCFILE_RELEASE": "migrate -p marker"}
    release = initial_release(
        App(id="2", name="review"), replace(RELEASE, env=env, processes=processes), copy_env=False
    )
    assert (release.env, list(release.processes)) == ({}, ["proxy"])


async def test_review_app_shares_no_network_with_its_parent_or_another_branch(
    client: FullControllerClient, store: ControllerStore
) -> None:
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    for networks in (UNSET, {"web": ProcessNetworks(names=("back", TEAM_NETWORK), is_internal=True)}):
        parent = await store.change_app(parent.id, partial(replace, networks=networks))
        one, two = [await client.ensure_review_app(parent.id, f"{name}{bool(networks)}") for name in ("one", "two")]
        assert one.networks == networks
        assert is_allowed_to(one, ForkAllowance.OUTBOUND)
        assert {*clients_of(one)}.isdisjoint({*clients_of(two), *clients_of(parent), *admitted_clients(parent)})


async def test_review_app_is_never_less_protected_than_its_parent(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    await client.add_route("shop", NewRoute(domain="shop.cluster.test", path="/admin", basic_auth={"ann": "x" * 16}))
    routes = await client.routes((await client.ensure_review_app("shop", "fix")).id)
    assert {route.path: len(route.basic_auth) for route in routes} == {"/": 0, "/admin/": 1}
    for route in await client.routes("shop"):
        await client.remove_route("shop", route.id)
    assert await client.routes((await client.ensure_review_app("shop", "private")).id) == []


async def test_review_app_is_not_public_because_a_route_of_its_parent_is_unreadable(
    client: FullControllerClient, raw_store: Store
) -> None:
    for name in ("shop", "other"):
        await client.create_app(NewApp(name=name, meta={REVIEW_TEMPLATE_META_KEY: ""}))
    await raw_store.put(ROUTES.key("http/shop.cluster.test/admin/"), b"{")
    with pytest.raises(RecordUnreadable):
        await client.ensure_review_app("shop", "fix")
    await client.ensure_review_app("other", "fix")


@pytest.mark.parametrize(
    ("stored", "kind", "is_empty"),
    [
        ('"meta": {"review.of": "1", "review.branch": "fix"}', ForkKind.REVIEW, True),
        ('"meta": {"review.of": "1", "review.branch": "fix"}, "fork": {"id": "2"}', ForkKind.REVIEW, False),
        ('"meta": {"review.of": "1"}, "fork": {"id": "2"}', ForkKind.STANDALONE, False),
    ],
)
def test_copy_of_release_1_0_has_a_typed_parent_and_kind(stored: str, kind: ForkKind, is_empty: bool) -> None:
    app = APPS.decode("2", f'{{"id": "2", "name": "copy", {stored}}}'.encode())
    assert app.origin
    assert (app.parent_id, app.fork_kind, app.origin.is_empty) == ("1", kind, is_empty)
    assert is_allowed_to(app, ForkAllowance.OUTBOUND) == is_empty
