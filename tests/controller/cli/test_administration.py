"""The commands for users, teams, tokens, deleted apps and an app's settings, against a real controller and store."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.cli import git
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, NewApp
from controller.model.auth import TOKEN_PREFIX
from tests.controller.cli.scripted import rows
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.support.dashboard import add_dashboard_route


@pytest.fixture
async def client(real_controller: ControllerDaemon) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        yield client


async def table(flynn: AsyncFlynnRunner, line: str) -> list[list[str]]:
    return [row.split("|") for row in rows((await flynn(*line.split())).out)[1:]]


async def test_roles_are_granted_and_revoked_on_exactly_one_scope(
    flynn: AsyncFlynnRunner, client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    async def grants(*scope: str) -> set[tuple[str, bool, str, str]]:
        users = json.loads((await flynn("user", "list", "--json", *scope)).out)
        items = (grant for user in users for grant in user["grants"])
        return {(item["role"], item["can_read_secrets"], item["team"], item["app"]) for item in items}

    await client.create_app(NewApp(name="example"))
    await flynn("team", "create", "shop")
    for line in ("add ann --secrets", "add ann --role admin", "grant ann admin --team shop --all-apps"):
        await flynn("user", *line.split(), code=64)
    added = await flynn("user", "add", "ann", "--role", "deployer", "--team", "shop", "--secrets", code=1)
    assert "run `flynn user link ann`" in added.err
    await add_dashboard_route(real_controller.store)
    assert "/setup#" in (await flynn("user", "link", "ann")).out
    assert await grants("--all-apps") == set()
    await flynn("user", "grant", "ann", "admin", "-a", "example", "--secrets")
    await flynn("user", "grant", "ann", "viewer", "--all-apps")
    other_grants = {("admin", True, "", "example"), ("viewer", False, "", "")}
    assert await grants() == {("deployer", True, "shop", ""), *other_grants}
    await flynn("user", "revoke", "ann", "--team", "shop")
    await flynn("user", "remove", "ann", code=64)
    assert await grants() == other_grants
    await flynn("user", "remove", "ann", "-y")
    assert await table(flynn, "user") == []


async def test_token_is_revoked_only_by_an_unambiguous_reference(flynn: AsyncFlynnRunner) -> None:
    for name in ("ci", "other"):
        await flynn("token", "create", name, "--all-apps", "--expires", "2d")
    assert {row[1] for row in await table(flynn, "token")} == {"ci", "other"}
    await flynn("token", "revoke", "nosuch", code=66)
    await flynn("token", "revoke", "other")
    (token,) = json.loads((await flynn("token", "list", "--json")).out)
    assert (token["name"], round(token["expires_at"] - token["created_at"])) == ("ci", 2 * 86400)
    await flynn("token", "create", "ci", "--all-apps")
    assert "2 tokens have this name" in (await flynn("token", "revoke", "ci", code=66)).err
    assert (await flynn("token", "revoke", token["id"])).out == f"Revoked token {token['id']}\n"
    ((remaining_id, *_),) = await table(flynn, "token")
    assert remaining_id != token["id"]


async def test_token_has_the_requested_access(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    await flynn("team", "create", "shop")
    options_by_name = {"a": "--all-apps", "b": "--role deployer --team shop --secrets", "c": "--role admin -a example"}
    for name, options in options_by_name.items():
        secret = (await flynn("token", "create", name, *options.split())).out.strip()
        assert secret.startswith(TOKEN_PREFIX)
    limits = {token["name"]: token["limit"] for token in json.loads((await flynn("token", "list", "--json")).out)}
    assert {
        name: (item["role"], item["can_read_secrets"], item["team"], item["app"]) for name, item in limits.items()
    } == {
        "a": ("viewer", False, "", ""),
        "b": ("deployer", True, "shop", ""),
        "c": ("admin", False, "", "example"),
    }


async def test_app_joins_a_team_and_allows_other_apps_to_connect(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    for name in ("example", "other"):
        await client.create_app(NewApp(name=name))
    for line in ("team create shop", "team create ads", "team move shop", "network allow other"):
        await flynn(*line.split())
    await flynn("team", "move", code=64)
    assert sorted(await table(flynn, "team")) == [["ads"], ["shop", "example"]]
    await flynn("network", "allow", "--team", "ads")
    assert await table(flynn, "network revoke other") == [["team shop", "the app's team"], ["team ads", "allowed"]]
    await flynn("team", "move", "--none")
    await flynn("team", "delete", "shop")
    assert await table(flynn, "team") == [["ads"]]


async def test_settings_are_changed_and_shown(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    _, staging = [await client.create_app(NewApp(name=name, meta={"note": "kept"})) for name in ("example", "staging")]
    assert (await flynn("sleep", "enable", "--after", "2s")).out == "example sleeps after 2s without a request\n"
    for change, show, text in (
        ("sleep enable --after 90s", "sleep --json", '"after_s": 90'),
        ("sleep disable", "sleep", "disabled\n"),
        ("access-log on", "access-log", "on\n"),
        ("access-log off", "access-log", "off\n"),
    ):
        await flynn(*change.split())
        assert text in (await flynn(*show.split())).out
    for line in ("add API:80 staging-web", "add db:5432 staging-web", "remove db:5432"):
        await flynn("link", *line.split())
    await flynn("link", "remove", "db:5432", code=66)
    assert "no resource" in (await flynn("link", "add", "db:5432", "DATABASE_URL", code=64)).err
    await flynn("link", "add", "db:0", "staging-web", code=64)
    assert await table(flynn, "link") == [["api:80", "staging-web"]]
    assert "can now read all variables of staging" in (await flynn("review", "enable", "--from", "staging")).err
    assert (await client.app("example")).meta == {"note": "kept", REVIEW_TEMPLATE_META_KEY: staging.id}
    await flynn("review", "disable")
    assert (await client.app("example")).meta == {"note": "kept"}
    assert "Review apps are disabled" in (await flynn("review")).err


async def test_deleted_app_is_selected_by_an_unambiguous_name_or_its_id(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    ids = []
    for _ in range(2):
        ids.append((await client.create_app(NewApp(name="example"))).id)
        await client.delete_app("example")
    assert {row[1] for row in await table(flynn, "trash")} == {id[:8] for id in ids}
    await flynn("trash", "purge", "example", "-y", code=75)
    await flynn("trash", "purge", ids[0], code=64)
    await flynn("trash", "purge", ids[0][:8], "-y")
    await flynn("trash", "restore", ids[0], code=66)
    await flynn("trash", "restore", "example", "--name", "back")
    assert [(app.id, app.name) for app in await client.apps()] == [(ids[1], "back")]


async def test_restart_replaces_one_job_and_rename_updates_only_the_remotes_of_the_app(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: FakeHost, repository: Path
) -> None:
    app = await running_app(client, host, 2)
    first = host.up_jobs()[0].spec.id
    await flynn("restart", "", code=64)
    await flynn("restart", first)
    assert host.stops == [first]
    for name in ("example", "other"):
        git.set_remote(name, git.app_url("127.0.0.1:2222", name))
    await flynn("rename", "shop", "-y")
    assert (await client.app("shop")).id == app.id
    assert [git.parse_url(url) for url in git.remotes().values()] == [("127.0.0.1:2222", n) for n in ("shop", "other")]
