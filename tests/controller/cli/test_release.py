from __future__ import annotations

import json

import pytest

from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> str:
    controller.add_app("example")
    for number in range(3):
        controller.add_release("example", env={"N": str(number)}, outcome="served")
    monkeypatch.setenv("FLYNN_APP", "example")
    return "example"


def test_list_is_newest_first(flynn: FlynnRunner, app: str) -> None:
    lines = flynn.ok("release").splitlines()
    assert lines[0].split() == ["VERSION", "ID", "CREATED", "COMMIT", "REASON", "OUTCOME"]
    assert [line.split()[0] for line in lines[1:]] == ["v3", "v2", "v1"]
    assert lines[1].endswith("current")
    assert [release["number"] for release in json.loads(flynn.ok("releases", "--json"))] == [3, 2, 1]


def test_show_prints_the_current_or_named_release(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    text = flynn.ok("release", "show")
    assert "Version:  v3" in text
    assert "Process:  web: start web" in text
    assert json.loads(flynn.ok("release", "show", "v1", "--json"))["env"] == {"N": "0"}
    assert flynn("release", "show", "v9").code == 66
    assert flynn("release", "show", "../x").code == 64
    controller.add_app("fresh")
    assert flynn("-a", "fresh", "release", "show").code == 66


def test_rollback_deploys_the_previous_release(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert "Deployed v2" in flynn.ok("release", "rollback", "-y")
    assert "Deployed v1" in flynn.ok("release", "rollback")
    result = flynn("release", "rollback")
    assert (result.code, "no earlier release" in result.err) == (66, True)
    assert "Deployed v3" in flynn.ok("release", "rollback", "v3")
    assert flynn("release", "rollback", "v3").code == 75


def test_deployments_can_be_listed_and_shown(flynn: FlynnRunner, app: str) -> None:
    flynn.ok("release", "rollback")
    lines = flynn.ok("deployment").splitlines()
    assert lines[0].split() == ["ID", "STATUS", "FROM", "TO", "CREATED", "DURATION"]
    assert lines[1].split()[1:4] == ["complete", "v3", "v2"]
    assert lines[1].endswith("2.5 s")
    deployment_id = lines[1].split()[0]
    assert f"ID:       {deployment_id}" in flynn.ok("deployment", "show", deployment_id)
    assert json.loads(flynn.ok("deployment", "show", deployment_id, "--json"))["id"] == deployment_id
    assert flynn("deployment", "show", "..").code == 64


def test_deployment_timeout_can_be_read_and_set(flynn: FlynnRunner, app: str) -> None:
    assert flynn.ok("deployment", "timeout") == "120\n"
    assert flynn.ok("deployment", "timeout", "180") == "180\n"
    assert json.loads(flynn.ok("deployment", "timeout", "--json")) == {"timeout_s": 180}
    assert flynn("deployment", "timeout", "0").code == 64
    assert flynn("deployment", "timeout", "3601").code == 64


def test_release_without_jobs_is_not_called_deployed(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    controller.deploys_jobs = False
    assert flynn.ok("release", "rollback", "-y").splitlines()[-1] == "v2 is current, but no processes are running"
