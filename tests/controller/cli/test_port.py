"""`flynn port` declares ports in a new release."""

from __future__ import annotations

import pytest

from controller.model.releases import ProcessType
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture(autouse=True)
def app(flynn: FlynnRunner, controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> None:
    controller.add_app("example")
    monkeypatch.setenv("FLYNN_APP", "example")


def latest_ports(controller: FakeControllerApi, type: str) -> tuple[Port, ...]:
    return controller.releases[controller.find_app("example").id][-1].processes[type].ports


def test_ports_are_added_listed_and_removed(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_release("example", processes={"Name_Server": ProcessType()})
    assert "flynn route add udp --service example--name-server-53" in flynn.ok("port", "add", "Name_Server", "53/udp")
    assert "nothing to change" in flynn.ok("port", "add", "Name_Server", "53/udp")
    assert "HTTP check" in flynn("healthcheck", "set", "Name_Server", "--path=/").err
    flynn.ok("port", "add", "Name_Server", "53", "--service", "example--dns")
    assert [line.split()[1:] for line in flynn.ok("port").splitlines()[1:]] == [
        ["53/udp", "example--name-server-53"],
        ["53/tcp", "example--dns"],
    ]
    flynn.ok("port", "remove", "Name_Server", "53/udp")
    assert latest_ports(controller, "Name_Server") == (Port(target=53, service="example--dns"),)
    assert "has no port 53/udp" in flynn("port", "remove", "Name_Server", "53/udp").err


def test_web_type_keeps_its_http_port_and_health_check(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    flynn.ok("port", "add", "web", "2525")
    flynn.ok("healthcheck", "set", "web", "--path=/up")
    assert latest_ports(controller, "web") == (
        Port(service="example-web", check=HealthCheck(kind="http", path="/up")),
        Port(service="example--web-2525", target=2525),
    )


@pytest.mark.parametrize("args", ["0", "65536", "53/sctp", "dns", "53 --service=Bad_Name"])
def test_invalid_port_is_rejected(flynn: FlynnRunner, args: str) -> None:
    result = flynn("port", "add", "web", *args.split())
    assert (result.code, "invalid" in result.err) == (64, True)
