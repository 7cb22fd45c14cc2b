"""Passkeys, second factors, links and sessions, without a browser."""

from __future__ import annotations

import hashlib
import json
import pkgutil
from typing import Any

import cbor2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from controller import tables
from controller.model.auth import RoleGrant, User
from controller.model.client_limits import network_of
from controller.model.errors import SigninExpired, SigninFailed, WeakPassword
from controller.model.permissions import ROOT_GRANT
from controller.model.signin import CliLoginPoll, CliLoginSource, NewFactor, Passkey, PasskeySignin, UserCredentials
from controller.server.auth.directory import UserDirectory
from controller.server.auth.signin import cli_login, links, strength, throttle
from controller.server.auth.signin.enrollment import PASSKEYS_MAX, base64url, without_factor
from controller.server.auth.signin.service import SigninAttempt, SigninService
from controller.server.auth.signin.worker import SigninWorkers
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound

ORIGIN = "https://dashboard.test"
ATTEMPT = SigninAttempt("192.0.2.1", [ORIGIN], lambda _: None)
ANN = User(id="1", name="ann")


def passkey_response(
    challenge: str, *, id: bytes = b"key", count: int = 0, is_verified: bool = True, origin: str = ORIGIN
) -> str:
    """Act as an authenticator (WebAuthn, section 6). The count 0 creates the passkey."""
    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    client_data = json.dumps(
        {"type": "webauthn.get" if count else "webauthn.create", "challenge": challenge, "origin": origin}
    ).encode()
    flags = 0x01 | (0x04 if is_verified else 0) | (0 if count else 0x40)
    data = hashlib.sha256(b"dashboard.test").digest() + bytes([flags]) + count.to_bytes(4)
    public_key = cbor2.dumps({1: 1, 3: -8, -1: 6, -2: key.public_key().public_bytes_raw()})
    attestation = {"fmt": "none", "attStmt": {}, "authData": data + bytes(16) + len(id).to_bytes(2) + id + public_key}
    fields = {
        "clientDataJSON": client_data,
        "attestationObject": cbor2.dumps(attestation),
        "authenticatorData": data,
        "signature": key.sign(data + hashlib.sha256(client_data).digest()),
        "userHandle": ANN.id.encode(),
    }
    response = {name: base64url(value) for name, value in fields.items()}
    return json.dumps({"id": base64url(id), "rawId": base64url(id), "type": "public-key", "response": response})


@pytest.fixture
async def signin(store: ControllerStore, monkeypatch: pytest.MonkeyPatch) -> SigninService:
    """A service without child processes, and one user."""

    async def call_directly(_: object, function: str, into: type, **arguments: object) -> object:
        return pkgutil.resolve_name(f"controller.server.auth.signin.{function}")(**arguments)

    monkeypatch.setattr(SigninWorkers, "in_process", call_directly)
    signin = SigninService(store, UserDirectory(store))
    await signin.accounts.directory.add_user(ANN)
    await tables.CREDENTIALS.put(store.raw, ANN.id, UserCredentials(user_id=ANN.id))
    return signin


async def add_passkey(signin: SigninService, user_id: str = ANN.id, **options: Any) -> NewFactor:
    offer = await signin.enrollment.offer(UserCredentials(user_id=user_id), "ann", [ORIGIN])
    factor = NewFactor(ticket=offer.ticket, passkey=passkey_response(offer.passkey_options["challenge"], **options))
    await signin.accounts.update(ANN.id, await signin.enrollment.verify(ANN.id, factor, [ORIGIN]))
    return factor


async def test_new_passkey_needs_a_verified_user_and_an_own_unused_offer(signin: SigninService) -> None:
    with pytest.raises(SigninFailed):
        await add_passkey(signin, is_verified=False)
    with pytest.raises(SigninFailed):
        await add_passkey(signin, origin=f"{ORIGIN}:3000")
    with pytest.raises(SigninExpired):
        await add_passkey(signin, "other")
    for number in (*range(PASSKEYS_MAX), 0):
        factor = await add_passkey(signin, id=bytes([number]))
    with pytest.raises(SigninExpired):
        await signin.enrollment.verify(ANN.id, factor, [ORIGIN])
    with pytest.raises(Conflict):
        await add_passkey(signin)


async def test_passkey_cannot_be_replayed_cloned_or_used_elsewhere(signin: SigninService) -> None:
    async def respond(**options: Any) -> PasskeySignin:
        challenge = await signin.start_with_passkey()
        return PasskeySignin(
            ticket=challenge.ticket, passkey=passkey_response(challenge.options["challenge"], **options)
        )

    await add_passkey(signin, id=b"spare")
    await add_passkey(signin)
    request, names = await respond(count=5), list[str]()
    signed_in = await signin.finish_with_passkey(SigninAttempt("", [ORIGIN], names.append), request)
    assert names == [signed_in.user_name] == ["ann"]
    assert [key.sign_count for key in (await signin.accounts.credentials(ANN.id)).passkeys] == [0, 5]
    for attempt, wrong, error in (
        (ATTEMPT, request, SigninExpired),
        (ATTEMPT, await respond(count=5), SigninFailed),
        (ATTEMPT, await respond(count=6, is_verified=False), SigninFailed),
        (ATTEMPT, await respond(count=6, id=b"unknown"), SigninFailed),
        (ATTEMPT, replace(await respond(), passkey="{}"), Invalid),
        (SigninAttempt("", ["https://moved.test"], names.append), await respond(count=6), SigninFailed),
    ):
        with pytest.raises(error):
            await signin.finish_with_passkey(attempt, wrong)


