"""Store users, teams and tokens, and keep a copy of them in memory.

Every change also writes one version key, on the condition that it is unchanged. Changes are therefore serialized, and
one linearizable read of that key proves that a copy is current. A controller that cannot make this read authenticates
no token. A watch could not give that guarantee, because a broken watch looks like a quiet one.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from controller.errors import InvalidName, TeamNotFound, UserNotFound
from controller.model.auth import DEFAULT_TOKEN_TTLS_S, TOKEN_PREFIX, AccessToken, RoleGrant, Team, TokenKind, User
from controller.state import keyspace
from controller.state.store import CAS_ATTEMPTS_MAX, ControllerStore, encode, event_put, new_id
from controller.types import REVIEW_PARENT_META_KEY, App
from discovery.client import compare_revision
from discovery.types import Compare, Delete, KeyValue, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import AlreadyExists, Conflict, Unavailable

TOKENS_PER_KIND_MAX = 100
"""The limit for each user. A further sign-in ends the oldest one, and a further API token is refused."""
ROOT_NAME = "root"
_RESERVED_NAMES = (ROOT_NAME, "anonymous")
_PRUNED_TOKENS_MAX = 50
_WRITES_MAX = 100  # The store accepts 128 in one transaction.
_READ_TIMEOUT_S = 8.0
_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._@+-]{0,63}")

DirectoryRecordT = TypeVar("DirectoryRecordT", User, Team, AccessToken)


def check_name(noun: str, name: str) -> None:
    """Raise `InvalidName` unless the text can name a user, a team or a token. It must not look like an ID."""
    if name in _RESERVED_NAMES or re.fullmatch(r"[0-9a-f]{32}", name):
        raise InvalidName(f"{noun} name {name!r} is reserved", hint="choose another name")
    if not _NAME_PATTERN.fullmatch(name):
        hint = "use 1 to 64 lowercase letters, digits and . _ @ + -, and start with a letter or digit"
        raise InvalidName(f"{noun} name {name[:80]!r} is not allowed", hint=hint)


def hash_secret(secret: str) -> str:
    """Hash a token. A fast hash is enough, because the token has 256 random bits."""
    return hashlib.sha256(secret.encode()).hexdigest()


def team_not_found(name: str) -> TeamNotFound:
    return TeamNotFound(f"team {name[:64]!r} not found", hint="run `flynn team` to list your teams")


@dataclass(frozen=True)
class DirectorySnapshot:
    """All users, teams and tokens by ID, as of one version. `tokens` can include expired ones."""

    version: KeyValue | None = None
    users: dict[str, User] = field(default_factory=dict)
    teams: dict[str, Team] = field(default_factory=dict)
    tokens: dict[str, AccessToken] = field(default_factory=dict)

    def find_user(self, name_or_id: str) -> User | None:
        return self.users.get(name_or_id) or next((u for u in self.users.values() if u.name == name_or_id), None)

    def user(self, name_or_id: str) -> User:
        """Return a user. Raises `UserNotFound`."""
        if user := self.find_user(name_or_id):
            return user
        raise UserNotFound(f"user {name_or_id[:64]!r} not found", hint="a cluster admin can run `flynn user add NAME`")

    def team(self, name_or_id: str) -> Team:
        """Return a team. Raises `TeamNotFound`."""
        for team in self.teams.values():
            if name_or_id in (team.id, team.name):
                return team
        raise team_not_found(name_or_id)

    def valid_tokens(self) -> list[AccessToken]:
        """Return the tokens that have not expired, oldest first."""
        tokens = (token for token in self.tokens.values() if not token.has_expired(clock.now_s()))
        return sorted(tokens, key=lambda token: token.created_at)


SnapshotCheck = Callable[[DirectorySnapshot], None]
"""Raises an error to prevent a change from being applied to this state."""


class UserDirectory:
    """Reads and changes users, teams and tokens. It does not check permissions."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._snapshot = DirectorySnapshot()
        self._verified_s = self._changed_s = -math.inf
        self._read_lock = asyncio.Lock()
        self._write_lock = asyncio.Lock()

    async def read(self, max_age_s: float = 0) -> DirectorySnapshot:
        """Return a snapshot that was current at most `max_age_s` ago, and has this object's own changes.

        Concurrent callers share one request to the store. Raises `Unavailable`.
        """
        oldest_s = max(clock.monotonic_s() - max_age_s, self._changed_s)
        if self._verified_s <= oldest_s:
            # A slow store must not make each waiting caller wait for the timeouts of all earlier ones.
            async with store_deadline(_READ_TIMEOUT_S), self._read_lock:
                if self._verified_s <= oldest_s:
                    started_s = clock.monotonic_s()
                    if await self._store.raw.get(keyspace.AUTH_VERSION_KEY) != self._snapshot.version:
                        self._snapshot = _decode((await self._store.raw.range(keyspace.AUTH_PREFIX)).items)
                    self._verified_s = started_s
        return self._snapshot

    async def change(
        self,
        plan: Callable[[DirectorySnapshot], Sequence[WriteOperation]],
        guards: Sequence[Compare] = (),
        check: SnapshotCheck | None = None,
    ) -> None:
        """Atomically apply the writes that `plan` derives from the current state. A failed guard raises `Conflict`."""
        async with self._write_lock:
            for _ in range(CAS_ATTEMPTS_MAX):
                snapshot = await self.read()
                if check:
                    check(snapshot)
                if not (writes := plan(snapshot)):
                    return
                key, revision = keyspace.AUTH_VERSION_KEY, snapshot.version.mod_revision if snapshot.version else 0
                result = await self._store.raw.txn(
                    [compare_revision(key, revision), *guards], [*writes, Put(key, encode(new_id()))]
                )
                self._changed_s = clock.monotonic_s()
                if result.succeeded:
                    return
                if await self.read() is snapshot:
                    break
        raise Conflict("another request made a conflicting change", hint="try again")

    # Users and teams

    async def add_user(self, user: User, guards: Sequence[Compare] = (), writes: Sequence[WriteOperation] = ()) -> None:
        """Add a user, in one transaction with `writes`. Raises `InvalidName` or `AlreadyExists`."""
        check_name("user", user.name)

        def plan(snapshot: DirectorySnapshot) -> list[WriteOperation]:
            if snapshot.find_user(user.name):
                raise AlreadyExists(f"user {user.name} already exists", hint="`flynn user grant` changes the roles")
            return [_put_user(user), *writes]

        await self.change(plan, guards)

    async def remove_user(self, user: User) -> None:
        """Remove a user with all credentials, tokens and SSH keys."""
        keys = [
            prefix + user.id
            for prefix in (keyspace.USERS_PREFIX, keyspace.CREDENTIALS_PREFIX, keyspace.SETUP_LINKS_PREFIX)
        ]
        await self.change(lambda _: [*map(Delete, keys), Delete(keyspace.tokens(user.id), is_prefix=True)])
        # The SSH keys may not fit into that transaction. Without their owner, they give access to nothing.
        for key in await self._store.ssh_keys():
            if key.user_id == user.id:
                await self._store.raw.delete(keyspace.ssh_key(key.fingerprint))

    async def change_grants(
        self, name: str, change: Callable[[User], Sequence[RoleGrant]], check: SnapshotCheck | None = None
    ) -> None:
        """Replace a user's grants. Raises `UserNotFound`."""

        def plan(snapshot: DirectorySnapshot) -> list[WriteOperation]:
            user = snapshot.user(name)
            return [_put_user(replace(user, grants=tuple(change(user))))]

        await self.change(plan, check=check)

    async def add_team(self, name: str) -> Team:
        """Create a team. Raises `InvalidName` or `AlreadyExists`."""
        check_name("team", name)
        team = Team(id=new_id(), name=name, created_at=clock.now_s())

        def plan(snapshot: DirectorySnapshot) -> list[WriteOperation]:
            if any(other.name == name for other in snapshot.teams.values()):
                raise AlreadyExists(f"team {name} already exists", hint="choose another name")
            return [Put(keyspace.TEAMS_PREFIX + team.id, encode(team))]

        await self.change(plan)
        return team

    async def remove_team(self, team: Team) -> None:
        """Remove a team with its grants and tokens. Raises `Conflict` if it has apps."""
        if names := [app.name for app in await self._store.apps() if app.team_id == team.id]:
            hint = "delete them, or move them with `flynn -a APP team move TEAM`"
            raise Conflict(f"team {team.name} still has apps: {', '.join(names[:10])}", hint=hint)
        if names := [item.app.name for item in await self._store.trashed_apps() if item.app.team_id == team.id]:
            hint = "purge them with `flynn trash purge APP`, or wait until they expire"
            raise Conflict(f"team {team.name} still has deleted apps: {', '.join(names[:10])}", hint=hint)
        await self._remove_grants(lambda grant: grant.team_id == team.id, Delete(keyspace.TEAMS_PREFIX + team.id))

    async def forget_purged_apps(self) -> None:
        """Remove the grants and tokens of apps that cannot be restored. Until then, they give access to nothing."""
        current = await self.read()
        grants = [grant for user in current.users.values() for grant in user.grants]
        grants += [token.limit for token in current.tokens.values() if token.limit]
        app_ids = {grant.app_id for grant in grants if grant.app_id} - {app.id for app in await self._store.apps()}
        purged_ids = {app_id for app_id in app_ids if await self._store.is_purged(app_id)}
        await self._remove_grants(lambda grant: grant.app_id in purged_ids)

    async def _remove_grants(self, is_selected: Callable[[RoleGrant], bool], *last_writes: WriteOperation) -> None:
        while len(_drop_grants(await self.read(), is_selected)) > _WRITES_MAX:
            await self.change(lambda snapshot: _drop_grants(snapshot, is_selected)[:_WRITES_MAX])
        await self.change(lambda snapshot: [*_drop_grants(snapshot, is_selected), *last_writes])

    async def move_app(self, app: App, team: Team | None) -> None:
        """Move an app and its review apps to a team. The new version makes controllers check open streams again."""
        guards, writes = [], []
        for member in await self._store.apps():
            if app.id in (member.id, member.meta.get(REVIEW_PARENT_META_KEY)):
                before, revision = await self._store.app_with_revision(member.id)
                after = replace(before, team_id=team.id if team else msgspec.UNSET, updated_at=clock.now_s())
                guards += [compare_revision(keyspace.app(after.id), revision)]
                writes += [Put(keyspace.app(after.id), encode(after)), event_put("app", after.id, after.id, after)]
        await self.change(lambda _: writes, guards)

    # Tokens

    async def create_token(
        self,
        user_id: str,
        kind: TokenKind,
        *,
        name: str = "",
        limit: RoleGrant | None = None,
        ttl_s: float = 0,
        address: str = "",
        guards: Sequence[Compare] = (),
        check: SnapshotCheck | None = None,
    ) -> tuple[AccessToken, str]:
        """Create a token and return it with its secret. `ttl_s` defaults by kind. Raises `UserNotFound`, `Conflict`."""
        assert (limit is not None) == (kind == "api")
        assert user_id or limit
        token_id, now_s = secrets.token_hex(8), clock.now_s()
        secret = f"{TOKEN_PREFIX}{token_id}_{secrets.token_hex(32)}"
        token = AccessToken(
            id=token_id,
            kind=kind,
            name=name,
            user_id=user_id,
            secret_sha256=hash_secret(secret),
            limit=limit,
            address=address,
            created_at=now_s,
            expires_at=now_s + (ttl_s or DEFAULT_TOKEN_TTLS_S[kind]),
        )
        await self.change(lambda snapshot: _add_token(snapshot, token), guards, check)
        return token, secret

    async def revoke_tokens(self, is_selected: Callable[[AccessToken], bool]) -> None:
        await self.change(lambda snapshot: [Delete(_token_key(t)) for t in snapshot.tokens.values() if is_selected(t)])

    async def record_use(self, token: AccessToken) -> None:
        """Set `last_used_at`, unless another request has changed or revoked the token."""
        put = Put(_token_key(token), encode(replace(token, last_used_at=clock.now_s())))
        await self.change(lambda snapshot: [put] if snapshot.tokens.get(token.id) == token else [])


