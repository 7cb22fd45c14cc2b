"""Handlers for a user's credentials and sessions. Changing a credential needs a recent sign-in."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from controller.model.endpoints.credentials import (
    ADD_SECOND_FACTOR,
    APPROVE_CLI_LOGIN,
    CHANGE_PASSWORD,
    CREATE_SETUP_LINK,
    END_OTHER_SESSIONS,
    GET_CREDENTIALS,
    OFFER_SECOND_FACTOR,
    REMOVE_SECOND_FACTOR,
    REPLACE_RECOVERY_CODES,
    REVIEW_CLI_LOGIN,
)
from controller.model.errors import RecentSigninRequired
from controller.model.signin import (
    CliLoginCode,
    CliLoginSource,
    CredentialSummary,
    FactorOffer,
    NewFactor,
    PasswordChange,
    RecoveryCodes,
    SetupLink,
    UserCredentials,
)
from controller.server.api.endpoints.auth.signin import admit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.auth.signin import cli_login, factors, links
from controller.server.auth.signin.accounts import RECENT_SIGNINS
from controller.server.auth.signin.enrollment import without_factor
from controller.state.dashboard import require_dashboard_origins
from discovery.wire.errors import Conflict

endpoints = EndpointGroup()


async def _require_recent_signin(request: ApiRequest[Any]) -> None:
    if not await request.backend.signin.accounts.is_recent_signin(request.principal.token_id):
        raise RecentSigninRequired(
            f"this needs a dashboard sign-in from the last {RECENT_SIGNINS.lifetime_s // 60} minutes",
            hint="sign in again",
        )


async def _changeable_credentials(request: ApiRequest[Any]) -> UserCredentials:
    credentials = await request.backend.signin.accounts.credentials(request.principal.user_id)
    await _require_recent_signin(request)  # After the read, so that a session from before a reset cannot undo it.
    if credentials.oidc:  # A local credential would keep working after the provider disables the account.
        raise Conflict(f"you sign in through {credentials.oidc.issuer}", hint="change your credentials there")
    return credentials


@endpoints.add(GET_CREDENTIALS)
async def get_credentials(request: ApiRequest[None]) -> CredentialSummary:
    """Describe the caller's credentials, without secrets."""
    accounts = request.backend.signin.accounts
    credentials = await accounts.credentials(request.principal.user_id)
    return CredentialSummary(
        has_password=bool(credentials.password_hash),
        has_totp=bool(credentials.totp_secret),
        passkeys=credentials.passkeys,
        recovery_code_count=len(credentials.recovery_digests),
        oidc_issuer=credentials.oidc.issuer if credentials.oidc else "",
        is_recent_signin=await accounts.is_recent_signin(request.principal.token_id),
        session_id=request.principal.token_id,
    )


@endpoints.add(CHANGE_PASSWORD)
async def change_password(request: ApiRequest[PasswordChange]) -> None:
    """Change the caller's password, and end the caller's other sessions."""
    await _changeable_credentials(request)
    attempt, signin = await admit(request), request.backend.signin
    user = await signin.accounts.user(request.principal.user_id)
    credentials = await signin.check_password(attempt, user.name, request.body.current_password)
    password_hash = await signin.enrollment.hash_new_password(request.body.password, user.name, attempt.origins)
    await signin.accounts.replace(credentials, replace(credentials, password_hash=password_hash))
    await signin.accounts.end_sessions(user.id, kept_id=request.principal.token_id)


@endpoints.add(OFFER_SECOND_FACTOR)
async def offer_second_factor(request: ApiRequest[None]) -> FactorOffer:
    """Get an offer for a new second factor."""
    credentials, signin = await _changeable_credentials(request), request.backend.signin
    user = await signin.accounts.user(credentials.user_id)
    return await signin.enrollment.offer(credentials, user.name, (await admit(request)).origins)


@endpoints.add(ADD_SECOND_FACTOR)
async def add_second_factor(request: ApiRequest[NewFactor]) -> None:
    """Add a passkey, or add or replace the authenticator app."""
    credentials, signin = await _changeable_credentials(request), request.backend.signin
    add_factor = await signin.enrollment.verify(credentials.user_id, request.body, (await admit(request)).origins)
    await signin.accounts.replace(credentials, add_factor(credentials))


@endpoints.add(REMOVE_SECOND_FACTOR)
async def remove_second_factor(request: ApiRequest[None]) -> None:
    """Remove `totp` or a passkey, unless it is the only second factor."""
    credentials = await _changeable_credentials(request)
    await request.backend.signin.accounts.replace(credentials, without_factor(credentials, request.http.path["factor"]))


@endpoints.add(REPLACE_RECOVERY_CODES)
async def replace_recovery_codes(request: ApiRequest[None]) -> RecoveryCodes:
    """Replace the caller's recovery codes."""
    credentials = await _changeable_credentials(request)
    changed, codes = factors.with_new_recovery_codes(credentials)
    await request.backend.signin.accounts.replace(credentials, changed)
    return RecoveryCodes(codes=codes)


@endpoints.add(REVIEW_CLI_LOGIN)
async def review_cli_login(request: ApiRequest[CliLoginCode]) -> CliLoginSource:
    """Get the computer and address of a waiting `flynn login`."""
    await _require_recent_signin(request)
    await admit(request)
    return await cli_login.source_of(request.backend.store.raw, request.body.code)


@endpoints.add(APPROVE_CLI_LOGIN)
async def approve_cli_login(request: ApiRequest[CliLoginCode]) -> None:
    """Approve a waiting `flynn login`."""
    await _require_recent_signin(request)
    await admit(request)
    await cli_login.approve(request.backend.store.raw, request.body.code, request.principal.token_id)


@endpoints.add(END_OTHER_SESSIONS)
async def end_other_sessions(request: ApiRequest[None]) -> None:
    """End the caller's other sessions."""
    await request.backend.signin.accounts.end_sessions(request.principal.user_id, kept_id=request.principal.token_id)


@endpoints.add(CREATE_SETUP_LINK)
async def create_setup_link(request: ApiRequest[None]) -> SetupLink:
    """Create an invitation or reset link, which replaces the user's previous link."""
    accounts = request.backend.signin.accounts
    user = await accounts.user(request.http.path["user"])
    if user.id == request.principal.user_id:
        await _require_recent_signin(request)
    origins = await require_dashboard_origins(request.backend.store)
    return await links.create(accounts, user, origins[0], request.principal.user_id)
