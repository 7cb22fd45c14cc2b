"""A user cannot outlast a revocation, take another app's traffic, or use up the controller."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.errors import GrantMissing
from controller.model.releases import Release
from controller.server.auth.directory import UserDirectory
from controller.state.validation import parse_ssh_key
from discovery.store.state import TXN_OPS_MAX
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound, Unauthorized
from tests.controller.conftest import DOMAIN, KEY, next_release
from tests.controller.server.api.access import connect
from tests.controller.server.api.support import APP, BODY, assert_refused, held_request, public_key
from tests.support.users import sign_in


async def test_request_that_was_held_open_cannot_restore_a_revoked_role(controller: ControllerDaemon) -> None:
    directory = controller.backend.directory
    key = await sign_in(controller, "eve", RoleGrant(role="admin", team_id=(await directory.add_team("shop")).id))
    async with held_request(controller, "PUT /teams/shop/members/eve", key) as (status, reader, writer):
        assert status == b"100"
        await directory.change_grants("eve", lambda _: [])
        writer.write(BODY)
        assert b" 404 " in await asyncio.wait_for(reader.readline(), 30)
    assert not (await directory.read()).user("eve").grants


async def test_controller_that_has_not_seen_a_revocation_yet_creates_no_access(controller: ControllerDaemon) -> None:
    other_controller = UserDirectory(controller.store)
    grant = RoleGrant(role="admin", team_id=(await other_controller.add_team("shop")).id)
    async with connect(controller, await sign_in(controller, "eve", grant)) as http:
        await http.request("GET", "/me")
        await other_controller.change_grants("eve", lambda _: [replace(grant, role="viewer")])
        with pytest.raises((Conflict, Forbidden)):
            await http.request("PUT", "/teams/shop/members/eve", body={"role": "admin"})
        await other_controller.revoke_tokens(lambda _: True)
        with pytest.raises(Unauthorized):
            await http.request("POST", "/tokens", body={"name": "ci", "role": "viewer", "team": "shop"})


@pytest.mark.parametrize("request_line", ["POST /signin/password", "POST /tokens"])
async def test_one_client_cannot_hold_many_unfinished_bodies(controller: ControllerDaemon, request_line: str) -> None:
    key, other_key = await sign_in(controller, "eve"), await sign_in(controller, "alice")
    async with AsyncExitStack() as stack:
        held = [await stack.enter_async_context(held_request(controller, request_line, key)) for _ in range(70)]
        assert (held[0][0], held[-1][0]) == (b"100", b"429")
        assert (await stack.enter_async_context(held_request(controller, "POST /tokens", other_key)))[0] == b"100"
        held[0][2].write(BODY)
        await asyncio.wait_for(held[0][1].readline(), 30)
        assert (await stack.enter_async_context(held_request(controller, request_line, key)))[0] == b"100"


async def test_anonymous_body_is_small(controller: ControllerDaemon) -> None:
    async with connect(controller, "") as http:
        with pytest.raises(Invalid, match="larger than"):
            await http.request("POST", "/signin/password", body={"name": "a" * 70_000, "password": ""})


async def test_many_ssh_keys_do_not_prevent_the_removal_of_their_user(controller: ControllerDaemon) -> None:
    key = await sign_in(controller, "eve")
    user = (await controller.backend.directory.read()).user("eve")
    for _ in range(TXN_OPS_MAX):
        await controller.store.add_ssh_key(replace(parse_ssh_key(public_key(), 0), user_id=user.id))
    await controller.backend.directory.remove_user(user)
    await assert_refused(controller, key, [("GET /me", None, Unauthorized)])
    assert not await controller.store.ssh_keys()


async def test_ssh_keys_are_limited_in_size_and_number(controller: ControllerDaemon) -> None:
    async with connect(controller, await sign_in(controller, "eve")) as http:
        with pytest.raises(Invalid):
            await http.request("POST", "/keys", body={"public_key": public_key(100_000)})
        for _ in range(20):
            await http.request("POST", "/keys", body={"public_key": public_key()})
        with pytest.raises(Conflict):
            await http.request("POST", "/keys", body={"public_key": public_key()})


async def test_many_tokens_do_not_prevent_the_deletion_of_apps(controller: ControllerDaemon) -> None:
    directory = controller.backend.directory
    async with connect(controller, KEY) as root:
        app = await root.request("POST", "/apps", into=App, body={})
        await sign_in(controller, "eve")
        for user_id in ("", (await directory.read()).user("eve").id) * (TXN_OPS_MAX // 2):
            await directory.create_token(user_id, "api", limit=RoleGrant(role="viewer", app_id=app.id))
        await root.request("DELETE", f"/apps/{app.id}", query={"purge": ""})
    assert [token.kind for token in (await directory.read()).tokens.values()] == ["session"]


async def test_release_from_before_a_rename_cannot_register_the_services_of_the_old_name(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "eve", RoleGrant(role="admin", team_id=own["team"]))
    release = {"artifact_ids": [own["artifact"]], "processes": {"web": {"ports": [{"service": "shop-web"}]}}}
    async with connect(controller, key) as http:
        app = await http.request("POST", "/apps", into=App, body={"name": "shop"})
        await http.request("POST", "/apps/shop/releases", body=release)
        await http.request("DELETE", "/apps/shop")
        await http.request("POST", f"/deleted-apps/{app.id}/restore", body={"name": "other"})
    for request in ("POST /apps/other/deployments", "PUT /apps/other/release"):
        await assert_refused(controller, key, [(request, {"release_id": "v1"}, Invalid)])


async def test_release_id_cannot_stand_for_another_release(controller: ControllerDaemon, own: dict[str, str]) -> None:
    await assert_refused(controller, KEY, [(f"POST {APP}/releases", {"id": "v1", "artifact_ids": []}, Invalid)])


async def test_deployer_cannot_bypass_the_routes_with_a_public_port(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "eve", RoleGrant(role="deployer", app_id=own["app"]))
    release = {"artifact_ids": [], "processes": {"web": {"ports": [{"is_public": True}]}}}
    grant = {"add": ["web:0/tcp"]}
    await assert_refused(
        controller, key, [(f"POST {APP}/releases", release, GrantMissing), (f"PATCH {APP}/grants", grant, Forbidden)]
    )
    async with connect(controller, KEY) as root, connect(controller, key) as http:
        await root.request("PATCH", f"{APP}/grants", body=grant)
        await http.request("POST", f"{APP}/releases", body=release)


async def test_deployer_cannot_rename_or_purge_through_the_trash(controller: ControllerDaemon) -> None:
    async with connect(controller, KEY) as root:
        app = await root.request("POST", "/apps", into=App, body={"name": "shop"})
        await controller.store.change_app(app.id, lambda app: replace(app, created_at=app.created_at - 86400))
        key = await sign_in(controller, "eve", RoleGrant(role="deployer", app_id=app.id))
        async with connect(controller, key) as http:
            await http.request("DELETE", "/apps/shop", query={"temporary": ""})
            with pytest.raises(Forbidden):
                await http.request("POST", f"/deleted-apps/{app.id}/restore", body={"name": "www"})
            await http.request("POST", f"/deleted-apps/{app.id}/restore", body={"name": "shop"})


async def test_app_cannot_join_another_teams_compose_project(controller: ControllerDaemon, own: dict[str, str]) -> None:
    key = await sign_in(controller, "eve", RoleGrant(role="admin", team_id=own["team"]))
    body = {"meta": {"compose.project": "shop", "compose.service": "web"}}
    async with connect(controller, KEY) as root, connect(controller, key) as http:
        await root.request("POST", "/apps", body=body)
        for _ in range(2):
            await http.request("POST", "/apps", body={"meta": {"compose.project": "own"}})
    await assert_refused(controller, key, [("POST /apps", body, Conflict), (f"POST {APP}", body, Forbidden)])


async def test_digest_of_the_variables_is_hidden_like_their_values(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "eve", RoleGrant(role="deployer", app_id=own["app"]))
    async with connect(controller, KEY) as root, connect(controller, key) as http:
        await root.request("POST", f"{APP}/releases", body={"artifact_ids": [], "meta": {"build.env": "guessable"}})
        await root.request("PUT", f"{APP}/release", body={"release_id": "v2"})
        current = await http.request("GET", f"{APP}/release", into=Release)
        await http.request("POST", f"{APP}/releases", body=next_release(current, env={"A": "b"}))
        assert b"guessable" not in await http.request("GET", f"{APP}/releases")
        assert (await root.request("GET", f"{APP}/releases")).count(b"guessable") == 2


async def test_token_that_was_given_instead_of_its_id_is_not_audited(controller: ControllerDaemon) -> None:
    key = await sign_in(controller, "alice")
    await assert_refused(controller, key, [(f"DELETE /tokens/{key}", None, NotFound)])
    async with connect(controller, KEY) as root:
        log = (await root.request("GET", "/audit")).decode()
    assert "revoke_token" in log
    assert key[-64:-32] not in log


async def test_only_a_cluster_admin_routes_the_names_of_the_cluster(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key, path = await sign_in(controller, "eve", RoleGrant(role="admin", team_id=own["team"])), "/apps/apricot/routes"
    async with connect(controller, key) as http, connect(controller, KEY) as root:
        for name in (
            DOMAIN,
            DOMAIN.upper() + ".",
            "localhost",
            "192.0.2.1",
            "192.0.2.1.sslip.io",
            "192-0-2-1.sslip.io",
        ):
            with pytest.raises(Forbidden, match="names the cluster itself"):
                await http.request("POST", path, body={"domain": name})
        await http.request("POST", path, body={"domain": f"unused.{DOMAIN}"})
        await root.request("POST", path, body={"domain": DOMAIN})