@asynccontextmanager
async def store_deadline(timeout_s: float) -> AsyncIterator[None]:
    """Raise `Unavailable` if the block takes longer than `timeout_s`."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        message = "cannot verify your access, because the cluster's store is not responding"
        raise Unavailable(message, hint="try again, or run `hostd doctor` on a node") from None


def _decode(items: Sequence[KeyValue]) -> DirectorySnapshot:
    def by_id(prefix: str, into: type[DirectoryRecordT]) -> dict[str, DirectoryRecordT]:
        records = (msgspec.json.decode(item.value, type=into) for item in items if item.key.startswith(prefix))
        return {record.id: record for record in records}

    return DirectorySnapshot(
        version=next((item for item in items if item.key == keyspace.AUTH_VERSION_KEY), None),
        users=by_id(keyspace.USERS_PREFIX, User),
        teams=by_id(keyspace.TEAMS_PREFIX, Team),
        tokens=by_id(keyspace.TOKENS_PREFIX, AccessToken),
    )


def _put_user(user: User) -> Put:
    return Put(keyspace.USERS_PREFIX + user.id, encode(user))


def _token_key(token: AccessToken) -> str:
    return keyspace.tokens(token.user_id or ROOT_NAME) + token.id


def _add_token(snapshot: DirectorySnapshot, token: AccessToken) -> list[WriteOperation]:
    if token.user_id:
        snapshot.user(token.user_id)
    siblings = [old for old in snapshot.valid_tokens() if (old.user_id, old.kind) == (token.user_id, token.kind)]
    if token.kind == "api" and len(siblings) >= TOKENS_PER_KIND_MAX:
        raise Conflict(f"you already have {len(siblings)} tokens", hint="revoke one with `flynn token revoke`")
    # Prune only the same user's tokens of the same kind, so that a sign-in under a wrong clock deletes no API token.
    expired = [
        old
        for old in snapshot.tokens.values()
        if (old.user_id, old.kind) == (token.user_id, token.kind) and old not in siblings
    ]
    obsolete = expired[:_PRUNED_TOKENS_MAX] + siblings[: 1 - TOKENS_PER_KIND_MAX]
    return [Put(_token_key(token), encode(token)), *(Delete(_token_key(old)) for old in obsolete)]


def _drop_grants(snapshot: DirectorySnapshot, is_selected: Callable[[RoleGrant], bool]) -> list[WriteOperation]:
    """Return the writes that remove the selected grants, and the tokens that are limited to one."""
    users = [user for user in snapshot.users.values() if any(map(is_selected, user.grants))]
    return [
        *(_put_user(replace(user, grants=tuple(g for g in user.grants if not is_selected(g)))) for user in users),
        *(Delete(_token_key(token)) for token in snapshot.tokens.values() if token.limit and is_selected(token.limit)),
    ]
