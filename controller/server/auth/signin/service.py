"""Turn credentials into a session. The caller admits each request with `SigninThrottle.admit` first."""

from __future__ import annotations

import base64
import hmac
import json
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from controller import tables
from controller.model.client_limits import network_of
from controller.model.errors import SigninExpired, SigninFailed
from controller.model.signin import (
    OIDC_CALLBACK_PATH,
    AccountSetup,
    CheckedPassword,
    CodeSignin,
    OidcCallback,
    OidcIdentity,
    OidcProvider,
    OidcRedirect,
    OidcRequest,
    OidcStart,
    PasskeyChallenge,
    PasskeySignin,
    PasswordSignin,
    SecondFactorPrompt,
    SignedIn,
    UserCredentials,
)
from controller.server.auth.directory import UserDirectory
from controller.server.auth.signin import factors, links
from controller.server.auth.signin.accounts import SigninAccounts
from controller.server.auth.signin.enrollment import FactorEnrollment, base64url
from controller.server.auth.signin.throttle import PER_ACCOUNT, PER_SECOND_FACTOR, SigninThrottle
from controller.server.auth.signin.tickets import TicketKind, digest
from controller.server.auth.signin.worker import SigninWorkers
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Invalid, NotFound

_CHECKED_PASSWORDS = TicketKind(tables.CHECKED_PASSWORDS, 300)
_PASSKEY_CHALLENGES = TicketKind(tables.PASSKEY_CHALLENGES, 300)
_OIDC_REQUESTS = TicketKind(tables.OIDC_REQUESTS, 600)


@dataclass(frozen=True)
class SigninAttempt:
    """The circumstances of one request. `origins` are the dashboard's, canonical first."""

    address: str
    origins: Sequence[str]
    name_user: Callable[[str], None]
    """Tells the audit log which existing user the attempt is for."""


