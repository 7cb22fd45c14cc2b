"""Which ports of a compose project are public, and under which names."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from controller.compose.network import http_port
from controller.compose.types import ComposeService, DeployedApp, ProjectState
from controller.model.routes import NewRoute
from tests.controller.compose.support import DATA, addresses, ports, translated
from tests.support.compose import format_remarks

CLUSTER = ProjectState(domain="c.test")


def routed(value: str) -> dict[str, Any]:
    return {"labels": {"flynn.routes": value}}


def test_label_gives_ports_their_names_and_paths() -> None:
    front = routed("1, 2=console, 3=/ws/, 1=Shop.example/a/b") | ports((81, 1), (84, 4))
    result = translated(CLUSTER, api=routed("5=front/api,5"), front=front)
    assert addresses(result) == {
        "p-front.c.test/": 1, "p-console.c.test/": 2, "p-front.c.test/ws/": 3, "shop.example/a/b/": 1, "tcp/84": 4,
        "p-front.c.test/api/": 5, "p-api.c.test/": 5,
    }  # fmt: skip
    assert len(result.apps) == 1


def test_each_web_service_of_a_group_has_a_url() -> None:
    result = translated(CLUSTER, a=DATA | ports((81, 1)), b=DATA | ports((82, 2)))
    assert addresses(result) == {"p-a.c.test/": 1, "p-b.c.test/": 2}


@pytest.mark.parametrize("value", ["", "http", "0", "80:/a", "80=http://a", "80=a b", "80,", "80=/a?b", "80,81"])
def test_wrong_label_is_refused(value: str) -> None:
    assert "a: labels: " in format_remarks(translated(CLUSTER, a=routed(value)).remarks.refusals)


@pytest.mark.parametrize("domain", ["c.test", "new.test"])
def test_dropped_entry_loses_its_route_and_manual_settings_stay(domain: str) -> None:
    first = translated(CLUSTER, a=routed("1=kept,2=dropped"))
    kept, dropped = (replace(route, basic_auth={"me": ""}) for route in first.apps["a"].routes)
    manual = NewRoute(domain="manual.example")
    app = DeployedApp(replace(first.apps["a"], routes=(kept, dropped, manual)), route_keys=first.route_keys["a"])
    second = translated(ProjectState({"a": app}, domain=domain), a=routed("1=kept"))
    assert second.apps["a"].routes == (replace(kept, domain=f"p-kept.{domain}"), manual)


def test_health_check_shows_that_a_high_port_is_http() -> None:
    service, check = ports((18253, 20128)), {"test": ["CMD", "wget", "http://127.0.0.1:20128/"]}
    assert addresses(translated(CLUSTER, a=service | {"healthcheck": check})) == {"p-a.c.test/": 20128}
    assert "flynn.routes=20128 gives it a URL" in format_remarks(translated(CLUSTER, a=service).remarks.notes)


@pytest.mark.parametrize("published", ["", "1234"])
@pytest.mark.parametrize(("image", "port"), [("redis:7", 7000), ("own", 27017), ("clickhouse/clickhouse-server", 8123)])
def test_database_is_public_only_by_label(image: str, port: int, published: str) -> None:
    server = {"image": image, "ports": [{"target": port, "published": published}]}
    result = translated(CLUSTER, db=server, client={})
    assert addresses(result) == {}
    assert port in [link.port for link in result.apps["client"].links]
    assert "flynn.public-database=true publishes it" in format_remarks(result.remarks.notes)
    assert [*addresses(translated(CLUSTER, db=server | {"labels": {"flynn.public-database": "true"}})).values()] == [
        port
    ]


@pytest.mark.parametrize(
    ("labels", "protection"),
    [({"flynn.http-port": "none"}, {"allowed_networks": ("10.0.0.0/8",)}), ({}, {"basic_auth": {"me": ""}})],
)
def test_protected_route_is_not_replaced_by_an_open_one(labels: dict[str, str], protection: dict[str, Any]) -> None:
    config = translated(CLUSTER, a=ports((81, 1)) | {"labels": labels}).apps["a"]

    def refusals(*routes: NewRoute) -> str:
        state = ProjectState({"a": DeployedApp(replace(config, routes=routes))}, domain="c.test")
        return format_remarks(translated(state, a=routed("1=new.example")).remarks.refusals)

    protected = replace(config.routes[0], **protection)
    assert "port 1 would lose its password or allowed addresses" in refusals(protected)
    assert not refusals(*config.routes)
    assert not refusals(protected, NewRoute(domain="new.example", **protection))


def test_database_that_would_lose_its_url_is_told_the_label() -> None:
    database = DATA | ports((5984, 5984)) | {"image": "couchdb"}
    public = database | {"labels": {"flynn.public-database": "true"}}
    state = ProjectState({"a": DeployedApp(translated(CLUSTER, a=public).apps["a"])}, domain="c.test")
    assert "add the label flynn.public-database=true" in format_remarks(translated(state, a=database).remarks.refusals)
    assert addresses(translated(state, a=public)) == {"p-a.c.test/": 5984}


def test_manual_domain_follows_a_port_that_becomes_http() -> None:
    config = translated(CLUSTER, a=ports((81, 1)) | {"labels": {"flynn.http-port": "none"}}).apps["a"]
    manual = NewRoute(domain="marker.example", service=config.routes[0].service)
    state = ProjectState({"a": DeployedApp(replace(config, routes=(*config.routes, manual)))}, domain="c.test")
    assert addresses(translated(state, a=ports((81, 1)))) == {"p-a.c.test/": 1, "marker.example/": 1}


def test_protected_port_gets_no_additional_open_route() -> None:
    config = translated(CLUSTER, a=routed("1")).apps["a"]
    protected = replace(config.routes[0], allowed_networks=("10.0.0.0/8",))

    def refusals(label: str, *manual: NewRoute) -> str:
        state = ProjectState({"a": DeployedApp(replace(config, routes=(protected, *manual)))}, domain="c.test")
        return format_remarks(translated(state, a=routed(label)).remarks.refusals)

    assert "port 1 would lose" in refusals("1,1=marker.example")
    assert not refusals("1,2=marker.example")
    assert not refusals("1,1=marker.example", NewRoute(domain="marker.example"))


@pytest.mark.parametrize(("port", "is_built", "expected"), [(50505, True, 50505), (50505, False, 0), (50051, True, 0)])
def test_only_port_of_a_built_service_gets_the_url(port: int, is_built: bool, expected: int) -> None:
    fields = {"ports": [{"target": port}], "build": {"context": "/a"} if is_built else None}
    assert http_port(convert(fields, ComposeService)) == expected
