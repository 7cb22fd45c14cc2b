"""The public endpoints that turn credentials into a session token."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.signin import (
    AccountSetup,
    CliLogin,
    CliLoginPoll,
    CliLoginResult,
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
)

GET_SIGNIN_METHODS = JsonEndpoint("GET", UrlPath[()]("/signin"), Permission.PUBLIC, response=SigninMethods)
OPEN_SETUP_LINK = JsonEndpoint(
    "POST", UrlPath[()]("/signin/link"), Permission.PUBLIC, body=LinkToken, response=FactorOffer
)
SET_UP_ACCOUNT = JsonEndpoint(
    "POST", UrlPath[()]("/signin/setup"), Permission.PUBLIC, body=AccountSetup, response=SignedIn
)
CHECK_PASSWORD = JsonEndpoint(
    "POST", UrlPath[()]("/signin/password"), Permission.PUBLIC, body=PasswordSignin, response=SecondFactorPrompt
)
SIGN_IN_WITH_CODE = JsonEndpoint(
    "POST", UrlPath[()]("/signin/code"), Permission.PUBLIC, body=CodeSignin, response=SignedIn
)
CREATE_PASSKEY_CHALLENGE = JsonEndpoint(
    "POST", UrlPath[()]("/signin/passkey/challenge"), Permission.PUBLIC, response=PasskeyChallenge
)
SIGN_IN_WITH_PASSKEY = JsonEndpoint(
    "POST", UrlPath[()]("/signin/passkey"), Permission.PUBLIC, body=PasskeySignin, response=SignedIn
)
START_OIDC_SIGNIN = JsonEndpoint(
    "POST", UrlPath[()]("/signin/oidc"), Permission.PUBLIC, body=OidcStart, response=OidcRedirect
)
SIGN_IN_WITH_OIDC = JsonEndpoint(
    "POST", UrlPath[()]("/signin/oidc/callback"), Permission.PUBLIC, body=OidcCallback, response=SignedIn
)
START_CLI_LOGIN = JsonEndpoint(
    "POST", UrlPath[()]("/signin/cli"), Permission.PUBLIC, body=NewCliLogin, response=CliLogin
)
COLLECT_CLI_TOKEN = JsonEndpoint(
    "POST", UrlPath[()]("/signin/cli/token"), Permission.PUBLIC, body=CliLoginPoll, response=CliLoginResult
)
