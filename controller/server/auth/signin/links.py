"""One-time links that set all of a user's credentials: for the first administrator, an invitation or a reset.

A token is `SLOT.SECRET`. Each user has one slot, so a new link replaces the previous one. A link has a lease, which
keeps it out of backups. It also has an expiry time, because every election in the store restarts all leases.
"""

from __future__ import annotations

import hmac
import secrets

from controller import tables
from controller.model.auth import User
from controller.model.errors import SigninExpired
from controller.model.permissions import ROOT_GRANT
from controller.model.signin import FIRST_ADMIN_SLOT, SetupLink, StoredLink, UserCredentials
from controller.server.auth.directory import check_name, tokens_prefix
from controller.server.auth.signin.accounts import SigninAccounts
from controller.server.auth.signin.tickets import digest
from controller.state.store import new_id
from discovery import clock
from discovery.kit.table import Transaction
from discovery.types import Delete, Put
from discovery.wire.errors import AlreadyExists, Conflict

LIFETIME_S = 3600
INVITATION_LIFETIME_S = 72 * 3600


def _unusable() -> SigninExpired:
    return SigninExpired(
        "this link is incomplete, expired or already used",
        hint="ask an administrator for a new one, or run `hostd signin link` on a node",
    )


async def create(accounts: SigninAccounts, user: User | None, origin: str, creator_id: str = "") -> SetupLink:
    """Create a link for a user, or else for the first administrator."""
    lifetime_s = INVITATION_LIFETIME_S if user and not await accounts.has_credentials(user.id) else LIFETIME_S
    secret = secrets.token_hex(20)
    link = StoredLink(
        slot=user.id if user else FIRST_ADMIN_SLOT,
        user_id=user.id if user else new_id(),
        creator_id=creator_id,
        secret_digest=digest(secret),
        expires_at=clock.now_s() + lifetime_s,
    )
    store = accounts.store.raw
    await tables.SETUP_LINKS.put(store, link.slot, link, lease=await store.lease_grant(lifetime_s))
    return SetupLink(url=f"{origin}/setup#{link.slot}.{secret}", lifetime_s=lifetime_s)


async def find(accounts: SigninAccounts, token: str) -> StoredLink:
    """Return the usable link that a token names. Raises `SigninExpired`."""
    slot, _, secret = token.partition(".")
    stored = await tables.SETUP_LINKS.get(accounts.store.raw, slot)
    if not stored or not hmac.compare_digest(stored.secret_digest, digest(secret)):
        raise _unusable()
    await _check_usable(accounts, stored)
    return stored


async def _check_usable(accounts: SigninAccounts, link: StoredLink) -> None:
    if link.is_for_first_admin:
        (await tables.USERS.list(accounts.store.raw)).complete()  # An unreadable user may be an administrator.
        is_allowed = not await accounts.administrators()
    elif link.creator_id:  # A departing administrator must not keep a way into another account.
        creator = await accounts.find_user(link.creator_id)
        is_allowed = creator is not None and ROOT_GRANT in creator.grants
    else:
        is_allowed = True
    if not is_allowed or clock.now_s() > link.expires_at:
        raise _unusable()


async def user_of(accounts: SigninAccounts, link: StoredLink, chosen_name: str) -> User:
    """Return the link's user. The first administrator is not stored yet. Raises `InvalidName` or `AlreadyExists`."""
    if not link.is_for_first_admin:
        return await accounts.user(link.user_id)
    check_name("user", chosen_name)
    if await accounts.find_user(chosen_name):
        raise AlreadyExists(f"user {chosen_name} already exists", hint="choose another name")
    return User(id=link.user_id, name=chosen_name, grants=(ROOT_GRANT,), created_at=clock.now_s())


async def redeem(accounts: SigninAccounts, link: StoredLink, user: User, credentials: UserCredentials) -> None:
    """Atomically delete the link, replace the credentials and revoke the user's tokens. Raises `SigninExpired`."""
    await _check_usable(accounts, link)

    async def reset(transaction: Transaction) -> None:
        if await transaction.get(tables.SETUP_LINKS, link.slot) != link:
            raise _unusable()
        transaction.delete(tables.SETUP_LINKS, link.slot)
        # Nothing of the old credentials may survive, not even an unknown field. This also replaces unreadable ones.
        transaction.add(Put(tables.CREDENTIALS.key(user.id), tables.CREDENTIALS.encode(credentials)))
        transaction.add(Delete(tokens_prefix(user.id), is_prefix=True))

    try:
        if link.is_for_first_admin:
            await accounts.directory.add_user(user, reset)
        else:
            await accounts.directory.change(lambda _: [], reset)
    except Conflict:
        raise _unusable() from None
