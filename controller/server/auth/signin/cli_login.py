"""Give the CLI a token once its user has typed a code into the dashboard. The steps follow RFC 8628."""

from __future__ import annotations

import secrets

from controller import tables
from controller.model.errors import SigninExpired
from controller.model.signin import CliLogin, CliLoginPoll, CliLoginSource, PendingLogin, SignedIn
from controller.server.auth.signin.accounts import SigninAccounts
from controller.server.auth.signin.factors import normalize_code, random_code
from controller.server.auth.signin.tickets import TicketKind, digest
from discovery.client import Store

_LOGINS = TicketKind(tables.CLI_LOGINS, 600, "the code is wrong, used or expired", "run `flynn login` again")
_APPROVING_SESSIONS = TicketKind(tables.CLI_APPROVALS, 600)


async def start(store: Store, source: CliLoginSource, origin: str) -> CliLogin:
    """Create a login that waits ten minutes for approval."""
    login = CliLogin(url=f"{origin}/cli", code=random_code(3), secret=secrets.token_urlsafe(32))
    pending = PendingLogin(secret_digest=digest(login.secret), source=source)
    await _LOGINS.issue(store, pending, normalize_code(login.code))
    return login


async def source_of(store: Store, code: str) -> CliLoginSource:
    """Return where a login was started. Raises `SigninExpired`."""
    return (await _LOGINS.read(store, normalize_code(code))).source


async def approve(store: Store, code: str, session_id: str) -> None:
    """Approve a login. The approval ends with the session. Raises `SigninExpired`."""
    await source_of(store, code)
    await _APPROVING_SESSIONS.issue(store, session_id, normalize_code(code))


async def collect(accounts: SigninAccounts, poll: CliLoginPoll) -> SignedIn | None:
    """Return the token of an approved login, only once. Raises `SigninExpired`."""
    store, code = accounts.store.raw, normalize_code(poll.code)
    pending = await _LOGINS.read(store, code)
    if pending.secret_digest != digest(poll.secret):
        raise SigninExpired(_LOGINS.expired_message, hint=_LOGINS.expired_hint)
    if (session_id := await _APPROVING_SESSIONS.find(store, code)) is None:
        return None
    await _LOGINS.consume(store, code)
    return await accounts.open_cli_session(session_id, pending.source.computer, pending.source.address)
