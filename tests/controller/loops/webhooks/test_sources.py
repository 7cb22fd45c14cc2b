"""Stored sources on a real controller: their hooks in simulated forges, and the rules for their tokens."""

from __future__ import annotations

import asyncio
import logging

import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import GitBranch
from controller.model.ci import ForgeKind, WebhookOptions
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.sources import GET_SOURCE, LIST_ATTEMPTS, REMOVE_SOURCE, SET_SOURCE
from controller.model.sources import SET_SOURCE_TIMEOUT_S, NewSource, SourceInfo
from discovery.wire.errors import Forbidden, Invalid, NotFound
from tests.controller.client import FullControllerClient
from tests.controller.loops.webhooks.support import APP, SimulatedForge, SimulatedHook
from tests.controller.loops.webhooks.support import build_requests as build_requests
from tests.controller.loops.webhooks.support import forge as forge
from tests.controller.server.api.access import client_of
from tests.support.forge import TOKEN
from tests.support.users import sign_in

URL = "https://git.example.test/team/shop"

pytestmark = pytest.mark.usefixtures("build_requests", "forge")


async def connect(client: FullControllerClient, url: str, kind: ForgeKind, token: str = TOKEN) -> SourceInfo:
    new = NewSource(git=GitBranch(url=url, token=token), options=WebhookOptions(forge=kind))
    return await client.send(SET_SOURCE("shop", body=new), timeout_s=SET_SOURCE_TIMEOUT_S)


@pytest.mark.parametrize(("kind", "states"), [("github", []), ("gitlab", ["deployed"]), ("gitea", ["deployed"])])
async def test_hook_follows_its_source(
    client: FullControllerClient, forge: SimulatedForge, kind: ForgeKind, states: list[str]
) -> None:
    def repositories_with_hook() -> list[str]:
        return [hook.repository for hook in forge.hooks.values() if hook is not foreign_hook]

    foreign_hook = SimulatedHook("shop", "https://ci.example.test", "")
    forge.kind, forge.cluster_url, forge.hooks = kind, client.address, {0: foreign_hook}
    source = await connect(client, forge.url, kind)
    assert source.webhook
    assert (source.has_hook, source.hook_problem, source.webhook.secret) == (True, "", "")
    assert [hook.url for hook in forge.hooks.values()] == [foreign_hook.url, source.webhook.url]
    await asyncio.sleep(2)
    assert [attempt.state for attempt in await client.send(LIST_ATTEMPTS("shop"))] == states, "GitHub only pings"

    for url in (forge.url, f"{forge.url}.git"):
        assert not (await connect(client, url, kind, token="")).hook_problem
        assert repositories_with_hook() == ["shop"]
    assert not (await connect(client, forge.url.replace("shop", "other"), kind)).hook_problem
    assert repositories_with_hook() == ["other"]
    assert not (await client.send(REMOVE_SOURCE("shop"))).hook_problem
    assert forge.hooks == {0: foreign_hook}


async def test_hook_without_a_delivery_is_reported(client: FullControllerClient, forge: SimulatedForge) -> None:
    for source in (await connect(client, forge.url, "github"), await client.send(GET_SOURCE("shop"))):
        assert "none of its deliveries has arrived" in source.hook_problem
    forge.cluster_url = client.address
    assert not (await connect(client, forge.url, "github")).hook_problem
    assert len(forge.hooks) == 1


async def test_wrong_token_changes_nothing_and_no_token_is_disclosed(
    controller: ControllerDaemon, client: FullControllerClient, forge: SimulatedForge, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    forge.cluster_url = client.address
    shown: list[object] = [await connect(client, forge.url, "github")]
    source, hooks = await controller.backend.webhooks.find(APP.id), dict(forge.hooks)
    with pytest.raises(Invalid, match="the token is missing, wrong or expired") as refusal:
        await connect(client, forge.url, "github", token=f"{TOKEN}-wrong")  # The forge's response quotes it.
    assert (await controller.backend.webhooks.find(APP.id), forge.hooks) == (source, hooks)

    shown += [refusal.value.to_body(), await client.send(GET_SOURCE("shop"))]
    forge.token = "replaced"
    removed = await client.send(REMOVE_SOURCE("shop"))
    assert "could not be deleted" in removed.hook_problem
    assert await controller.backend.webhooks.find(APP.id) is None
    entries = (await client.send(LIST_AUDIT_ENTRIES())).entries
    assert {entry.action for entry in entries} >= {"set_source", "remove_source"}
    assert TOKEN not in repr([shown, removed, entries, caplog.text, await controller.store.raw.range("/")])


async def test_stored_token_stays_with_its_server_and_repository(controller: ControllerDaemon) -> None:
    async def stored_token(key: str, url: str, token_from: str = "", *, has_private_submodules: bool = False) -> str:
        """Give `api` a source with the token, replace that source as `key`, and return the token of the result."""
        await root.send(SET_SOURCE("api", body=NewSource(git=GitBranch(url=URL, token=TOKEN))))
        new = NewSource(git=GitBranch(url=url), token_from=token_from, has_private_submodules=has_private_submodules)
        async with client_of(controller, key) as client:
            await client.send(SET_SOURCE("api", body=new))
        _, git = await controller.backend.webhooks.get("api")
        assert git.is_token_confined != has_private_submodules
        return git.token

    red, blue = [await controller.backend.directory.add_team(name) for name in ("red", "blue")]
    app_admin = await sign_in(controller, "ann", RoleGrant(role="admin", can_read_secrets=True, app_id="api"))
    team_admin = await sign_in(controller, "bob", RoleGrant(role="admin", can_read_secrets=True, team_id=red.id))
    cluster_admin = await sign_in(controller, "eve", RoleGrant(role="admin", can_read_secrets=True))
    async with client_of(controller) as root:
        for name, team in (("api", red), ("web", red), ("foreign", blue)):
            await controller.store.create_app(App(id=name, name=name, team_id=team.id))
            await root.send(SET_SOURCE(name, body=NewSource(git=GitBranch(url=URL, token=f"token-of-{name}"))))

        assert await stored_token(app_admin, URL) == TOKEN
        assert await stored_token(team_admin, f"{URL}-other") == TOKEN
        assert await stored_token(team_admin, URL, has_private_submodules=True) == TOKEN
        assert await stored_token(team_admin, URL, "web") == "token-of-web"
        for origin in (
            "http://git.example.test",
            "https://git.example.test:8443",
            "https://git.example.test.evil.test",
        ):
            assert await stored_token(team_admin, f"{origin}/team/shop") == ""
            with pytest.raises(Forbidden, match="for another server"):
                await stored_token(team_admin, f"{origin}/team/shop", "web")

        for url, token_from in ((f"{URL}-other", ""), (f"{URL}/../other", ""), (URL, "api")):
            with pytest.raises(Forbidden, match="only an admin of the team"):
                await stored_token(app_admin, url, token_from)
        with pytest.raises(Forbidden, match="only an admin of the team"):
            await stored_token(app_admin, URL, has_private_submodules=True)
        for key, token_from in ((app_admin, "web"), (team_admin, "foreign")):
            with pytest.raises(NotFound):
                await stored_token(key, URL, token_from)
        with pytest.raises(Forbidden, match="belongs to another team"):
            await stored_token(cluster_admin, URL, "foreign")
