from __future__ import annotations

import json
from pathlib import Path

import pytest

from controller.cli import git
from controller.model.volumes import AppVolume
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import KEY, FakeControllerApi

GIT_URL = "ssh://git@git.example.test:2222/example.git"


def test_create_adds_the_app_and_the_remote(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path
) -> None:
    assert flynn.ok("create", "example") == "Created example\nWeb URL:  http://example.example.test\n"
    assert git.remotes() == {"flynn": GIT_URL}
    assert [app.name for app in controller.apps.values()] == ["example"]


def test_create_outside_a_repository_prints_the_url(flynn: FlynnRunner) -> None:
    result = flynn("create", "example")
    assert (result.code, result.out) == (0, "Created example\nWeb URL:  http://example.example.test\n")
    assert GIT_URL in result.err


def test_create_without_a_name_prints_the_generated_name(flynn: FlynnRunner, repository: Path) -> None:
    name = flynn.ok("create").split()[1]
    assert git.remotes()["flynn"] == git.app_url("git.example.test:2222", name)


def test_create_keeps_an_existing_remote(flynn: FlynnRunner, controller: FakeControllerApi, repository: Path) -> None:
    git.set_remote("flynn", "https://elsewhere.test/x")
    result = flynn("create", "example")
    assert result.code == 75
    assert "-y" in result.err
    assert controller.apps == {}
    flynn.ok("create", "-r", "other", "example")
    assert git.remotes() == {"flynn": "https://elsewhere.test/x", "other": GIT_URL}
    flynn.ok("create", "-y", "second")
    assert git.remotes()["flynn"].endswith("/second.git")
    flynn.ok("create", "-r", "", "third")
    assert "third" not in str(git.remotes())


@pytest.mark.parametrize("name", ["..", "A b", "a" * 200, "-x", "1x", "x-", "é", "a/b"])
def test_invalid_app_name_is_rejected_locally(flynn: FlynnRunner, controller: FakeControllerApi, name: str) -> None:
    result = flynn("create", "--", name)
    assert result.code == 64
    assert "is not allowed" in result.err
    assert controller.requests == []


@pytest.mark.parametrize("name", ["..", "A b", "a" * 200, "a/b", "%2e%2e", "x?y"])
def test_app_option_cannot_escape_the_api_path(flynn: FlynnRunner, controller: FakeControllerApi, name: str) -> None:
    assert flynn("-a", name, "ps").code == 64
    assert controller.requests == []


