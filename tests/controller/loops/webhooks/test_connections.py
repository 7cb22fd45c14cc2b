"""A team's connections to simulated forges, and the rules for their tokens."""

from __future__ import annotations

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import GitBranch
from controller.model.ci import ForgeKind
from controller.model.endpoints import forges
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.sources import SET_SOURCE
from controller.model.endpoints.users import DELETE_TEAM
from controller.model.forges import LISTED_REPOSITORIES_MAX, ForgeConnection
from controller.model.sources import NewSource
from controller.state.webhooks import transport
from discovery.wire.errors import Forbidden, Invalid, NotFound
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY
from tests.controller.loops.webhooks.support import SimulatedForge
from tests.controller.loops.webhooks.support import forge as forge
from tests.controller.server.api.access import client_of, connect
from tests.support.forge import TOKEN
from tests.support.users import sign_in


def connection_to(forge: SimulatedForge, token: str = TOKEN) -> ForgeConnection:
    return ForgeConnection(kind=forge.kind, url=forge.url.removesuffix("/team/shop"), token=token)


@pytest.mark.parametrize("kind", ["github", "gitlab", "gitea"])
async def test_repositories_are_bounded_and_searched_and_no_token_is_disclosed(
    controller: ControllerDaemon, client: FullControllerClient, forge: SimulatedForge, kind: ForgeKind
) -> None:
    forge.kind = kind
    forge.repositories = ["../shop", "team/shop?a", *(f"team/r{number}" for number in range(150)), "team/shop"]
    with pytest.raises(Invalid, match="the token is missing, wrong or expired") as refusal:
        await client.send(forges.SET_CLUSTER_FORGE(body=connection_to(forge, f"{TOKEN}-wrong")))
    assert not await client.send(forges.LIST_CLUSTER_FORGES())

    info = await client.send(forges.SET_CLUSTER_FORGE(body=connection_to(forge)))
    assert len(await client.send(forges.LIST_CLUSTER_REPOSITORIES(info.host))) == LISTED_REPOSITORIES_MAX
    found = await client.send(forges.LIST_CLUSTER_REPOSITORIES(info.host, query={"search": "SHOP"}))
    assert [repository.name for repository in found] == ["team/shop"]
    assert await client.send(forges.LIST_CLUSTER_BRANCHES(info.host, query={"repository": "team/shop"})) == ["main"]
    with pytest.raises(Invalid, match="invalid repository name"):
        await client.send(forges.LIST_CLUSTER_BRANCHES(info.host, query={"repository": "../admin"}))

    async with connect(controller, KEY) as http:
        listed = await http.request("GET", "/cluster/forges", into=list[dict[str, str]])
    assert listed == [{"kind": kind, "url": info.url}]
    await client.send(forges.REMOVE_CLUSTER_FORGE(info.host))
    assert not await client.send(forges.LIST_CLUSTER_FORGES())
    entries = (await client.send(LIST_AUDIT_ENTRIES())).entries
    assert {entry.action for entry in entries} >= {"set_forge", "remove_forge"}
    assert TOKEN not in repr([refusal.value.to_body(), entries])


async def test_token_goes_neither_to_an_internal_address_nor_over_the_internet_unencrypted(
    client: FullControllerClient, forge: SimulatedForge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "REFUSED_NETWORKS", ("127.0.0.0/8",))
    for url, reason in (
        (connection_to(forge).url, "internal to the cluster"),
        ("https://unknown.discoverd", "internal to the cluster"),
        ("http://git.example.test", "unencrypted"),
        ("https://user@git.example.test", "must have the form"),
        ("https://git.example.test/a?b", "must have the form"),
    ):
        with pytest.raises(Invalid, match=reason):
            await client.send(forges.SET_CLUSTER_FORGE(body=ForgeConnection(kind="gitea", url=url, token=TOKEN)))
    assert not forge.request_count


async def test_teams_token_stays_with_its_admins_and_its_server_and_is_replaced_everywhere(
    controller: ControllerDaemon, client: FullControllerClient, forge: SimulatedForge
) -> None:
    red = await controller.backend.directory.add_team("red")
    blue = await controller.backend.directory.add_team("blue")
    for name, team in (("api", red), ("own", red), ("foreign", blue)):
        await controller.store.create_app(App(id=name, name=name, team_id=team.id))
    await client.send(forges.SET_TEAM_FORGE("red", body=connection_to(forge)))

    borrowing = NewSource(git=GitBranch(url=forge.url), uses_team_token=True)
    app_admin = await sign_in(controller, "ann", RoleGrant(role="admin", can_read_secrets=True, app_id="api"))
    async with client_of(controller, app_admin) as ann:
        with pytest.raises(Forbidden, match="only an admin of the team"):
            await ann.send(SET_SOURCE("api", body=borrowing))
    elsewhere = NewSource(git=GitBranch(url="https://git.example.test/team/shop"), uses_team_token=True)
    for app, new in (("foreign", borrowing), ("api", elsewhere)):
        with pytest.raises(NotFound, match="has no token for the server"):
            await client.send(SET_SOURCE(app, body=new))

    await client.send(SET_SOURCE("api", body=borrowing))
    for app, token in (("own", "own-token"), ("foreign", TOKEN)):
        await client.send(SET_SOURCE(app, body=NewSource(git=GitBranch(url=forge.url, token=token))))
    forge.token = "new-token"
    await client.send(forges.SET_TEAM_FORGE("red", body=connection_to(forge, forge.token)))
    tokens = [(await controller.backend.webhooks.get(app))[1].token for app in ("api", "own", "foreign")]
    assert tokens == ["new-token", "own-token", TOKEN]


async def test_connection_is_deleted_with_its_team(
    controller: ControllerDaemon, client: FullControllerClient, forge: SimulatedForge
) -> None:
    team = await controller.backend.directory.add_team("red")
    await client.send(forges.SET_TEAM_FORGE("red", body=connection_to(forge)))
    assert await tables.FORGE_CONNECTIONS.get(controller.store.raw, team.id)
    await client.send(DELETE_TEAM("red"))
    assert not await tables.FORGE_CONNECTIONS.get(controller.store.raw, team.id)
