from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> str:
    controller.add_app("example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return "example"


def test_route_add_http_adds_a_route(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert flynn.ok("route-add-http", "www.example.test") == "Route http://www.example.test added (route0002)\n"
    route = controller.routes[0]
    assert (route.domain, route.path, route.service) == ("www.example.test", "/", "example-web")


def test_http_route_options_are_sent_to_the_controller(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, home: Path
) -> None:
    (home / "c.pem").write_text("CERT")
    (home / "k.pem").write_text("KEY")
    out = flynn.ok(
        "route", "add", "http", "-s", "other", "--sticky", "-c", "c.pem", "-k", "k.pem", "WWW.example.test/api/v1"
    )
    assert out.startswith("Route https://www.example.test/api/v1/ added")
    route = controller.routes[0]
    assert (route.domain, route.path, route.service, route.is_sticky) == ("www.example.test", "/api/v1/", "other", True)
    assert (route.certificate, route.private_key) == ("CERT", "KEY")


def test_route_is_updated_in_place(flynn: FlynnRunner, controller: FakeControllerApi, app: str, home: Path) -> None:
    flynn.ok("route", "add", "http", "--sticky", "www.example.test")
    (home / "c.pem").write_text("CERT")
    (home / "k.pem").write_text("KEY")
    out = flynn.ok("route", "update", "www.example.test", "-c", "c.pem", "-k", "k.pem", "--no-sticky")
    assert out == "Route http:www.example.test updated\n"
    (route,) = controller.routes
    assert (route.certificate, route.private_key, route.is_sticky, route.service) == (
        "CERT",
        "KEY",
        False,
        "example-web",
    )
    assert flynn("route", "update", "www.example.test").code == 64
    assert flynn("route", "update", "no.example.test", "--sticky").code == 66


def test_duplicate_route_is_rejected(flynn: FlynnRunner, app: str) -> None:
    flynn.ok("route", "add", "http", "www.example.test")
    result = flynn("route", "add", "http", "www.example.test")
    assert (result.code, result.err.splitlines()[0]) == (73, "flynn: a route for www.example.test already exists")


@pytest.mark.parametrize(
    "args", [["http://www.example.test"], [""], ["/x"], ["-c", "x", "d.test"], ["-k", "x", "d.test"]]
)
def test_invalid_arguments_are_rejected(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, args: list[str]
) -> None:
    assert flynn("route", "add", "http", *args).code == 64
    assert controller.requests == []


def test_missing_certificate_file_is_reported(flynn: FlynnRunner, app: str) -> None:
    assert flynn("route", "add", "http", "-c", "no", "-k", "no", "d.test").code == 66


def test_tcp_route_is_added_and_its_port_is_validated(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    assert flynn.ok("route", "add", "tcp", "-s", "example-db") == "Route tcp port 3000 added (route0002)\n"
    assert "TCP URL:  tcp://git.example.test:3000\n" in flynn.ok("info")
    assert flynn("route", "add", "tcp", "-p", "70000").code == 64
    assert flynn("route", "add", "tcp", "-p", "x").code == 64


def test_list_shows_routes_and_their_problems(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    flynn.ok("route", "add", "http", "www.example.test")
    flynn.ok("route", "add", "tcp", "-p", "3306", "-s", "db")
    controller.route_problems["route0003"] = "not served: port 3306: Address already in use"
    lines = [line.split() for line in flynn.ok("route").splitlines()]
    assert lines == [
        ["ROUTE", "SERVICE", "ID", "OPTIONS", "PROBLEM"],
        ["http:www.example.test", "example-web", "route0002"],
        ["tcp:3306", "db", "route0003", *controller.route_problems["route0003"].split()],
    ]
    assert json.loads(flynn.ok("routes", "--json"))[0]["domain"] == "www.example.test"


@pytest.mark.parametrize("name", ["route0002", "http/route0002", "d.test/a", "d.test/a/", "http:d.test/a/"])
def test_route_is_removed_by_id_or_domain(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, name: str
) -> None:
    flynn.ok("route", "add", "http", "d.test/a")
    flynn.ok("route", "add", "http", "d.test")
    assert flynn.ok("route", "remove", name) == "Route http:d.test/a/ removed\n"
    assert [route.path for route in controller.routes] == ["/"]


def test_removing_an_unknown_route_fails(flynn: FlynnRunner, app: str) -> None:
    assert flynn("route", "remove", "nosuch.test").code == 66