def test_duplicate_app_name_is_rejected(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("example")
    assert flynn("create", "example").code == 73


def test_apps_hides_the_platform_unless_asked(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("ant")
    controller.add_app("router").meta["system"] = "true"
    assert flynn.ok("apps").split() == ["NAME", "STATE", "URL", "ant", "new"]
    assert {app["name"] for app in json.loads(flynn.ok("apps", "--all", "--json"))} == {"ant", "router"}


def test_remote_of_an_existing_app_is_added(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path
) -> None:
    controller.add_app("shop")
    controller.add_app("blog")
    assert flynn("remote", "add", "-a", "nosuch").code == 66
    flynn.ok("remote", "add", "-a", "shop")
    assert flynn("remote", "add", "-a", "blog").code == 75
    flynn.ok("remote", "add", "staging", "-a", "blog")
    assert git.remotes() == {
        "flynn": "ssh://git@git.example.test:2222/shop.git",
        "staging": "ssh://git@git.example.test:2222/blog.git",
    }


def test_info_shows_addresses_release_and_scale(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    flynn.ok("create", "example")
    assert "none yet" in flynn.ok("-a", "example", "info")
    controller.add_release("example")
    controller.process_counts[controller.find_app("example").id] = {"web": 3}
    text = flynn.ok("info", "-a", "example")
    assert text.splitlines() == [
        "=== example",
        f"Git URL:  {GIT_URL}",
        "Web URL:  http://example.example.test",
        "Release:  v1",
        "Scale:    web=3",
    ]
    info = json.loads(flynn.ok("-a", "example", "info", "--json"))
    assert (info["git_url"], info["processes"]) == (GIT_URL, {"web": 3})


def test_delete_removes_app_and_remote(flynn: FlynnRunner, controller: FakeControllerApi, repository: Path) -> None:
    flynn.ok("create", "example")
    controller.add_release("example")
    assert flynn.ok("delete", "-y") == "Deleted example (releases: 1, routes: 1)\n"
    assert controller.apps == {}
    assert git.remotes() == {}


def test_delete_requires_an_option_to_remove_volumes(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    app = controller.add_app("example")
    controller.volumes[app.id] = [AppVolume(name="uploads", host_id="one")]
    refusal = flynn("-a", "example", "delete", "-y")
    assert refusal.code == 75
    assert "volumes with data: uploads" in refusal.err
    assert "--with-volumes" in refusal.err
    assert controller.apps
    out = flynn.ok("-a", "example", "delete", "-y", "--with-volumes")
    assert out == "Deleted example (releases: 0, routes: 0, volumes: 1)\n"


def test_delete_without_a_terminal_requires_yes(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("example")
    result = flynn("-a", "example", "delete")
    assert result.code == 64
    assert "-y" in result.err
    assert controller.apps


def test_app_comes_from_flag_environment_or_remote(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("flagged", "named", "pushed"):
        controller.add_app(name)
    result = flynn("info")
    assert result.code == 64
    assert "-a APP" in result.err
    git.set_remote("origin", "https://elsewhere.test/x.git")
    git.set_remote("flynn", git.app_url("git.example.test:2222", "pushed"))
    assert "=== pushed" in flynn.ok("info")
    monkeypatch.setenv("FLYNN_APP", "named")
    assert "=== named" in flynn.ok("info")
    assert "=== flagged" in flynn.ok("-a", "flagged", "info")


def test_git_remote_selects_the_cluster(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path, url: str
) -> None:
    controller.add_app("pushed")
    flynn.ok("cluster", "add", "-g", "other.test:2222", "other", "http://127.0.0.1:1", KEY)
    git.set_remote("production", git.app_url("git.example.test:2222", "pushed"))
    flynn.ok("cluster", "default", "other")
    assert "=== pushed" in flynn.ok("info")
    assert flynn("-c", "other", "info").code == 64


def test_remote_of_an_unknown_cluster_selects_no_app(flynn: FlynnRunner, repository: Path) -> None:
    git.set_remote("flynn", "ssh://git@unknown.test:2222/example.git")
    assert flynn("info").code == 64


def test_unknown_app_is_reported(flynn: FlynnRunner) -> None:
    result = flynn("-a", "nosuch", "ps")
    assert (result.code, result.err) == (66, "flynn: no app 'nosuch'\n  hint: flynn apps\n")


def test_git_url_round_trips() -> None:
    assert git.parse_url(git.app_url("h:1", "x")) == ("h:1", "x")
    assert git.parse_url("git@github.com:a/b.git") is None
    assert git.parse_url("ssh://git@h:1/a/b.git") is None


def test_there_are_no_remotes_without_git(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(home))
    assert git.remotes() == {}
    assert not git.is_repository()
    with pytest.raises(Exception, match="git is not installed"):
        git.set_remote("x", "y")


def test_invalid_remote_name_is_rejected_before_the_app_is_created(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path
) -> None:
    result = flynn("create", "--remote=--mirror=push", "example")
    assert result.code == 64
    assert git.remotes() == {}
    assert controller.apps == {}


def test_empty_selection_does_not_fall_back_to_the_git_remote(
    flynn: FlynnRunner, controller: FakeControllerApi, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller.add_app("pushed")
    git.set_remote("flynn", git.app_url("git.example.test:2222", "pushed"))
    results = [flynn(flag, "", "delete", "-y") for flag in ("-a", "--app", "-c", "--cluster")]
    results += [flynn("delete", "-y", flag, "") for flag in ("-a", "--cluster")]
    for variable in ("FLYNN_APP", "FLYNN_CLUSTER"):
        monkeypatch.setenv(variable, "")
        results.append(flynn("delete", "-y"))
        monkeypatch.delenv(variable)
    assert {(result.code, "is empty" in result.err) for result in results} == {(64, True)}
    assert controller.requests == []