def test_either_of_two_factors_can_be_removed() -> None:
    passkey = Passkey(id="k", name="", origin="", public_key=b"", sign_count=0, created_at=0)
    both = UserCredentials(user_id="", totp_secret=b"s", passkeys=(passkey,))
    assert without_factor(both, "totp") == replace(both, totp_secret=b"")
    assert without_factor(both, "k") == replace(both, passkeys=())
    with pytest.raises(NotFound):
        without_factor(both, "other")


async def test_password_needs_twelve_characters_and_is_not_the_name(signin: SigninService) -> None:
    password = "x7qp9zk2vw4j"
    strength.check(password, [])
    for weak, name, origin in (
        (password[1:], "ann", ORIGIN),
        (password, password, ORIGIN),
        (password, "ann", f"https://{password}.test"),
    ):
        with pytest.raises(WeakPassword):
            await signin.enrollment.hash_new_password(weak, name, [origin])


async def test_session_needs_current_credentials_and_remembers_five_networks(signin: SigninService) -> None:
    accounts, stale = signin.accounts, await signin.accounts.credentials(ANN.id)
    for address in "abcdeff":
        await accounts.open_session(await accounts.credentials(ANN.id), address)
    assert (await accounts.credentials(ANN.id)).known_networks == tuple("fedcb")
    with pytest.raises(SigninExpired):
        await accounts.open_session(stale, "a")


async def test_cli_login_is_collected_once_and_ends_with_the_other_sessions(
    signin: SigninService, raw_store: Store
) -> None:
    accounts, directory = signin.accounts, signin.accounts.directory
    await accounts.open_session(await accounts.credentials(ANN.id), "a")
    (session_id,) = (await directory.read()).tokens
    login = await cli_login.start(raw_store, CliLoginSource(computer="laptop", address="b"), ORIGIN)
    poll = CliLoginPoll(code=login.code, secret=login.secret)
    assert await cli_login.collect(accounts, poll) is None
    with pytest.raises(SigninExpired):
        await cli_login.approve(raw_store, "wrong", session_id)
    await cli_login.approve(raw_store, login.code.lower(), session_id)
    assert await cli_login.collect(accounts, poll)
    with pytest.raises(SigninExpired):
        await cli_login.collect(accounts, poll)
    assert ("cli", "laptop", "b") in [(t.kind, t.name, t.address) for t in (await directory.read()).tokens.values()]

    await directory.add_user(User(id="2", name="bob"))
    kept = [await directory.create_token(id, "session") for id in (ANN.id, "2")]
    kept.append(await directory.create_token(ANN.id, "api", limit=ROOT_GRANT))
    await accounts.end_sessions(ANN.id, kept_id=kept[0][0].id)
    assert (await directory.read()).tokens.keys() == {token.id for token, _ in kept}
    assert not await accounts.is_recent_signin(session_id)


async def test_link_is_checked_again_when_it_is_redeemed(signin: SigninService) -> None:
    accounts, bob = signin.accounts, User(id="2", name="bob", grants=(ROOT_GRANT,))
    await accounts.directory.add_user(bob)
    created = [
        await links.create(accounts, user, ORIGIN, creator) for user, creator in ((None, ""), (ANN, bob.id), (bob, ""))
    ]
    assert [link.lifetime_s / 3600 for link in created] == [1, 1, 72]
    first, reset, invitation = [await links.find(accounts, link.url.partition("#")[2]) for link in created]
    with pytest.raises(AlreadyExists):
        await links.user_of(accounts, first, "ann")
    await links.redeem(accounts, invitation, bob, UserCredentials(user_id=bob.id))
    await accounts.directory.change_grants("bob", lambda _: [RoleGrant(role="admin")])
    await accounts.directory.change_grants("ann", lambda _: [ROOT_GRANT])
    for link, user in ((first, User(id="3", name="eve")), (reset, ANN), (invitation, bob)):
        with pytest.raises(SigninExpired):
            await links.redeem(accounts, link, user, UserCredentials(user_id=user.id))


async def test_successful_attempts_do_not_count(signin: SigninService) -> None:
    for _ in range(3):
        async with signin.throttle.guess(throttle.AttemptLimit("test", "guesses", 1, 60), "ann"):
            pass
    assert network_of("::ffff:192.0.2.1") == "192.0.2.1"
