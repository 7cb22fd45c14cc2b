"""The settings of image registries."""

from __future__ import annotations

import asyncio

import pytest

from controller.model.builds import ImageRegistry, RegistryChange
from controller.model.cluster import StoredRegistry
from controller.server.registries import (
    SETTINGS_MAX_BYTES,
    change_registry,
    parse_host,
    read_registries,
    registries_of,
    with_change,
)
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (RegistryChange(username="a"), "both"),
        (RegistryChange(password="a"), "both"),
        (RegistryChange(username="a:b", password="c"), "colon"),
        (RegistryChange(username="a\n", password="c"), "control"),
        (RegistryChange(mirror="a.test/../b"), "invalid mirror"),
        (RegistryChange(ca_pem="PRIVATE KEY"), "private key"),
        (RegistryChange(ca_pem="x"), "no valid certificate"),
    ],
)
def test_invalid_change_is_refused(change: RegistryChange, reason: str) -> None:
    with pytest.raises(Invalid, match=reason):
        with_change(StoredRegistry(host="a.test"), change)


def test_host_is_spelled_as_in_image_references() -> None:
    assert [parse_host(text) for text in ("A:5000", "Index.docker.io")] == ["a:5000", "docker.io"]
    with pytest.raises(Invalid):
        parse_host("a.test/path")


async def test_changes_are_merged_and_default_settings_are_removed(store: ControllerStore) -> None:
    login = RegistryChange(username="ann", password="secret")
    await asyncio.gather(*(change_registry(store, host, login) for host in ("a.test", "b.test", "c.test")))
    changed = await change_registry(store, "a.test", RegistryChange(mirror="m.test/a"))
    assert changed.without_password() == ImageRegistry(host="a.test", username="ann", mirror="m.test/a")
    assert "secret" not in repr(changed)
    await change_registry(store, "b.test", RegistryChange(username="", password=""))
    with pytest.raises(Invalid, match="exceed"):
        await change_registry(store, "a.test", RegistryChange(password="x" * SETTINGS_MAX_BYTES))
    passwords = {host: item.password for host, item in (await read_registries(store)).items()}
    assert passwords == {"a.test": "secret", "c.test": "secret"}


async def test_login_of_a_team_is_hidden_from_other_teams_until_the_logout(store: ControllerStore) -> None:
    async def password_for(team_id: str) -> str:
        return (await registries_of(store, team_id))["a.test"].password

    await change_registry(store, "a.test", RegistryChange(username="ann", password="secret", team_id="red"))
    await change_registry(store, "a.test", RegistryChange(mirror="m.test"))
    assert [await password_for(team_id) for team_id in ("red", "blue", "")] == ["secret", "", ""]

    shared_login = RegistryChange(username="bob", password="shared")
    with pytest.raises(Invalid, match="belongs to one team"):
        await change_registry(store, "a.test", shared_login)
    await change_registry(store, "a.test", RegistryChange(username="ann", password="new", team_id="red"))
    await change_registry(store, "a.test", RegistryChange(username="", password=""))
    await change_registry(store, "a.test", shared_login)
    assert [await password_for(team_id) for team_id in ("red", "blue", "")] == ["shared"] * 3
