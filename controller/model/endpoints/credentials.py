"""Endpoints for a user's credentials and sessions."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.signin import (
    CliLoginCode,
    CliLoginSource,
    CredentialSummary,
    FactorOffer,
    NewFactor,
    PasswordChange,
    RecoveryCodes,
    SetupLink,
)

GET_CREDENTIALS = JsonEndpoint("GET", UrlPath[()]("/me/credentials"), Permission.OWN, response=CredentialSummary)
CHANGE_PASSWORD = JsonEndpoint("POST", UrlPath[()]("/me/password"), Permission.OWN, body=PasswordChange)
OFFER_SECOND_FACTOR = JsonEndpoint("POST", UrlPath[()]("/me/factors/offer"), Permission.OWN, response=FactorOffer)
ADD_SECOND_FACTOR = JsonEndpoint("POST", UrlPath[()]("/me/factors"), Permission.OWN, body=NewFactor)
REMOVE_SECOND_FACTOR = JsonEndpoint("DELETE", UrlPath[str]("/me/factors/{factor}"), Permission.OWN)
REPLACE_RECOVERY_CODES = JsonEndpoint("POST", UrlPath[()]("/me/recovery-codes"), Permission.OWN, response=RecoveryCodes)
REVIEW_CLI_LOGIN = JsonEndpoint(
    "POST", UrlPath[()]("/me/cli-logins/review"), Permission.OWN, body=CliLoginCode, response=CliLoginSource
)
APPROVE_CLI_LOGIN = JsonEndpoint("POST", UrlPath[()]("/me/cli-logins"), Permission.OWN, body=CliLoginCode)
END_OTHER_SESSIONS = JsonEndpoint("DELETE", UrlPath[()]("/me/sessions"), Permission.OWN)
CREATE_SETUP_LINK = JsonEndpoint("POST", UrlPath[str]("/users/{user}/link"), Permission.USER_WRITE, response=SetupLink)
