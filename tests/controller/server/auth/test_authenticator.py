"""Parsing of controller keys, and authentication with them."""

from __future__ import annotations

import base64

import pytest

from controller.model.auth import PrincipalKind
from controller.server.auth.authenticator import Authenticator, parse_keys
from controller.server.auth.directory import UserDirectory
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import Invalid, Unauthorized

KEY, OTHER_KEY = "k" * 32, "l" * 32
DIRECTORY = UserDirectory(ControllerStore(Store("unix:///nonexistent")))
"""Keys must work without the store."""


def basic_auth(password: str, user: str = "") -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


async def test_each_key_has_its_own_principal_whose_name_hides_the_key() -> None:
    authenticator = Authenticator(DIRECTORY, parse_keys(f"{KEY},{OTHER_KEY}"))
    principal = await authenticator.authenticate(basic_auth(KEY))
    assert principal.kind is PrincipalKind.CLUSTER_KEY
    assert principal != await authenticator.authenticate(basic_auth(OTHER_KEY, user="any"))
    assert KEY not in repr(principal)


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Authorization": ""},
        {"Authorization": "Basic"},
        {"Authorization": "Basic !!!"},
        {"Authorization": f"Digest {KEY}"},
        basic_auth(""),
        basic_auth(KEY[:-1]),
        basic_auth(KEY + "x"),
    ],
)
async def test_invalid_credentials_are_rejected(headers: dict[str, str]) -> None:
    with pytest.raises(Unauthorized):
        await Authenticator(DIRECTORY, [KEY]).authenticate(headers)


async def test_key_in_both_lists_gets_the_lesser_privilege() -> None:
    principal = await Authenticator(DIRECTORY, [KEY], push_keys=[KEY]).authenticate({"Authorization": f"Bearer {KEY}"})
    assert principal.kind is PrincipalKind.PUSH_KEY


@pytest.mark.parametrize("text", ["", ",", "short"])
def test_missing_or_short_key_is_rejected(text: str) -> None:
    with pytest.raises(Invalid):
        parse_keys(text)
