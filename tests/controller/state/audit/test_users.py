"""The audit log, deleted apps and network rules, as the members of two teams see them."""

from __future__ import annotations

import asyncssh
import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import App, NetworkPeer, NewApp, NewAppRestore
from controller.model.audit import AuditEntry
from controller.model.auth import NewTeam, NewToken, RoleChoice, RoleGrant
from controller.model.builds import GitAccess
from controller.model.endpoints.apps import CREATE_APP, GET_APP
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES, REPORT_GIT_ACCESS
from controller.model.endpoints.deletion import DELETE_APP, LIST_DELETED_APPS, PURGE_APP, RESTORE_APP
from controller.model.endpoints.network import ALLOW_NETWORK_PEER, REVOKE_NETWORK_PEER
from controller.model.endpoints.ssh_keys import ADD_KEY
from controller.model.endpoints.tokens import CREATE_TOKEN
from controller.model.endpoints.users import CREATE_TEAM, DELETE_TEAM, GRANT_TEAM_ROLE
from controller.model.errors import AppNotFound
from controller.model.ssh_keys import NewSshKey
from controller.state.network_access import team_client
from discovery.wire.errors import Conflict, Forbidden, NotFound
from tests.controller.conftest import KEY, PUSH_KEY
from tests.controller.server.api.access import client_of
from tests.support.users import sign_in


@pytest.fixture
async def apps(controller: ControllerDaemon) -> dict[str, App]:
    """Two apps, each in a team of the same name."""
    created = {}
    async with client_of(controller, KEY) as root:
        for name in ("red", "blue"):
            await root.send(CREATE_TEAM(body=NewTeam(name=name)))
            created[name] = await root.send(CREATE_APP(body=NewApp(name=name, team=name)))
    return created


async def team_admin(controller: ControllerDaemon, app: App) -> str:
    return await sign_in(controller, f"{app.name}-admin", RoleGrant(role="admin", team_id=str(app.team_id)))


async def entries(controller: ControllerDaemon, key: str, **query: str) -> list[AuditEntry]:
    async with client_of(controller, key) as http:
        return (await http.send(LIST_AUDIT_ENTRIES(query=query))).entries


async def test_actor_is_the_owner_of_the_token_or_ssh_key(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    public_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    async with client_of(controller, await team_admin(controller, apps["red"])) as http:
        new = NewToken(name="ci", role="deployer", app="red")
        token = await http.send(CREATE_TOKEN(body=new))
        key = await http.send(ADD_KEY(body=NewSshKey(public_key=public_key)))
    async with client_of(controller, token.secret) as ci, client_of(controller, PUSH_KEY) as git:
        access = GitAccess(fingerprint=key.sha256, address="192.0.2.1", action="git_fetch", outcome="ok", app="red")
        await git.send(REPORT_GIT_ACCESS(body=access))
        await ci.send(DELETE_APP("red"))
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
    async with client_of(controller, red) as http:
        await http.send(GRANT_TEAM_ROLE("red", "bob", body=RoleChoice(role="viewer")))
        with pytest.raises(AppNotFound):
            await http.send(GET_APP("blue"))
    for key, expected in (
        (app_admin, [("create_app", "red", "ok")]),
        (red, [("grant_role", "", "ok"), ("create_app", "red", "ok")]),
        (blue, [("get_app", "blue", "refused"), ("create_app", "blue", "ok")]),
    ):
        assert [(entry.action, entry.app, entry.outcome) for entry in await entries(controller, key)] == expected
    with pytest.raises(Forbidden):
        await entries(controller, await sign_in(controller, "carol", RoleGrant(role="deployer")))


async def test_restore_keeps_roles_and_only_an_admin_purges(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    app = apps["red"]
    async with (
        client_of(controller, await sign_in(controller, "bob", RoleGrant(role="deployer", app_id=app.id))) as bob,
        client_of(controller, await team_admin(controller, app)) as red,
        client_of(controller, await team_admin(controller, apps["blue"])) as blue,
    ):
        await bob.send(DELETE_APP("red"))
        listed = [await http.send(LIST_DELETED_APPS()) for http in (bob, red, blue)]
        assert [len(items) for items in listed] == [1, 1, 0]
        with pytest.raises(Forbidden):
            await bob.send(PURGE_APP(app.id))
        with pytest.raises(NotFound):
            await blue.send(PURGE_APP(app.id))
        with pytest.raises(Conflict):
            await red.send(DELETE_TEAM("red"))
        await bob.send(RESTORE_APP(app.id, body=NewAppRestore()))
        assert (await bob.send(GET_APP("red"))).team_id == app.team_id
        await bob.send(DELETE_APP("red"))
        await red.send(PURGE_APP(app.id))
        assert (await red.send(LIST_AUDIT_ENTRIES())).entries[0].action == "purge_app"
    assert not (await controller.backend.directory.read()).user("bob").grants


async def test_admin_opens_ports_to_another_team(controller: ControllerDaemon, apps: dict[str, App]) -> None:
    async with client_of(controller, await team_admin(controller, apps["red"])) as red:
        for endpoint, expected in (
            (ALLOW_NETWORK_PEER, (team_client(str(apps["blue"].team_id)),)),
            (REVOKE_NETWORK_PEER, ()),
        ):
            await red.send(endpoint("red", body=NetworkPeer(kind="team", name="blue")))
            assert ((await red.send(GET_APP("red"))).allowed_clients or ()) == expected
    assert [entry.details["name"] for entry in await entries(controller, KEY, actor="red-admin")] == ["blue", "blue"]
