"""The signed-in user's own credentials and sessions, and the installation and sign-in of `flynn`."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.endpoints.client import GET_INSTALL_COMMANDS
from controller.model.endpoints.credentials import (
    ADD_SECOND_FACTOR,
    APPROVE_CLI_LOGIN,
    CHANGE_PASSWORD,
    END_OTHER_SESSIONS,
    GET_CREDENTIALS,
    OFFER_SECOND_FACTOR,
    REMOVE_SECOND_FACTOR,
    REPLACE_RECOVERY_CODES,
    REVIEW_CLI_LOGIN,
)
from controller.model.endpoints.tokens import LIST_TOKENS, REVOKE_TOKEN
from controller.model.permissions import Permission
from controller.model.signin import CliLoginCode, PasswordChange
from controller.web.pages import PageGroup, PageRequest
from controller.web.views.signin import factor_from_form, qr_code

pages = PageGroup()


@pages.add("GET", "/account", Permission.OWN)
async def show_account(request: PageRequest) -> Response:
    account = await request.api.send(GET_CREDENTIALS())
    sessions = [token for token in await request.api.send(LIST_TOKENS()) if token.kind != "api"]
    return request.render("signin/account.html", account=account, sessions=sessions[::-1])


@pages.add("POST", "/account/password", Permission.OWN)
async def change_password(request: PageRequest) -> Response:
    body = PasswordChange(current_password=request.form.get("current", ""), password=request.form.get("password", ""))
    await request.api.send(CHANGE_PASSWORD(body=body))
    return request.redirect("/account", "Password changed. Your other sessions have ended.")


@pages.add("POST", "/account/factors/offer", Permission.OWN)
async def offer_factor(request: PageRequest) -> Response:
    offer = await request.api.send(OFFER_SECOND_FACTOR())
    return request.render("signin/factor_form.html", offer=offer, qr_code=qr_code(offer), kind=request.text("kind"))


@pages.add("POST", "/account/factors", Permission.OWN)
async def add_factor(request: PageRequest) -> Response:
    await request.api.send(ADD_SECOND_FACTOR(body=factor_from_form(request)))
    return request.redirect("/account", "Second factor saved.")


@pages.add("POST", "/account/factors/remove", Permission.OWN)
async def remove_factor(request: PageRequest) -> Response:
    await request.api.send(REMOVE_SECOND_FACTOR(request.text("id")))
    return request.redirect("/account", "Second factor removed. If it was lost, also end your other sessions.")


@pages.add("POST", "/account/recovery-codes", Permission.OWN)
async def replace_recovery_codes(request: PageRequest) -> Response:
    recovery = await request.api.send(REPLACE_RECOVERY_CODES())
    return request.render("signin/recovery_codes.html", codes=recovery.codes, next="/account")


@pages.add("POST", "/account/sessions/end", Permission.OWN)
async def end_session(request: PageRequest) -> Response:
    await request.api.send(REVOKE_TOKEN(request.text("id")))
    return request.redirect("/account", "Session ended.")


@pages.add("POST", "/account/sessions/end-others", Permission.OWN)
async def end_other_sessions(request: PageRequest) -> Response:
    await request.api.send(END_OTHER_SESSIONS())
    return request.redirect("/account", "Your other sessions have ended.")


@pages.add("GET", "/client", Permission.CLUSTER_READ)
async def show_install_commands(request: PageRequest) -> Response:
    return request.render("client.html", commands=await request.api.send(GET_INSTALL_COMMANDS()))


@pages.add("GET", "/cli", Permission.OWN)
async def show_cli_login(request: PageRequest) -> Response:
    """Ask for the code. It is never taken from the URL, so that one click on a link cannot approve a login."""
    return request.render("signin/cli.html", account=await request.api.send(GET_CREDENTIALS()))


@pages.add("POST", "/cli", Permission.OWN)
async def review_cli_login(request: PageRequest) -> Response:
    body = CliLoginCode(code=request.text("code"))
    source = await request.api.send(REVIEW_CLI_LOGIN(body=body))
    return request.render("signin/cli_review.html", code=body.code, source=source)


@pages.add("POST", "/cli/approve", Permission.OWN)
async def approve_cli_login(request: PageRequest) -> Response:
    await request.api.send(APPROVE_CLI_LOGIN(body=CliLoginCode(code=request.text("code"))))
    return request.redirect("/", "Approved. You can return to your terminal.")
