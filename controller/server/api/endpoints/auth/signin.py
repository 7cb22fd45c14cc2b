"""The public endpoints that turn credentials into a session token."""

from __future__ import annotations

from typing import Any

from controller.model.endpoints.signin import (
    CHECK_PASSWORD,
    COLLECT_CLI_TOKEN,
    CREATE_PASSKEY_CHALLENGE,
    GET_SIGNIN_METHODS,
    OPEN_SETUP_LINK,
    SET_UP_ACCOUNT,
    SIGN_IN_WITH_CODE,
    SIGN_IN_WITH_OIDC,
    SIGN_IN_WITH_PASSKEY,
    START_CLI_LOGIN,
    START_OIDC_SIGNIN,
)
from controller.model.errors import TlsRequired
from controller.model.signin import (
    AccountSetup,
    CliLogin,
    CliLoginPoll,
    CliLoginResult,
    CliLoginSource,
    CodeSignin,
    FactorOffer,
    LinkToken,
    NewCliLogin,
    OidcCallback,
    OidcRedirect,
    OidcStart,
    PasskeyChallenge,
    PasskeySignin,
    PasswordSignin,
    SecondFactorPrompt,
    SignedIn,
    SigninMethods,
    UserCredentials,
)
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.auth.signin import cli_login, links
from controller.server.auth.signin.service import SigninAttempt
from controller.state.dashboard import require_dashboard_origins

endpoints = EndpointGroup()


async def admit(request: ApiRequest[Any]) -> SigninAttempt:
    """Count a request against its address. Raises `TlsRequired` or `TooManyAttempts`."""
    _require_tls(request)
    await request.backend.signin.throttle.admit(request.client_address)
    origins = await require_dashboard_origins(request.backend.store)
    return SigninAttempt(request.client_address, origins, lambda name: setattr(request.audit, "actor", name))


def _require_tls(request: ApiRequest[Any]) -> None:
    if request.http.raw.headers.get("X-Forwarded-Proto") == "http":
        raise TlsRequired("the controller does not accept credentials over plain HTTP", hint="use https://")


@endpoints.add(GET_SIGNIN_METHODS)
async def get_signin_methods(request: ApiRequest[None]) -> SigninMethods:
    """Get the optional ways to sign in."""
    provider = await request.backend.signin.oidc_provider()
    return SigninMethods(oidc_name=provider.name if provider else "")


@endpoints.add(OPEN_SETUP_LINK)
async def open_setup_link(request: ApiRequest[LinkToken]) -> FactorOffer:
    """Check a one-time link without using it, and get an offer for a second factor."""
    attempt, signin = await admit(request), request.backend.signin
    link = await links.find(signin.accounts, request.body.link)
    name = "" if link.is_for_first_admin else (await signin.accounts.user(link.user_id)).name
    return await signin.enrollment.offer(UserCredentials(user_id=link.user_id), name, attempt.origins)


@endpoints.add(SET_UP_ACCOUNT)
async def set_up_account(request: ApiRequest[AccountSetup]) -> SignedIn:
    """Use a one-time link to set a password and a second factor."""
    return await request.backend.signin.set_up(await admit(request), request.body)


@endpoints.add(CHECK_PASSWORD)
async def check_password(request: ApiRequest[PasswordSignin]) -> SecondFactorPrompt:
    """Check a password, and get a ticket for the second factor."""
    return await request.backend.signin.start_with_password(await admit(request), request.body)


@endpoints.add(SIGN_IN_WITH_CODE)
async def sign_in_with_code(request: ApiRequest[CodeSignin]) -> SignedIn:
    """Sign in with a TOTP code or a recovery code."""
    return await request.backend.signin.finish_with_code(await admit(request), request.body)


@endpoints.add(CREATE_PASSKEY_CHALLENGE)
async def create_passkey_challenge(request: ApiRequest[None]) -> PasskeyChallenge:
    """Get a challenge for a passkey."""
    await admit(request)
    return await request.backend.signin.start_with_passkey()


@endpoints.add(SIGN_IN_WITH_PASSKEY)
async def sign_in_with_passkey(request: ApiRequest[PasskeySignin]) -> SignedIn:
    """Sign in with a passkey."""
    return await request.backend.signin.finish_with_passkey(await admit(request), request.body)


@endpoints.add(START_OIDC_SIGNIN)
async def start_oidc_signin(request: ApiRequest[OidcStart]) -> OidcRedirect:
    """Get the URL at which the OpenID Connect provider signs a user in."""
    return await request.backend.signin.start_with_oidc(await admit(request), request.body)


@endpoints.add(SIGN_IN_WITH_OIDC)
async def sign_in_with_oidc(request: ApiRequest[OidcCallback]) -> SignedIn:
    """Sign in with the provider's response."""
    return await request.backend.signin.finish_with_oidc(await admit(request), request.body)


@endpoints.add(START_CLI_LOGIN)
async def start_cli_login(request: ApiRequest[NewCliLogin]) -> CliLogin:
    """Get a code for a user to approve in the dashboard."""
    attempt = await admit(request)
    source = CliLoginSource(computer=request.body.computer, address=attempt.address)
    return await cli_login.start(request.backend.store.raw, source, attempt.origins[0])


@endpoints.add(COLLECT_CLI_TOKEN)
async def collect_cli_token(request: ApiRequest[CliLoginPoll]) -> CliLoginResult:
    """Get the token for a code, once it is approved."""
    _require_tls(request)  # Polling is not counted. It only reads, and the secret is too long to guess.
    if signed_in := await cli_login.collect(request.backend.signin.accounts, request.body):
        request.audit.actor = signed_in.user_name
    return CliLoginResult(signed_in=signed_in)
