"""Authenticate callers of the controller's API. A key or token is the HTTP Basic password, or a Bearer token.

Several keys can be valid at once, so that a key can be rotated without downtime. A key that reached the router over
plain HTTP is rejected. System jobs bypass the router and connect over TLS (`discovery.wire.tls.services`).
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping, Sequence
from contextlib import suppress

from msgspec import UNSET

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.auth import TOKEN_PREFIX, Principal, PrincipalKind, ProjectGrant, User
from controller.model.changes import Submitter
from controller.model.errors import TlsRequired
from controller.model.permissions import ROOT_GRANT
from controller.server.auth.directory import ROOT_NAME, DirectorySnapshot, UserDirectory, hash_secret
from discovery import clock
from discovery.wire.errors import Invalid, ServiceError, Unauthorized
from discovery.wire.http.server import password_of

KEY_LENGTH_MIN = 16
SNAPSHOT_AGE_MAX_S = 0.5
"""How long another controller may still accept a revoked token."""
USE_RECORD_INTERVAL_S = 300.0


def parse_keys(text: str, variable: str = "CONTROLLER_KEY") -> tuple[str, ...]:
    """Parse a comma-separated list of keys. Raises `Invalid` if the list is empty or a key is too short."""
    keys = tuple(key for key in (part.strip() for part in text.split(",")) if key)
    if not keys or any(len(key) < KEY_LENGTH_MIN for key in keys):
        raise Invalid(
            f"{variable} is missing or too short",
            hint=f"set it to one or more comma-separated keys of at least {KEY_LENGTH_MIN} characters",
        )
    return keys


def _key_principal(kind: PrincipalKind, key: str) -> Principal:
    """Return a principal that is named after a hash of the key, so that the name does not reveal the key."""
    return Principal(kind, f"{kind}:{hashlib.sha256(key.encode()).hexdigest()[:8]}")


def _invalid_token() -> Unauthorized:
    hint = "run `flynn login`, or create a new token with `flynn token create`"
    return Unauthorized("the token is invalid, has expired or was revoked", hint=hint)


def user_principal(user: User, token_id: str = "") -> Principal:
    return Principal(PrincipalKind.USER, user.name, user.id, token_id, user.grants)


def commit_principal(app: App) -> Principal:
    """Return the rights of a commit that nobody has approved: those of a deployer, on the project of this app only."""
    grant = ProjectGrant(
        role="deployer",
        can_read_secrets=True,
        app_id=app.id,
        project=app.meta.get(COMPOSE_PROJECT_META_KEY, app.id),
        project_team_id=app.team_id or "",
        fork_id=app.fork.id if app.fork else "",
    )
    return Principal(PrincipalKind.COMMIT, f"commit:{app.name}", grants=(grant,))


def submitter_of(caller: Principal, address: str = "") -> Submitter:
    """Return what `Authenticator.principal_of` needs to find a caller's rights again."""
    return Submitter(
        name=caller.name,
        user_id=caller.user_id,
        token_id=caller.token_id,
        address=address,
        project_app_id=caller.grants[0].app_id if caller.kind is PrincipalKind.COMMIT else UNSET,
    )


def token_principal(snapshot: DirectorySnapshot, token_id: str) -> Principal:
    """Return the holder of a token with the current grants. Raises `Unauthorized` if the token is no longer valid."""
    token = snapshot.tokens.get(token_id)
    if token is None or token.has_expired(clock.now_s()) or (token.user_id and token.user_id not in snapshot.users):
        raise _invalid_token()
    if token.kind != "api":
        return user_principal(snapshot.users[token.user_id], token.id)
    user = snapshot.users[token.user_id] if token.user_id else User(id="", name=ROOT_NAME, grants=(ROOT_GRANT,))
    name = f"{user.name}/{token.name}"
    return Principal(PrincipalKind.API_TOKEN, name, user.id, token.id, user.grants, token.limit, token.is_for_fork)


class Authenticator:
    """Map the credentials of a request to a principal."""

    def __init__(self, directory: UserDirectory, cluster_keys: Sequence[str], push_keys: Sequence[str] = ()) -> None:
        self._directory = directory
        # A key that is in both lists gets the lesser privilege.
        kinds = dict.fromkeys(cluster_keys, PrincipalKind.CLUSTER_KEY)
        kinds |= dict.fromkeys(push_keys, PrincipalKind.PUSH_KEY)
        self._principals = {key.encode(): _key_principal(kind, key) for key, kind in kinds.items()}

    async def authenticate(self, headers: Mapping[str, str]) -> Principal:
        """Return the principal that sent these request headers.

        Raises:
            TlsRequired: The request reached the router over plain HTTP.
            Unauthorized: The key or token is missing, unknown, expired or revoked.
            Unavailable: The store cannot confirm that the token is still valid.
        """
        if headers.get("X-Forwarded-Proto") == "http":  # The router sets this header and discards the client's.
            raise TlsRequired(
                "the controller does not accept keys over plain HTTP",
                hint="use https://, and rotate any key that was sent unencrypted",
            )
        header = headers.get("Authorization", "")
        scheme, _, value = header.partition(" ")
        secret = value.strip() if scheme.lower() == "bearer" else password_of(header) or ""
        if secret.startswith(TOKEN_PREFIX):
            return await self._authenticate_token(secret)
        password = secret.encode()
        # Compare with every key, so that the response time does not reveal which one matched.
        matches = [principal for key, principal in self._principals.items() if hmac.compare_digest(password, key)]
        if not password or not matches:
            raise Unauthorized(
                "the controller key is missing or invalid",
                hint="run `flynn login`, or send the key that `hostd bootstrap` prints as the HTTP Basic password",
            )
        return matches[0]

    async def principal_of(self, submitter: Submitter) -> Principal:
        """Return the submitter of a change with the current grants. Raises `Unauthorized` or `Unavailable`."""
        if submitter.project_app_id:
            return commit_principal(await self._directory.app(submitter.project_app_id))
        if submitter.token_id:
            return token_principal(await self._directory_for(submitter.token_id), submitter.token_id)
        for principal in self._principals.values():
            if principal.name == submitter.name:
                return principal
        raise Unauthorized("the key that submitted the change has been replaced", hint="repeat it with the new key")

    async def _directory_for(self, token_id: str) -> DirectorySnapshot:
        snapshot = await self._directory.read(SNAPSHOT_AGE_MAX_S)
        if token_id not in snapshot.tokens:  # Another controller may have just created it.
            snapshot = await self._directory.read()
        return snapshot

    async def _authenticate_token(self, secret: str) -> Principal:
        token_id = secret.removeprefix(TOKEN_PREFIX).partition("_")[0]
        snapshot = await self._directory_for(token_id)
        token = snapshot.tokens.get(token_id)
        if token is None or not hmac.compare_digest(hash_secret(secret), token.secret_sha256):
            raise _invalid_token()
        principal = token_principal(snapshot, token.id)
        if abs(clock.now_s() - token.last_used_at) >= USE_RECORD_INTERVAL_S:
            with suppress(ServiceError):  # A store that refuses writes must not lock out the users who can fix it.
                await self._directory.record_use(token)
        return principal
