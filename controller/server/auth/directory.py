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
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.auth import DEFAULT_TOKEN_TTLS_S, TOKEN_PREFIX, AccessToken, RoleGrant, Team, TokenKind, User
from controller.model.errors import InvalidName, TeamNotFound, UserNotFound
from controller.state.shared_names import check_can_leave_team
from controller.state.store import ControllerStore, event_put, new_id
from discovery import clock
from discovery.client import compare_revision
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, KeyValue
from discovery.wire.errors import AlreadyExists, Conflict, Unavailable

TOKENS_PER_KIND_MAX = 100
"""The limit for each user. A further sign-in ends the oldest one, and a further API token is refused."""
ROOT_NAME = "root"
_RESERVED_NAMES = (ROOT_NAME, "anonymous")
_PRUNED_TOKENS_MAX = 50
_WRITES_MAX = 50  # The store accepts 128 operations in one transaction.
_PREFIX = "/controller/auth/"
REPAIR_CHECK_INTERVAL_S = 5.0
"""How long a copy with unreadable records is used. Root repairs a record without changing the version."""
_READ_TIMEOUT_S = 8.0
_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._@+-]{0,63}")

AccessChange = User | Team | AccessToken | Delete
"""A record to write, or a deletion."""
TransactionStep = Callable[[Transaction], Awaitable[None]]
"""Further reads and writes that commit together with a change. It may raise to prevent the change."""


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
    """All users, teams and tokens by ID, as of one version. `tokens` can include expired ones.

    An unreadable record gives no access, because it appears only in `unreadable`, with its key and raw value.
    """

    version: KeyValue | None = None
    users: dict[str, User] = field(default_factory=dict)
    teams: dict[str, Team] = field(default_factory=dict)
    tokens: dict[str, AccessToken] = field(default_factory=dict)
    unreadable: dict[str, bytes] = field(default_factory=dict)

    def has_unreadable(self, prefix: str, name: str) -> bool:
        """Return whether an unreadable record mentions a name. Its repair must not create a duplicate."""
        return any(key.startswith(prefix) and f'"{name}"'.encode() in value for key, value in self.unreadable.items())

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
        """Return the tokens that have not expired and whose user is readable, oldest first."""
        tokens = (
            token
            for token in self.tokens.values()
            if not token.has_expired(clock.now_s()) and (not token.user_id or token.user_id in self.users)
        )
        return sorted(tokens, key=lambda token: token.created_at)


SnapshotCheck = Callable[[DirectorySnapshot], None]
"""Raises an error to prevent a change from being applied to this state."""


