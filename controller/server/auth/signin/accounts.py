"""Store users' credentials, and open and end their sessions."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from controller import tables
from controller.model.auth import AccessToken, User
from controller.model.client_limits import network_of
from controller.model.errors import SigninExpired
from controller.model.permissions import ROOT_GRANT
from controller.model.signin import OidcIdentity, SignedIn, UserCredentials
from controller.server.auth.directory import UserDirectory, token_record_name
from controller.server.auth.signin.tickets import TicketKind
from controller.state.store import ControllerStore
from discovery.kit.table import Transaction, transact

KNOWN_NETWORKS_MAX = 5
RECENT_SIGNINS = TicketKind(tables.RECENT_SIGNINS, 600)
"""The sessions, by ID, that are new enough to change credentials."""


def _changed_meanwhile() -> SigninExpired:
    return SigninExpired("the account was changed by another request", hint="start again")


async def _replace(transaction: Transaction, before: UserCredentials, after: UserCredentials) -> None:
    if await transaction.get(tables.CREDENTIALS, before.user_id) != before:
        raise _changed_meanwhile()
    await transaction.put(tables.CREDENTIALS, before.user_id, after)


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
        return await self.store.raw.get(tables.CREDENTIALS.key(user_id)) is not None

    async def credentials(self, user_id: str) -> UserCredentials:
        """Return a user's credentials, which are empty if there are none."""
        return await tables.CREDENTIALS.get(self.store.raw, user_id) or UserCredentials(user_id=user_id)

    async def find_by_identity(self, identity: OidcIdentity) -> UserCredentials | None:
        stored = (await tables.CREDENTIALS.list(self.store.raw)).readable.values()
        return next((credentials for credentials in stored if credentials.oidc == identity), None)

    async def update(self, user_id: str, change: Callable[[UserCredentials], UserCredentials]) -> UserCredentials:
        """Apply a change to the latest credentials. Raises `SigninExpired` if the user was removed."""
        changed = await tables.CREDENTIALS.update(self.store.raw, user_id, lambda old: change(old) if old else None)
        if changed is None:
            raise _changed_meanwhile()
        return changed

    async def replace(self, before: UserCredentials, after: UserCredentials) -> None:
        """Write credentials. Raises `SigninExpired` if they are no longer `before`."""
        await transact(self.store.raw, lambda transaction: _replace(transaction, before, after))

    async def open_session(self, verified: UserCredentials, address: str) -> SignedIn:
        """Create a browser session, unless the credentials were changed after they were verified."""
        user = await self.user(verified.user_id)
        networks = tuple(dict.fromkeys((network_of(address), *verified.known_networks)))[:KNOWN_NETWORKS_MAX]
        updated = msgspec.structs.replace(verified, known_networks=networks)
        session, secret = await self.directory.create_token(
            user.id, "session", address=address, step=lambda transaction: _replace(transaction, verified, updated)
        )
        await RECENT_SIGNINS.issue(self.store.raw, True, session.id)
        return SignedIn(token=secret, user_name=user.name)

    async def open_cli_session(self, approving_session_id: str, computer: str, address: str) -> SignedIn:
        """Create a token for `flynn login`. Raises `SigninExpired` if the approving session has ended."""
        ended = SigninExpired("the session that approved this login has ended", hint="run `flynn login` again")
        if (session := await self._session(approving_session_id)) is None:
            raise ended

        async def confirm(transaction: Transaction) -> None:
            if await transaction.get(tables.TOKENS, token_record_name(session)) is None:
                raise ended

        user = await self.user(session.user_id)
        _, secret = await self.directory.create_token(user.id, "cli", name=computer, address=address, step=confirm)
        return SignedIn(token=secret, user_name=user.name)

    async def is_recent_signin(self, session_id: str) -> bool:
        return bool(await RECENT_SIGNINS.find(self.store.raw, session_id) and await self._session(session_id))

    async def end_sessions(self, user_id: str, *, kept_id: str) -> None:
        """Revoke a user's other browser sessions, and then the CLI logins that those could have approved."""

        def is_other(token: AccessToken) -> bool:
            return token.user_id == user_id and token.id != kept_id

        await self.directory.revoke_tokens(lambda token: is_other(token) and token.kind == "session")
        await self.directory.revoke_tokens(lambda token: is_other(token) and token.kind == "cli")
        await self.directory.revoke_unreadable_tokens(user_id)

    async def _session(self, session_id: str) -> AccessToken | None:
        return (await self.directory.read()).tokens.get(session_id)
