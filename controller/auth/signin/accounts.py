"""Store users' credentials, and open and end their sessions."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from controller.auth.directory import UserDirectory
from controller.auth.permissions import ROOT_GRANT
from controller.auth.signin.throttle import network_of
from controller.auth.signin.tickets import TicketKind
from controller.errors import SigninExpired
from controller.model.auth import AccessToken, User
from controller.model.signin import OidcIdentity, SignedIn, UserCredentials
from controller.state import keyspace
from controller.state.store import ControllerStore, encode
from discovery.client import compare_exists, compare_revision
from discovery.types import Put

KNOWN_NETWORKS_MAX = 5
RECENT_SIGNINS = TicketKind("recent", bool, 600)
"""The sessions, by ID, that are new enough to change credentials."""


def _changed_meanwhile() -> SigninExpired:
    return SigninExpired("the account was changed by another request", hint="start again")


class SigninAccounts:
    def __init__(self, store: ControllerStore, directory: UserDirectory) -> None:
        self.store = store
        self.directory = directory

    async def find_user(self, name_or_id: str) -> User | None:
        return (await self.directory.read()).find_user(name_or_id)

    async def user(self, name_or_id: str) -> User:
        """Return a user. Raises `UserNotFound`."""
        return (await self.directory.read()).user(name_or_id)

    async def administrators(self) -> list[str]:
        """Return the names of the users who have credentials and may manage other users."""
        users = [user for user in (await self.directory.read()).users.values() if ROOT_GRANT in user.grants]
        return sorted([user.name for user in users if await self.has_credentials(user.id)])

    async def has_credentials(self, user_id: str) -> bool:
        return await self.store.raw.get(keyspace.CREDENTIALS_PREFIX + user_id) is not None

    async def credentials(self, user_id: str) -> UserCredentials:
        """Return a user's credentials, which are empty if there are none."""
        stored = await self.store.get(keyspace.CREDENTIALS_PREFIX + user_id, UserCredentials)
        return stored[0] if stored else UserCredentials(user_id=user_id)

    async def find_by_identity(self, identity: OidcIdentity) -> UserCredentials | None:
        stored = await self.store.list_of(keyspace.CREDENTIALS_PREFIX, UserCredentials)
        return next((credentials for credentials in stored if credentials.oidc == identity), None)

    async def update(self, user_id: str, change: Callable[[UserCredentials], UserCredentials]) -> UserCredentials:
        """Apply a change to the latest credentials. Raises `SigninExpired` if the user was removed."""
        key = keyspace.CREDENTIALS_PREFIX + user_id
        while stored := await self.store.get(key, UserCredentials):
            changed = change(stored[0])
            if (await self.store.raw.txn([compare_revision(key, stored[1])], [Put(key, encode(changed))])).succeeded:
                return changed
        raise _changed_meanwhile()

    async def replace(self, before: UserCredentials, after: UserCredentials) -> int:
        """Write credentials and return their revision. Raises `SigninExpired` if they are no longer `before`."""
        key = keyspace.CREDENTIALS_PREFIX + before.user_id
        if (stored := await self.store.get(key, UserCredentials)) and stored[0] == before:
            result = await self.store.raw.txn([compare_revision(key, stored[1])], [Put(key, encode(after))])
            if result.succeeded:
                return result.revision
        raise _changed_meanwhile()

    async def open_session(self, verified: UserCredentials, address: str) -> SignedIn:
        """Create a browser session, unless the credentials were changed after they were verified."""
        user = await self.user(verified.user_id)
        networks = tuple(dict.fromkeys((network_of(address), *verified.known_networks)))[:KNOWN_NETWORKS_MAX]
        revision = await self.replace(verified, msgspec.structs.replace(verified, known_networks=networks))
        guard = compare_revision(keyspace.CREDENTIALS_PREFIX + user.id, revision)
        session, secret = await self.directory.create_token(user.id, "session", address=address, guards=[guard])
        await RECENT_SIGNINS.issue(self.store.raw, True, session.id)
        return SignedIn(token=secret, user_name=user.name)

    async def open_cli_session(self, approving_session_id: str, computer: str, address: str) -> SignedIn:
        """Create a token for `flynn login`. Raises `SigninExpired` if the approving session has ended."""
        if (session := await self._session(approving_session_id)) is None:
            raise SigninExpired("the session that approved this login has ended", hint="run `flynn login` again")
        user = await self.user(session.user_id)
        guard = compare_exists(keyspace.tokens(user.id) + session.id)
        _, secret = await self.directory.create_token(user.id, "cli", name=computer, address=address, guards=[guard])
        return SignedIn(token=secret, user_name=user.name)

    async def is_recent_signin(self, session_id: str) -> bool:
        return bool(await RECENT_SIGNINS.find(self.store.raw, session_id) and await self._session(session_id))

    async def end_sessions(self, user_id: str, *, kept_id: str) -> None:
        """Revoke a user's other browser sessions, and then the CLI logins that those could have approved."""

        def is_other(token: AccessToken) -> bool:
            return token.user_id == user_id and token.id != kept_id

        await self.directory.revoke_tokens(lambda token: is_other(token) and token.kind == "session")
        await self.directory.revoke_tokens(lambda token: is_other(token) and token.kind == "cli")

    async def _session(self, session_id: str) -> AccessToken | None:
        return (await self.directory.read()).tokens.get(session_id)
