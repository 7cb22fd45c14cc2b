"""The settings that a fork derives from its original."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App
from controller.model.forks import ForkKind, ForkOrigin
from controller.model.names import parse_app_name
from controller.model.releases import ProcessType, Release
from controller.state.fork_settings import (
    Selection,
    copied_apps,
    copied_release,
    copied_routes,
    with_password,
)
from hostd.types.network import Port
from router.types import BasicAuthUser, Route

COPY = App(id="2", name="copy")
ORIGIN = ForkOrigin(parent_id="0", kind=ForkKind.STANDALONE)
RELEASE = Release(app_id="1", number=1, artifact_ids=("a",), outcome="served")


def test_services_with_long_or_similar_names_get_distinct_valid_apps() -> None:
    metas = [{COMPOSE_PROJECT_META_KEY: "p", COMPOSE_SERVICE_META_KEY: name} for name in ("web", "a_b", "a-b", "a.B")]
    originals = [App(id=str(index), name=f"app{index}", meta=meta) for index, meta in enumerate(metas)]
    for name in ("copy", "c" * 40):
        assert len({parse_app_name(app.name) for app in copied_apps(originals, list("abcd"), name, ORIGIN, 0)}) == 4


def test_fixed_port_becomes_the_target_of_an_own_service() -> None:
    source = replace(RELEASE, processes={"db": ProcessType(ports=(Port(number=81, service="db", is_public=True),))})
    assert copied_release(COPY, source, "1", Selection(passes_all=True), {}).processes["db"].ports == (
        Port(target=81, service="copy--db"),
    )


def test_paths_of_one_domain_are_copied_and_keep_the_logins_of_the_original() -> None:
    root = Route(id="r", kind="http", service="shop-web", domain="shop.example")
    logins = (BasicAuthUser(username="ann", digest="x"),)
    admin = replace(root, id="a", path="/admin/", service="shop--admin", basic_auth=logins)
    sources = [replace(root, domain="www.example", redirect_host="shop.example"), root, admin]
    routes = copied_routes(COPY, sources, "shop.test", "copy.test", "password")
    assert [(route.domain, route.path, route.service, len(route.basic_auth)) for route in routes] == [
        ("copy.test", "/admin/", "copy--admin", 2),
        ("copy.test", "/", "copy-web", 1),
    ]
    assert [with_password(route, "").basic_auth for route in routes] == [logins, ()]
    assert routes[0].login_salt == admin.login_salt
