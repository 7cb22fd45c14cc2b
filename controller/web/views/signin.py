"""Sign in, set up an account from a one-time link, and sign out."""

from __future__ import annotations

import contextlib
from urllib.parse import quote, unquote

from starlette.responses import JSONResponse, Response

from controller.model.endpoints.signin import (
    CHECK_PASSWORD,
    CREATE_PASSKEY_CHALLENGE,
    GET_SIGNIN_METHODS,
    OPEN_SETUP_LINK,
    SET_UP_ACCOUNT,
    SIGN_IN_WITH_CODE,
    SIGN_IN_WITH_OIDC,
    SIGN_IN_WITH_PASSKEY,
    START_OIDC_SIGNIN,
)
from controller.model.endpoints.tokens import SIGN_OUT
from controller.model.errors import SigninFailed
from controller.model.permissions import Permission
from controller.model.signin import (
    OIDC_CALLBACK_PATH,
    AccountSetup,
    CodeSignin,
    FactorOffer,
    LinkToken,
    NewFactor,
    OidcCallback,
    OidcStart,
    PasskeySignin,
    PasswordSignin,
)
from controller.web.pages import PageGroup, PageRequest
from controller.web.security import SESSION_COOKIE, local_url, read_cookie, set_cookie
from discovery.wire.errors import ServiceError, Unauthorized

pages = PageGroup()
_OIDC_COOKIE = "oidc"


@pages.add("GET", "/signin", Permission.PUBLIC)
async def show_signin(request: PageRequest) -> Response:
    return await _signin_page(request, request.http.query.get("next", "/"))


@pages.add("POST", "/signin", Permission.PUBLIC)
async def check_password(request: PageRequest) -> Response:
    body = PasswordSignin(name=request.text("name"), password=request.form.get("password", ""))
    prompt = await request.api.send(CHECK_PASSWORD(body=body))
    return request.render("signin/second_factor.html", prompt=prompt, next=local_url(request.text("next")))


@pages.add("POST", "/signin/code", Permission.PUBLIC)
async def check_code(request: PageRequest) -> Response:
    body = CodeSignin(ticket=request.text("ticket"), code=request.text("code"))
    signed_in = await request.api.send(SIGN_IN_WITH_CODE(body=body))
    return await _with_session(request, signed_in.token, request.redirect(request.text("next")))


@pages.add("POST", "/signin/passkey/challenge", Permission.PUBLIC)
async def create_challenge(request: PageRequest) -> Response:
    challenge = await request.api.send(CREATE_PASSKEY_CHALLENGE())
    return JSONResponse({"ticket": challenge.ticket, "options": challenge.options})


@pages.add("POST", "/signin/passkey", Permission.PUBLIC)
async def check_passkey(request: PageRequest) -> Response:
    body = PasskeySignin(ticket=request.text("ticket"), passkey=request.text("passkey"))
    signed_in = await request.api.send(SIGN_IN_WITH_PASSKEY(body=body))
    return await _with_session(request, signed_in.token, request.redirect(request.text("next")))


@pages.add("POST", "/signin/oidc", Permission.PUBLIC)
async def start_oidc(request: PageRequest) -> Response:
    body = OidcStart(origin=request.origin, link=request.text("link"))
    redirect = await request.api.send(START_OIDC_SIGNIN(body=body))
    response = Response(None, 204, {"HX-Redirect": redirect.url})  # `form-action 'self'` forbids an HTTP redirect.
    set_cookie(response, _OIDC_COOKIE, f"{redirect.ticket}:{quote(local_url(request.text('next'))[:1000])}", 600)
    return response


@pages.add("GET", OIDC_CALLBACK_PATH, Permission.PUBLIC)
async def finish_oidc(request: PageRequest) -> Response:
    """Accept the provider's response. Another site can link here, but does not know the state of this browser."""
    ticket, _, next_url = read_cookie(request.http.raw, _OIDC_COOKIE).partition(":")
    query = request.http.query
    try:
        if not ticket or not query.get("code"):  # Any site can choose the query's error text, so it is not shown.
            raise SigninFailed("the sign-in was cancelled, refused or started in another browser", hint="start again")
        body = OidcCallback(ticket=ticket, state=query.get("state", ""), code=query["code"])
        signed_in = await request.api.send(SIGN_IN_WITH_OIDC(body=body))
        response = await _with_session(request, signed_in.token, request.redirect(unquote(next_url)))
    except ServiceError as error:
        response = await _signin_page(request, unquote(next_url), error)
    set_cookie(response, _OIDC_COOKIE, "")
    return response


@pages.add("GET", "/setup", Permission.PUBLIC)
async def show_setup(request: PageRequest) -> Response:
    """Show a page whose script posts the link's token, which is in the URL's fragment."""
    return request.render("signin/setup.html")


@pages.add("POST", "/setup/open", Permission.PUBLIC)
async def open_link(request: PageRequest) -> Response:
    link = request.text("link")
    offer = await request.api.send(OPEN_SETUP_LINK(body=LinkToken(link=link)))
    methods = await request.api.send(GET_SIGNIN_METHODS())
    return request.render("signin/setup_form.html", link=link, offer=offer, qr_code=qr_code(offer), methods=methods)


@pages.add("POST", "/setup", Permission.PUBLIC)
async def set_up(request: PageRequest) -> Response:
    body = AccountSetup(
        link=request.text("link"),
        name=request.text("name"),
        password=request.form.get("password", ""),
        factor=factor_from_form(request),
    )
    signed_in = await request.api.send(SET_UP_ACCOUNT(body=body))
    response = request.render("signin/recovery_codes.html", codes=signed_in.recovery_codes, next="/")
    return await _with_session(request, signed_in.token, response)


@pages.add("POST", "/signout", Permission.PUBLIC)
async def sign_out(request: PageRequest) -> Response:
    return await _with_session(request, "", request.redirect("/signin", "You are signed out."))


def factor_from_form(request: PageRequest) -> NewFactor:
    return NewFactor(**{name: request.text(name) for name in NewFactor.__struct_fields__})


def qr_code(offer: FactorOffer) -> str:
    """Return the image for an authenticator app as a `data:` URL."""
    import segno

    return segno.make_qr(offer.totp_uri).svg_data_uri(scale=4, light="white")


async def _signin_page(request: PageRequest, next_url: str, error: ServiceError | None = None) -> Response:
    methods = await request.api.send(GET_SIGNIN_METHODS())
    return request.render("signin/signin.html", methods=methods, next=local_url(next_url), error=error)


async def _with_session(request: PageRequest, token: str, response: Response) -> Response:
    """End the browser's previous session, and replace its cookie."""
    if read_cookie(request.http.raw, SESSION_COOKIE):
        with contextlib.suppress(ServiceError if token else Unauthorized):
            await request.api.send(SIGN_OUT())
    set_cookie(response, SESSION_COOKIE, token)
    return response
