"""Parsing of controller keys, and authentication with them."""

from __future__ import annotations

import base64

import pytest

from controller.auth.authenticator import Authenticator, parse_keys
from controller.auth.permissions import PrincipalKind
from discovery.wire.errors import Invalid, Unauthorized

KEY, OTHER_KEY = "k" * 32, "l" * 32


def basic_auth(password: str, user: str = "") -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def test_each_key_has_its_own_principal_whose_name_hides_the_key() -> None:
    authenticator = Authenticator(parse_keys(f"{KEY},{OTHER_KEY}"))
    principal = authenticator.authenticate(basic_auth(KEY))
    assert principal.kind is PrincipalKind.CLUSTER_KEY
    assert principal != authenticator.authenticate(basic_auth(OTHER_KEY, user="any"))
    assert KEY not in repr(principal)


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Authorization": ""},
        {"Authorization": "Basic"},
        {"Authorization": "Basic !!!"},
        {"Authorization": f"Bearer {KEY}"},
        basic_auth(""),
        basic_auth(KEY[:-1]),
        basic_auth(KEY + "x"),
    ],
)
def test_invalid_credentials_are_rejected(headers: dict[str, str]) -> None:
    with pytest.raises(Unauthorized):
        Authenticator([KEY]).authenticate(headers)


def test_key_in_both_lists_gets_the_lesser_privilege() -> None:
    assert Authenticator([KEY], push_keys=[KEY]).authenticate(basic_auth(KEY)).kind is PrincipalKind.PUSH_KEY


@pytest.mark.parametrize("text", ["", ",", "short"])
def test_missing_or_short_key_is_rejected(text: str) -> None:
    with pytest.raises(Invalid):
        parse_keys(text)