class UserDirectory:
    """Reads and changes users, teams and tokens. It does not check permissions."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._snapshot = DirectorySnapshot()
        self._verified_s = self._changed_s = self._reload_s = -math.inf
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
                    version = await self._store.raw.get(tables.AUTH_VERSION.key())
                    if version != self._snapshot.version or started_s >= self._reload_s:
                        self._snapshot = _decode((await self._store.raw.range(_PREFIX)).items)
                        self._reload_s = started_s + REPAIR_CHECK_INTERVAL_S if self._snapshot.unreadable else math.inf
                    self._verified_s = started_s
        return self._snapshot

    async def change(
        self,
        plan: Callable[[DirectorySnapshot], Sequence[AccessChange]],
        step: TransactionStep | None = None,
        check: SnapshotCheck | None = None,
    ) -> None:
        """Atomically apply `step` and the changes that `plan` derives from the current state."""

        async def apply(transaction: Transaction) -> None:
            snapshot = await self.read()
            if check:
                check(snapshot)
            changes = plan(snapshot)
            if not changes and not step:
                return
            for change in changes:
                await _write(transaction, change)
            if step:
                await step(transaction)
            revision = snapshot.version.mod_revision if snapshot.version else 0
            transaction.require(compare_revision(tables.AUTH_VERSION.key(), revision))
            await transaction.put(tables.AUTH_VERSION, "", new_id())

        async with self._write_lock:
            try:
                await transact(self._store.raw, apply)
            except RecordUnreadable:
                self._reload_s = -math.inf  # The record was damaged after it was loaded.
                raise
            finally:
                self._changed_s = clock.monotonic_s()

    # Users and teams

    async def app(self, app_id: str) -> App:
        """Return the app that a role is on. Raises `AppNotFound`."""
        app, _ = await self._store.app_with_revision(app_id)
        return app

    async def add_user(self, user: User, step: TransactionStep | None = None) -> None:
        """Add a user, in one transaction with `step`. Raises `InvalidName` or `AlreadyExists`."""
        check_name("user", user.name)

        def plan(snapshot: DirectorySnapshot) -> list[AccessChange]:
            if snapshot.find_user(user.name) or snapshot.has_unreadable(tables.USERS.prefix, user.name):
                raise AlreadyExists(f"user {user.name} already exists", hint="`flynn user grant` changes the roles")
            return [user]

        await self.change(plan, step)

    async def remove_user(self, user: User) -> None:
        """Remove a user with all credentials, tokens and SSH keys."""
        keys = [table.key(user.id) for table in (tables.USERS, tables.CREDENTIALS, tables.SETUP_LINKS)]
        await self.change(lambda _: [*map(Delete, keys), Delete(tokens_prefix(user.id), is_prefix=True)])
        # The SSH keys may not fit into that transaction. Without their owner, they give access to nothing.
        for name, key in (await tables.SSH_KEYS.list(self._store.raw)).readable.items():
            if key.user_id == user.id:
                await tables.SSH_KEYS.delete(self._store.raw, name)

    async def change_grants(
        self, name: str, change: Callable[[User], Sequence[RoleGrant]], check: SnapshotCheck | None = None
    ) -> None:
        """Replace a user's grants. Raises `UserNotFound`."""

        def plan(snapshot: DirectorySnapshot) -> list[AccessChange]:
            user = snapshot.user(name)
            return [replace(user, grants=tuple(change(user)))]

        await self.change(plan, check=check)

    async def add_team(self, name: str) -> Team:
        """Create a team. Raises `InvalidName` or `AlreadyExists`."""
        check_name("team", name)
        team = Team(id=new_id(), name=name, created_at=clock.now_s())

        def plan(snapshot: DirectorySnapshot) -> list[AccessChange]:
            names = {other.name for other in snapshot.teams.values()}
            if name in names or snapshot.has_unreadable(tables.TEAMS.prefix, name):
                raise AlreadyExists(f"team {name} already exists", hint="choose another name")
            return [team]

        await self.change(plan)
        return team

    async def remove_team(self, team: Team) -> None:
        """Remove a team with its grants and tokens. Raises `Conflict` if it has apps, or `RecordUnreadable`."""
        apps = (await tables.APPS.list(self._store.raw)).complete()
        trash = (await tables.TRASH.list(self._store.raw)).complete()
        if names := [app.name for app in apps.values() if app.team_id == team.id]:
            hint = "delete them, or move them with `flynn -a APP team move TEAM`"
            raise Conflict(f"team {team.name} still has apps: {', '.join(names[:10])}", hint=hint)
        if names := [item.app.name for item in trash.values() if item.app.team_id == team.id]:
            hint = "purge them with `flynn trash purge APP`, or wait until they expire"
            raise Conflict(f"team {team.name} still has deleted apps: {', '.join(names[:10])}", hint=hint)
        await self._remove_grants(lambda grant: grant.team_id == team.id, Delete(tables.TEAMS.key(team.id)))

    async def forget_purged_apps(self) -> None:
        """Remove the grants and tokens of apps that cannot be restored. Until then, they give access to nothing."""
        current = await self.read()
        grants = [grant for user in current.users.values() for grant in user.grants]
        grants += [token.limit for token in current.tokens.values() if token.limit]
        app_ids = {grant.app_id for grant in grants if grant.app_id} - {app.id for app in await self._store.apps()}
        purged_ids = {app_id for app_id in app_ids if await self._store.is_purged(app_id)}
        await self._remove_grants(lambda grant: grant.app_id in purged_ids)

    async def _remove_grants(self, is_selected: Callable[[RoleGrant], bool], *last_writes: AccessChange) -> None:
        while len(_drop_grants(await self.read(), is_selected)) > _WRITES_MAX:
            await self.change(lambda snapshot: _drop_grants(snapshot, is_selected)[:_WRITES_MAX])
        await self.change(lambda snapshot: [*_drop_grants(snapshot, is_selected), *last_writes])

    async def move_app(self, app: App, team: Team | None) -> None:
        """Move an app and its review apps to a team. The new version makes controllers check open streams again."""

        async def move(transaction: Transaction) -> None:
            if (team.id if team else msgspec.UNSET) != app.team_id:
                await check_can_leave_team(transaction, app)
            # An unreadable app may be a review app, which must not stay in the old team.
            for member in (await tables.APPS.list(self._store.raw)).complete().values():
                is_moved = app.id in (member.id, member.parent_id)
                if is_moved and (before := await transaction.get(tables.APPS, member.id)):
                    after = replace(before, team_id=team.id if team else msgspec.UNSET, updated_at=clock.now_s())
                    await transaction.put(tables.APPS, after.id, after)
                    transaction.add(event_put("app", after.id, after.id, after))

        await self.change(lambda _: [], move)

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
        step: TransactionStep | None = None,
        check: SnapshotCheck | None = None,
    ) -> tuple[AccessToken, str]:
        """Create a token and return it with its secret. `ttl_s` defaults by kind. Raises `UserNotFound`, `Conflict`."""
        assert (limit is not None) == (kind == "api")
        assert user_id or limit
        token_id, now_s = secrets.token_hex(8), clock.now_s()
        secret = f"{TOKEN_PREFIX}{token_id}_{secrets.token_hex(32)}"
        app = await tables.APPS.get(self._store.raw, limit.app_id) if limit and limit.app_id else None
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
            is_for_fork=bool(app and app.fork) or msgspec.UNSET,
        )
        await self.change(lambda snapshot: _add_token(snapshot, token), step, check)
        return token, secret

    async def revoke_tokens(self, is_selected: Callable[[AccessToken], bool]) -> None:
        def plan(snapshot: DirectorySnapshot) -> list[AccessChange]:
            return [Delete(_token_key(token)) for token in snapshot.tokens.values() if is_selected(token)]

        while len(plan(await self.read())) > _WRITES_MAX:
            await self.change(lambda snapshot: plan(snapshot)[:_WRITES_MAX])
        await self.change(plan)

    async def revoke_unreadable_tokens(self, user_id: str) -> None:
        """Delete a user's unreadable tokens, so that a later repair cannot undo a revocation."""
        prefix = tokens_prefix(user_id)
        await self.change(lambda snapshot: [Delete(key) for key in snapshot.unreadable if key.startswith(prefix)])

    async def record_use(self, token: AccessToken) -> None:
        """Set `last_used_at`, unless another request has changed or revoked the token."""
        used = replace(token, last_used_at=clock.now_s())
        await self.change(lambda snapshot: [used] if snapshot.tokens.get(token.id) == token else [])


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
    users, teams, tokens = (
        tables.USERS.decode_all(items),
        tables.TEAMS.decode_all(items),
        tables.TOKENS.decode_all(items),
    )
    errors = (*users.unreadable.values(), *teams.unreadable.values(), *tokens.unreadable.values())
    unreadable_keys = {error.detail["key"] for error in errors}
    return DirectorySnapshot(
        version=next((item for item in items if item.key == tables.AUTH_VERSION.key()), None),
        users=users.readable,
        teams=teams.readable,
        tokens={token.id: token for token in tokens.readable.values()},
        unreadable={item.key: item.value for item in items if item.key in unreadable_keys},
    )


