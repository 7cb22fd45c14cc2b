"""Changes to users, teams and tokens affect only their own records."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.auth import RoleGrant, User
from controller.model.errors import InvalidName, UserNotFound
from controller.server.auth.authenticator import Authenticator
from controller.server.auth.directory import REPAIR_CHECK_INTERVAL_S, UserDirectory, token_record_name
from controller.state.store import ControllerStore
from discovery.client import compare_exists
from discovery.kit.table import Transaction
from discovery.wire.errors import AlreadyExists, Conflict, Unauthorized
from tests.support.virtual_time import step_wall_clock

VIEWER = RoleGrant(role="viewer")


@pytest.fixture
async def directory(store: ControllerStore) -> UserDirectory:
    directory = UserDirectory(store)
    for name in ("ann", "bob"):
        await directory.add_user(User(id=name.upper(), name=name))
    return directory


async def test_names_are_valid_and_unique(directory: UserDirectory) -> None:
    for name in ("root", "anonymous", "a" * 32, "-a", "x" * 65):
        with pytest.raises(InvalidName):
            await directory.add_team(name)
        with pytest.raises(InvalidName):
            await directory.add_user(User(id="1", name=name))
    await directory.add_team("shop")
    with pytest.raises(AlreadyExists):
        await directory.add_team("shop")
    with pytest.raises(AlreadyExists):
        await directory.add_user(User(id="1", name="ann"))
    with pytest.raises(UserNotFound):
        await directory.create_token("1", "cli")


async def test_changes_are_serialized_and_respect_their_guards(
    directory: UserDirectory, store: ControllerStore
) -> None:
    await asyncio.gather(*(UserDirectory(store).add_team(name) for name in "aabb"), return_exceptions=True)
    assert sorted(team.name for team in (await directory.read()).teams.values()) == ["a", "b"]

    async def guard(transaction: Transaction) -> None:
        transaction.require(compare_exists("/missing"))

    with pytest.raises(Conflict):
        await directory.create_token("ANN", "cli", step=guard)


async def test_limit_ends_the_oldest_login_but_no_api_token(
    directory: UserDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.server.auth.directory.TOKENS_PER_KIND_MAX", 2)
    await directory.create_token("BOB", "cli", name="other user", ttl_s=1)
    await directory.create_token("ANN", "session", name="other kind", ttl_s=1)
    await directory.create_token("ANN", "cli", name="expired", ttl_s=1)
    for name in "123":
        step_wall_clock(10)
        await directory.create_token("ANN", "cli", name=name)
        with pytest.raises(Conflict) if name == "3" else nullcontext():
            await directory.create_token("ANN", "api", name=f"api{name}", limit=VIEWER)
    assert {token.name for token in (await directory.read()).tokens.values()} == {
        "other user",
        "other kind",
        "2",
        "3",
        "api1",
        "api2",
    }


async def test_use_extends_a_session_but_does_not_restore_it(directory: UserDirectory) -> None:
    token, secret = await directory.create_token("ANN", "session")
    for _ in range(3):
        step_wall_clock(2000)
        assert (await Authenticator(directory, []).authenticate({"Authorization": f"Bearer {secret}"})).name == "ann"
    await directory.revoke_tokens(lambda _: True)
    await directory.record_use(token)
    assert not (await directory.read()).tokens


async def test_removal_of_a_team_or_user_keeps_other_access(directory: UserDirectory) -> None:
    team = await directory.add_team("shop")
    grants = [replace(VIEWER, team_id=team.id), VIEWER]
    await directory.change_grants("ann", lambda _: grants)
    for user_id, grant in itertools.product(("ANN", "BOB"), grants):
        await directory.create_token(user_id, "api", limit=grant)
    await directory.remove_team(team)
    await directory.remove_user(User(id="BOB", name="bob"))
    snapshot = await directory.read()
    assert snapshot.user("ann").grants == (VIEWER,)
    assert [(token.user_id, token.limit) for token in snapshot.tokens.values()] == [("ANN", VIEWER)]


@pytest.mark.parametrize("kind", ["user", "token"])
async def test_unreadable_record_denies_only_its_own_access_until_it_is_repaired(
    directory: UserDirectory, store: ControllerStore, kind: str
) -> None:
    async def caller(secret: str) -> str:
        return (await Authenticator(directory, []).authenticate({"Authorization": f"Bearer {secret}"})).name

    token, ann_secret = await directory.create_token("ANN", "cli")
    stored = await store.raw.get(
        tables.USERS.key("ANN") if kind == "user" else tables.TOKENS.key(token_record_name(token))
    )
    assert stored
    await store.raw.put(stored.key, stored.value[:-1])
    await store.raw.put(tables.TEAMS.key("1"), b'{"name":"shop"')
    _, bob_secret = await directory.create_token("BOB", "cli")
    assert await caller(bob_secret) == "bob"
    assert [item.user_id for item in (await directory.read()).valid_tokens()] == ["BOB"]
    with pytest.raises(Unauthorized):
        await caller(ann_secret)
    for duplicate in (directory.add_user(User(id="2", name="ann")), directory.add_team("shop")):
        with pytest.raises(AlreadyExists):
            await duplicate
    await directory.add_team("blog")
    await directory.read()

    await store.raw.put(stored.key, stored.value[:-1] + b',"future":1}')
    await asyncio.sleep(REPAIR_CHECK_INTERVAL_S)
    assert await caller(ann_secret) == "ann"  # This also rewrites the token.
    await directory.change_grants("ann", lambda _: [VIEWER])
    rewritten = await store.raw.get(stored.key)
    assert rewritten
    assert b'"future":1' in rewritten.value
