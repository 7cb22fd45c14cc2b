"""The audit log, deleted apps and network rules, as the members of two teams see them."""

from __future__ import annotations

import asyncssh
import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import App, DeletedApp
from controller.model.audit import AuditEntry, AuditPage
from controller.model.auth import RoleGrant, TokenInfo
from controller.model.builds import GitAccess
from controller.model.errors import AppNotFound
from controller.model.ssh_keys import SshKey
from controller.state.network_access import team_client
from discovery.wire.errors import Conflict, Forbidden, NotFound
from tests.controller.conftest import KEY, PUSH_KEY
from tests.controller.server.api.access import connect
from tests.support.users import sign_in


@pytest.fixture
async def apps(controller: ControllerDaemon) -> dict[str, App]:
    """Two apps, each in a team of the same name."""
    created = {}
    async with connect(controller, KEY) as root:
        for name in ("red", "blue"):
            await root.request("POST", "/teams", body={"name": name})
            created[name] = await root.request("POST", "/apps", into=App, body={"name": name, "team": name})
    return created


async def team_admin(controller: ControllerDaemon, app: App) -> str:
    return await sign_in(controller, f"{app.name}-admin", RoleGrant(role="admin", team_id=str(app.team_id)))


async def entries(controller: ControllerDaemon, key: str, **query: str) -> list[AuditEntry]:
    async with connect(controller, key) as http:
        return (await http.request("GET", "/audit", into=AuditPage, query=query)).entries


async def test_actor_is_the_owner_of_the_token_or_ssh_key(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    public_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    async with connect(controller, await team_admin(controller, apps["red"])) as http:
        new = {"name": "ci", "role": "deployer", "app": "red"}
        token = await http.request("POST", "/tokens", into=TokenInfo, body=new)
        key = await http.request("POST", "/keys", into=SshKey, body={"public_key": public_key})
    async with connect(controller, token.secret) as ci, connect(controller, PUSH_KEY) as git:
        access = GitAccess(fingerprint=key.sha256, address="192.0.2.1", action="git_fetch", outcome="ok", app="red")
        await git.request("POST", "/audit/git", body=access)
        await ci.request("DELETE", "/apps/red")
    found = await entries(controller, KEY, actor="red-admin")
    assert {(entry.action, entry.credential) for entry in found} >= {
        ("delete_app", token.id),
        ("git_fetch", key.sha256),
    }
    assert token.secret not in repr(found)


async def test_admin_reads_only_the_entries_of_own_scopes(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    red, blue = [await team_admin(controller, app) for app in apps.values()]
    app_admin = await sign_in(
        controller, "bob", RoleGrant(role="admin", app_id=apps["red"].id), RoleGrant(role="viewer")
    )
    async with connect(controller, red) as http:
        await http.request("PUT", "/teams/red/members/bob", body={"role": "viewer"})
        with pytest.raises(AppNotFound):
            await http.request("GET", "/apps/blue")
    for key, expected in (
        (app_admin, [("create_app", "red", "ok")]),
        (red, [("grant_role", "", "ok"), ("create_app", "red", "ok")]),
        (blue, [("get_app", "blue", "refused"), ("create_app", "blue", "ok")]),
    ):
        assert [(entry.action, entry.app, entry.outcome) for entry in await entries(controller, key)] == expected
    with pytest.raises(Forbidden):
        await entries(controller, await sign_in(controller, "carol", RoleGrant(role="deployer")))


async def test_restore_keeps_roles_and_only_an_admin_purges(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    app, path = apps["red"], f"/deleted-apps/{apps['red'].id}"
    async with (
        connect(controller, await sign_in(controller, "bob", RoleGrant(role="deployer", app_id=app.id))) as bob,
        connect(controller, await team_admin(controller, app)) as red,
        connect(controller, await team_admin(controller, apps["blue"])) as blue,
    ):
        await bob.request("DELETE", "/apps/red")
        listed = [await http.request("GET", "/deleted-apps", into=list[DeletedApp]) for http in (bob, red, blue)]
        assert [len(items) for items in listed] == [1, 1, 0]
        with pytest.raises(Forbidden):
            await bob.request("DELETE", path)
        with pytest.raises(NotFound):
            await blue.request("DELETE", path)
        with pytest.raises(Conflict):
            await red.request("DELETE", "/teams/red")
        await bob.request("POST", f"{path}/restore", body={})
        assert (await bob.request("GET", "/apps/red", into=App)).team_id == app.team_id
        await bob.request("DELETE", "/apps/red")
        await red.request("DELETE", path)
        assert (await red.request("GET", "/audit", into=AuditPage)).entries[0].action == "purge_app"
    assert not (await controller.backend.directory.read()).user("bob").grants


async def test_admin_opens_ports_to_another_team(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    async with connect(controller, await team_admin(controller, apps["red"])) as red:
        for verb, expected in (("allow", (team_client(str(apps["blue"].team_id)),)), ("revoke", ())):
            await red.request("POST", f"/apps/red/network/{verb}", body={"kind": "team", "name": "blue"})
            assert ((await red.request("GET", "/apps/red", into=App)).allowed_clients or ()) == expected
    assert [entry.details["name"] for entry in await entries(controller, KEY, actor="red-admin")] == ["blue", "blue"]
