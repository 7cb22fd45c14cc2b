"""Set and change a user's password and second factors."""

from __future__ import annotations

import base64
import secrets
from collections.abc import Callable, Sequence
from urllib.parse import urlsplit

from msgspec.structs import replace

from controller import tables
from controller.model.errors import SigninExpired
from controller.model.signin import FactorOffer, NewFactor, OfferedFactor, Passkey, UserCredentials
from controller.server.auth.signin import factors
from controller.server.auth.signin.tickets import TicketKind
from controller.server.auth.signin.worker import SigninWorkers
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Conflict, NotFound

PASSKEYS_MAX = 10
_COSE_ALGORITHMS = (-8, -7, -257)  # EdDSA, ES256, RS256

CredentialsChange = Callable[[UserCredentials], UserCredentials]


_OFFERS = TicketKind(tables.FACTOR_OFFERS, 1800, "this form has expired", "open the link or page again")


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class FactorEnrollment:
    """Check new credentials. `origins` are the dashboard's, and there is at least one."""

    def __init__(self, store: Store, workers: SigninWorkers) -> None:
        self._store = store
        self._workers = workers

    async def hash_new_password(self, password: str, user_name: str, origins: Sequence[str]) -> str:
        """Return the password's hash. Raises `WeakPassword`."""
        host = urlsplit(origins[0]).netloc
        words = [user_name, host, *host.split(".")]
        await self._workers.in_process("strength:check", type(None), password=password, words=words)
        return await self._workers.in_thread(factors.hash_password, password)

    async def offer(self, credentials: UserCredentials, user_name: str, origins: Sequence[str]) -> FactorOffer:
        """Generate a TOTP secret and a WebAuthn challenge."""
        offered = OfferedFactor(
            user_id=credentials.user_id, totp_secret=secrets.token_bytes(20), challenge=secrets.token_bytes(32)
        )
        host = urlsplit(origins[0]).netloc
        return FactorOffer(
            ticket=await _OFFERS.issue(self._store, offered),
            user_name=user_name,
            totp_secret=base64.b32encode(offered.totp_secret).decode(),
            totp_uri=factors.totp_uri(offered.totp_secret, host, user_name or "administrator"),
            passkey_options={
                "rp": {"name": host},  # The ID defaults to the page's host name.
                "user": {"id": base64url(credentials.user_id.encode()), "name": user_name, "displayName": user_name},
                "challenge": base64url(offered.challenge),
                "pubKeyCredParams": [{"type": "public-key", "alg": algorithm} for algorithm in _COSE_ALGORITHMS],
                "excludeCredentials": [{"type": "public-key", "id": passkey.id} for passkey in credentials.passkeys],
                "authenticatorSelection": {"residentKey": "required", "userVerification": "required"},
            },
        )

    async def verify(self, user_id: str, factor: NewFactor, origins: Sequence[str]) -> CredentialsChange:
        """Return the change that adds a factor. The offer stays valid after a wrong code. Raises `SigninFailed`."""
        offered = await _OFFERS.read(self._store, factor.ticket)
        if offered.user_id != user_id:
            raise SigninExpired(_OFFERS.expired_message, hint=_OFFERS.expired_hint)
        if factor.passkey:
            passkey = await self._workers.in_process(
                "passkeys:register",
                Passkey,
                response=factor.passkey,
                challenge=offered.challenge,
                origins=origins,
                name=factor.passkey_name or "Passkey",
            )
            await _OFFERS.consume(self._store, factor.ticket)
            return lambda credentials: _with_passkey(credentials, passkey)
        candidate = UserCredentials(user_id=user_id, totp_secret=offered.totp_secret)
        step = factors.with_totp_used(candidate, factor.code, clock.now_s()).totp_step
        await _OFFERS.consume(self._store, factor.ticket)
        return lambda credentials: replace(credentials, totp_secret=offered.totp_secret, totp_step=step)


def _with_passkey(credentials: UserCredentials, passkey: Passkey) -> UserCredentials:
    others = [other for other in credentials.passkeys if other.id != passkey.id]
    if len(others) >= PASSKEYS_MAX:
        raise Conflict(f"you already have {PASSKEYS_MAX} passkeys", hint="remove one first")
    return replace(credentials, passkeys=(*others, passkey))


def without_factor(credentials: UserCredentials, factor_id: str) -> UserCredentials:
    """Remove `totp`, or a passkey by its ID. Raises `NotFound`, or `Conflict` for the last second factor."""
    changed = replace(
        credentials,
        totp_secret=b"" if factor_id == "totp" else credentials.totp_secret,
        passkeys=tuple(passkey for passkey in credentials.passkeys if passkey.id != factor_id),
    )
    if changed == credentials:
        raise NotFound("you have no such second factor")
    if not changed.totp_secret and not changed.passkeys:
        raise Conflict("this is your only second factor", hint="add a passkey or an authenticator app first")
    return changed