class SigninService:
    """Every method raises `SigninFailed` if it does not accept the credentials, or `TooManyAttempts`."""

    def __init__(self, store: ControllerStore, directory: UserDirectory) -> None:
        self._store = store
        self._workers = SigninWorkers()
        self.accounts = SigninAccounts(store, directory)
        self.enrollment = FactorEnrollment(store.raw, self._workers)
        self.throttle = SigninThrottle(store.raw)

    async def set_up(self, attempt: SigninAttempt, setup: AccountSetup) -> SignedIn:
        """Use a link to replace all of a user's credentials. The link stays valid if this fails."""
        link = await links.find(self.accounts, setup.link)
        user = await links.user_of(self.accounts, link, setup.name)
        attempt.name_user(user.name)
        password_hash = await self.enrollment.hash_new_password(setup.password, user.name, attempt.origins)
        add_factor = await self.enrollment.verify(user.id, setup.factor, attempt.origins)
        credentials = add_factor(UserCredentials(user_id=user.id, password_hash=password_hash))
        credentials, codes = factors.with_new_recovery_codes(credentials)
        await links.redeem(self.accounts, link, user, credentials)
        return replace(await self.accounts.open_session(credentials, attempt.address), recovery_codes=codes)

    async def check_password(self, attempt: SigninAttempt, name: str, password: str) -> UserCredentials:
        """Return the user's credentials. An unknown name gets the same work, limits and error as a wrong password."""
        user = await self.accounts.find_user(name)
        user = user if user and user.name == name else None  # An ID would have a second counter.
        credentials = await self.accounts.credentials(user.id if user else "unknown")
        if user:
            attempt.name_user(user.name)
        network = network_of(attempt.address)
        # A known network has its own counter, which starts again with a new password.
        counter = f"{network} {credentials.password_hash}" if network in credentials.known_networks else f"name {name}"
        async with self.throttle.guess(PER_ACCOUNT, counter):
            if not await self._workers.in_thread(factors.is_password_correct, password, credentials.password_hash):
                raise SigninFailed(
                    "the name or the password is wrong", hint="if you forgot it, ask an administrator for a reset link"
                )
        return credentials

    async def start_with_password(self, attempt: SigninAttempt, signin: PasswordSignin) -> SecondFactorPrompt:
        credentials = await self.check_password(attempt, signin.name.strip().lower(), signin.password)
        checked = CheckedPassword(user_id=credentials.user_id, hash_digest=digest(credentials.password_hash))
        return SecondFactorPrompt(
            ticket=await _CHECKED_PASSWORDS.issue(self._store.raw, checked),
            has_totp=bool(credentials.totp_secret),
            has_passkey=bool(credentials.passkeys),
        )

    async def finish_with_code(self, attempt: SigninAttempt, signin: CodeSignin) -> SignedIn:
        checked = await _CHECKED_PASSWORDS.read(self._store.raw, signin.ticket)
        attempt.name_user((await self.accounts.user(checked.user_id)).name)

        def use_code(credentials: UserCredentials) -> UserCredentials:
            if digest(credentials.password_hash) != checked.hash_digest:
                raise SigninExpired("the password has changed", hint="start again")
            return factors.with_code_used(credentials, signin.code, clock.now_s())

        # Only a client that knows the password can exhaust this limit, and a new password ends the wait.
        async with self.throttle.guess(PER_SECOND_FACTOR, checked.hash_digest):
            credentials = await self.accounts.update(checked.user_id, use_code)
        await _CHECKED_PASSWORDS.consume(self._store.raw, signin.ticket)
        return await self.accounts.open_session(credentials, attempt.address)

    async def start_with_passkey(self) -> PasskeyChallenge:
        challenge = secrets.token_bytes(32)
        return PasskeyChallenge(
            ticket=await _PASSKEY_CHALLENGES.issue(self._store.raw, challenge),
            options={"challenge": base64url(challenge), "userVerification": "required"},
        )

    async def finish_with_passkey(self, attempt: SigninAttempt, signin: PasskeySignin) -> SignedIn:
        challenge = await _PASSKEY_CHALLENGES.consume(self._store.raw, signin.ticket)
        user_id, passkey_id = _claimed_passkey(signin.passkey)
        passkeys = (await self.accounts.credentials(user_id)).passkeys
        passkey = next((key for key in passkeys if key.id == passkey_id and key.origin in attempt.origins), None)
        unknown = SigninFailed("this passkey is not registered here", hint="sign in with your password")
        if passkey is None:
            raise unknown
        attempt.name_user((await self.accounts.user(user_id)).name)
        count = await self._workers.in_process(
            "passkeys:authenticate", int, response=signin.passkey, challenge=challenge, passkey=passkey
        )

        def store_count(credentials: UserCredentials) -> UserCredentials:
            if passkey not in credentials.passkeys:
                raise unknown
            counted = (replace(key, sign_count=count) if key == passkey else key for key in credentials.passkeys)
            return replace(credentials, passkeys=tuple(counted))

        return await self.accounts.open_session(await self.accounts.update(user_id, store_count), attempt.address)

    async def oidc_provider(self) -> OidcProvider | None:
        return await tables.OIDC_PROVIDER.get(self._store.raw)

    async def start_with_oidc(self, attempt: SigninAttempt, start: OidcStart) -> OidcRedirect:
        if (provider := await self.oidc_provider()) is None:
            raise NotFound("OpenID Connect is not set up", hint="root can run `hostd signin oidc set`")
        if start.origin not in attempt.origins:
            raise Invalid("the origin is not the dashboard's", hint=f"open {attempt.origins[0]}")
        link = await links.find(self.accounts, start.link) if start.link else None
        if link and link.is_for_first_admin:
            raise Invalid("the first administrator needs a password", hint="choose one on this page")
        uri = start.origin + OIDC_CALLBACK_PATH
        parameters = await self._workers.in_process("oidc:start", dict[str, str], provider=provider, redirect_uri=uri)
        url = parameters.pop("url")
        request = OidcRequest(issuer=provider.issuer, redirect_uri=uri, parameters=parameters, link=link)
        return OidcRedirect(url=url, ticket=await _OIDC_REQUESTS.issue(self._store.raw, request))

    async def finish_with_oidc(self, attempt: SigninAttempt, callback: OidcCallback) -> SignedIn:
        """Sign in the user who is bound to the issuer and subject. No other claim is trusted, such as an address."""
        request = await _OIDC_REQUESTS.consume(self._store.raw, callback.ticket)
        provider = await self.oidc_provider()
        if provider is None or provider.issuer != request.issuer:
            raise SigninExpired("the identity provider has changed", hint="start again")
        if not hmac.compare_digest(callback.state.encode(), request.parameters["state"].encode()):
            raise SigninFailed("this browser did not start this sign-in", hint="start again")
        identity = await self._workers.in_process(
            "oidc:finish",
            OidcIdentity,
            provider=provider,
            redirect_uri=request.redirect_uri,
            code=callback.code,
            request=request.parameters,
        )
        credentials = await self.accounts.find_by_identity(identity)
        if request.link:
            if credentials and credentials.user_id != request.link.user_id:
                raise SigninFailed(f"this {provider.name} account belongs to another user", hint="use another account")
            credentials = UserCredentials(user_id=request.link.user_id, oidc=identity)
            await links.redeem(self.accounts, request.link, await self.accounts.user(credentials.user_id), credentials)
        if credentials is None:
            raise SigninFailed(f"no user has this {provider.name} account", hint="ask an administrator to invite you")
        signed_in = await self.accounts.open_session(credentials, attempt.address)
        attempt.name_user(signed_in.user_name)
        return signed_in


def _claimed_passkey(response: str) -> tuple[str, str]:
    """Return the user ID and the credential ID that an unverified WebAuthn response names. Raises `Invalid`."""
    try:
        fields = json.loads(response)
        return base64.urlsafe_b64decode(fields["response"]["userHandle"] + "==").decode("ascii"), str(fields["id"])
    except (ValueError, LookupError, TypeError, RecursionError):
        raise Invalid("the passkey's response is malformed") from None