async def _write(transaction: Transaction, change: AccessChange) -> None:
    match change:
        case User():
            await transaction.put(tables.USERS, change.id, change)
        case Team():
            await transaction.put(tables.TEAMS, change.id, change)
        case AccessToken():
            await transaction.put(tables.TOKENS, token_record_name(change), change)
        case Delete():
            transaction.add(change)


def tokens_prefix(user_id: str) -> str:
    return tables.TOKENS.key(f"{user_id}/")


def token_record_name(token: AccessToken) -> str:
    return f"{token.user_id or ROOT_NAME}/{token.id}"


def _token_key(token: AccessToken) -> str:
    return tables.TOKENS.key(token_record_name(token))


def _add_token(snapshot: DirectorySnapshot, token: AccessToken) -> list[AccessChange]:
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
    return [token, *(Delete(_token_key(old)) for old in obsolete)]


def _drop_grants(snapshot: DirectorySnapshot, is_selected: Callable[[RoleGrant], bool]) -> list[AccessChange]:
    """Return the writes that remove the selected grants, and the tokens that are limited to one."""
    users = [user for user in snapshot.users.values() if any(map(is_selected, user.grants))]
    return [
        *(replace(user, grants=tuple(g for g in user.grants if not is_selected(g))) for user in users),
        *(Delete(_token_key(token)) for token in snapshot.tokens.values() if token.limit and is_selected(token.limit)),
    ]
