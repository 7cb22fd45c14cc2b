"""The sign-in pages in Chromium, with its virtual authenticator, a real identity provider and the real CLI."""

from __future__ import annotations

import asyncio
import pkgutil
import re
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from http.cookies import SimpleCookie
from pathlib import Path
from urllib.parse import urlencode

import msgspec
import pytest
from msgspec.json import encode
from playwright.async_api import Page, Route, expect

from controller import tables
from controller.cli import config
from controller.cli.auth.login import print_setup_link
from controller.cli.main import main as flynn
from controller.cli.session import Session
from controller.daemon import ControllerDaemon
from controller.model.audit import AuditPage
from controller.model.auth import NewUser, User
from controller.model.endpoints.users import ADD_USER
from controller.model.errors import SigninExpired, SigninFailed
from controller.model.signin import CliLogin, CliLoginResult, OidcProvider, PasskeyChallenge, PasskeySignin
from controller.server.auth.signin import links
from controller.server.auth.signin.worker import SigninWorkers
from discovery.wire.errors import Unauthorized
from discovery.wire.http.client import HttpClient
from tests.controller.conftest import KEY
from tests.support.browser import browser_page, check_page
from tests.support.dashboard_client import PageClient, PageReply
from tests.support.oidc import authorize, running_oidc_provider
from tests.support.signin import PASSWORD, totp_code

pytestmark = pytest.mark.real_time
GET_PASSKEY = """async options => JSON.stringify(
    await navigator.credentials.get({publicKey: PublicKeyCredential.parseRequestOptionsFromJSON(options)}))"""


@pytest.fixture
async def page(web: PageClient) -> AsyncIterator[Page]:
    """A browser without a session."""
    async with browser_page(web.origin, web.address) as page:
        yield page


@pytest.fixture
def api_url(controller: ControllerDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("FLYNNRC", str(tmp_path / "flynnrc"))
    return f"http://127.0.0.1:{controller.port}"


async def press(page: Page, name: str) -> None:
    await page.get_by_role("button", name=name, exact=True).last.click()


async def check_text(page: Page, text: str) -> None:
    await expect(page.locator("main")).to_contain_text(text)
    await check_page(page, "signin-" + text.lower().replace(" ", "-"))


async def test_first_administrator_uses_every_factor(
    page: Page, web: PageClient, controller: ControllerDaemon, api_url: str
) -> None:
    devtools = await page.context.new_cdp_session(page)
    await devtools.send("WebAuthn.enable")
    abilities = dict.fromkeys(("hasResidentKey", "hasUserVerification", "isUserVerified"), True)
    authenticator = await devtools.send(
        "WebAuthn.addVirtualAuthenticator", {"options": {"protocol": "ctap2", "transport": "internal", **abilities}}
    )
    link = await links.create(controller.backend.signin.accounts, None, web.origin)
    await page.goto(link.url)
    await check_text(page, "first administrator")
    await page.get_by_label("User name").fill("alice")
    await page.get_by_label("Password").fill("password12345")
    await page.get_by_label("Passkey").check()
    await press(page, "Save and sign in")
    await check_text(page, "too easy to guess")
    await page.get_by_label("Password").fill(PASSWORD)
    await press(page, "Save and sign in")
    await check_text(page, "Save your recovery codes")
    await page.reload()
    await check_text(page, "already used")

    await page.goto("/account")
    await press(page, "Add authenticator app")
    secret = await page.locator("#totp-key").inner_text()
    await check_text(page, "Scan this")
    await page.get_by_label("Code from the app").fill(totp_code(secret))
    await press(page, "Save")
    await check_text(page, "Six-digit codes")
    token = next(cookie["value"] for cookie in await page.context.cookies() if cookie["name"] == "__Host-session")
    await press(page, "Sign out")
    await press(page, "Use a passkey")
    await page.wait_for_url("/")

    async with HttpClient(api_url, key=token) as api:
        with pytest.raises(Unauthorized):
            await api.request("GET", "/me")
        for fault in ("isBogusSignature", "isBadUV", "other challenge"):
            await devtools.send("WebAuthn.setResponseOverrideBits", {**authenticator, fault: True})
            challenge = await api.request("POST", "/signin/passkey/challenge", into=PasskeyChallenge)
            options = challenge.options | ({"challenge": "A" * 43} if fault == "other challenge" else {})
            body = PasskeySignin(ticket=challenge.ticket, passkey=await page.evaluate(GET_PASSKEY, options))
            with pytest.raises(SigninFailed, match="could not be verified"):
                await api.request("POST", "/signin/passkey", body=body)
            with pytest.raises(SigninExpired):
                await api.request("POST", "/signin/passkey", body=body)

    await page.context.clear_cookies()
    await page.goto("/account")
    await page.get_by_label("User name").fill("alice")
    await page.get_by_label("Password").fill(PASSWORD)
    await press(page, "Continue")
    await check_text(page, "Code from the app")
    await page.get_by_label("Code from the app").fill(totp_code(secret, 1))
    await press(page, "Sign in")
    for button, result in (("End", "Session ended"), ("Remove", "factor removed"), ("Regenerate", "not shown again")):
        await press(page, button)
        if button != "End":
            await page.locator("#confirm-yes").click()
        await expect(page.get_by_text(result)).to_be_visible()
    await press(page, "Change password")
    await page.get_by_label("Current password").fill(PASSWORD)
    await page.get_by_label("New password").fill(PASSWORD * 4)
    await press(page, "Change")
    await expect(page.get_by_text("Password changed")).to_be_visible()


async def test_setup_link_opens_although_the_script_that_reads_it_arrives_late(
    page: Page, web: PageClient, controller: ControllerDaemon
) -> None:
    async def delay(route: Route) -> None:
        await asyncio.sleep(1)
        await route.continue_()

    await page.route(re.compile(r"/signin\.js"), delay)
    link = await links.create(controller.backend.signin.accounts, None, web.origin)
    await page.goto(link.url)
    await expect(page.locator("main")).to_contain_text("first administrator")


@pytest.mark.slow
async def test_invited_user_signs_in_the_cli_through_a_provider(
    page: Page,
    web: PageClient,
    controller: ControllerDaemon,
    api_url: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    await asyncio.to_thread(flynn, ["cluster", "add", "default", api_url, KEY])
    assert await asyncio.to_thread(flynn, ["login"]) != 0
    assert await asyncio.to_thread(flynn, ["logout"]) != 0
    await asyncio.to_thread(Session().send, ADD_USER(body=NewUser(name="bob")))
    await asyncio.to_thread(print_setup_link, Session(), "bob")
    invitation = capsys.readouterr().out
    config.path().unlink()

    with running_oidc_provider(tmp_path, web.origin) as provider:
        await controller.store.raw.put(tables.OIDC_PROVIDER.key(), encode(provider))
        await page.goto(re.findall(r"https://\S+#\S+", invitation)[0])
        await press(page, "Use Example ID")
        await page.locator("[name=login]").fill("subject-1")
        await page.locator("[name=password]").fill("any")
        await press(page, "Sign-in")
        await press(page, "Continue")
        await press(page, "Sign out")
        await page.wait_for_url("/signin")
        await page.goto("/signin/oidc/callback?code=stolen&state=stolen")
        await check_text(page, "another browser")
        await page.goto("/cli")
        await press(page, "Use Example ID")
        await check_text(page, "your own terminal")

    arguments = re.findall(r"flynn (login .*)", invitation)[0].split()
    code = "import sys, controller.cli.main as cli; sys.exit(cli.main())"
    login = await asyncio.create_subprocess_exec(sys.executable, "-c", code, *arguments, stdout=asyncio.subprocess.PIPE)
    assert login.stdout
    await login.stdout.readuntil(b"code:\n\n")
    await page.get_by_label("Code").fill((await login.stdout.readline()).decode().lower())
    await press(page, "Continue")
    await check_text(page, "30 days")
    await press(page, "Approve")
    assert b"as bob" in (await login.communicate())[0]

    async with HttpClient(api_url, key=config.load().find("").key) as api:
        assert b"bob" in await api.request("GET", "/me")
        assert await asyncio.to_thread(flynn, ["logout"]) == 0
        with pytest.raises(Unauthorized):
            await api.request("GET", "/me")
    assert config.load().find("").key == ""


def cookies_of(reply: PageReply) -> dict[str, str]:
    cookies = (SimpleCookie(header) for header in reply.headers.get_all("Set-Cookie", []))
    return {name.removeprefix("__Host-"): item.value for cookie in cookies for name, item in cookie.items()}


async def test_provider_account_signs_in_its_one_user_who_can_approve_the_cli(
    web: PageClient, controller: ControllerDaemon, api_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def call_in_thread(_: object, function: str, into: type, **arguments: object) -> object:
        return await asyncio.to_thread(pkgutil.resolve_name(f"controller.server.auth.signin.{function}"), **arguments)

    async def link_for(user: User | None) -> str:
        return (await links.create(controller.backend.signin.accounts, user, web.origin)).url.partition("#")[2]

    async def sign_in(link: str = "", session: str = "", later_provider: OidcProvider | None = None) -> PageReply:
        started = await web.post("/signin/oidc", {"link": link, "next": "/cli?a=b"})
        query = await asyncio.to_thread(authorize, provider, started.headers["HX-Redirect"], "subject")
        if later_provider:
            await controller.store.raw.put(tables.OIDC_PROVIDER.key(), encode(later_provider))
        cookie = f"__Host-oidc={cookies_of(started)['oidc']}; __Host-session={session}"
        return await web.get(f"/signin/oidc/callback?{urlencode(query)}", {"Cookie": cookie})

    monkeypatch.setattr(SigninWorkers, "in_process", call_in_thread)  # Each child would import Authlib again.
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    web, ann, bob = replace(web, token=""), User(id="1", name="ann"), User(id="2", name="bob")
    with running_oidc_provider(tmp_path, web.origin) as provider:
        await controller.store.raw.put(tables.OIDC_PROVIDER.key(), encode(provider))
        assert provider.name in (await web.get("/signin")).text
        assert "needs a password" in (await web.post("/signin/oidc", {"link": await link_for(None)})).text
        for user in (ann, bob):
            await controller.backend.directory.add_user(user)
        first = await sign_in(await link_for(ann))
        assert (first.headers["Location"], cookies_of(first)["oidc"]) == ("/cli?a=b", "")
        assert "belongs to another user" in (await sign_in(await link_for(bob))).text
        old = replace(web, token=cookies_of(await sign_in(await link_for(ann)))["session"])
        new = replace(web, token=cookies_of(await sign_in(session=old.token))["session"])
        assert [(await browser.get("/cli")).status for browser in (old, new)] == [303, 200]
        assert (
            "has changed"
            in (await sign_in(later_provider=msgspec.structs.replace(provider, issuer="https://a.test"))).text
        )
    for parameter, header in (("code=a", ""), ("error=a", "__Host-oidc=a")):
        assert "was cancelled" in (await web.get(f"/signin/oidc/callback?{parameter}", {"Cookie": header})).text

    async with HttpClient(api_url, key=KEY) as api:
        entries = (await api.request("GET", "/audit", into=AuditPage)).entries
        assert "ann" in {entry.actor for entry in entries if "oidc" in entry.action}
        login = await api.request("POST", "/signin/cli", body={"computer": "laptop"}, into=CliLogin)
        assert "laptop" in (await new.post("/cli", {"code": login.code})).text
        await new.post("/cli/approve", {"code": login.code})
        poll = {"code": login.code, "secret": login.secret}
        assert (await api.request("POST", "/signin/cli/token", body=poll, into=CliLoginResult)).signed_in
    assert "laptop" in (await new.get("/account")).text
    await new.post("/account/sessions/end-others")
    account = await new.get("/account")
    assert (account.status, "laptop" in account.text) == (200, False)


async def test_ended_session_does_not_cancel_a_pending_navigation(
    page: Page, web: PageClient, controller: ControllerDaemon
) -> None:
    link = await links.create(controller.backend.signin.accounts, None, web.origin)
    await page.goto(link.url)
    await page.get_by_label("User name").fill("alice")
    await page.get_by_label("Password").fill(PASSWORD)
    await page.get_by_label("Code from the app").fill(totp_code(await page.locator("#totp-key").inner_text()))
    await press(page, "Save and sign in")
    await expect(page.locator("main")).to_contain_text("Save your recovery codes")

    async def answer_after_refresh(route: Route) -> None:
        await has_refreshed.wait()
        await route.continue_()

    has_refreshed = asyncio.Event()
    await page.expose_function("report", has_refreshed.set)
    await page.route("**/signout", answer_after_refresh)
    await page.goto("/account")
    # The session ends and the page notices that, while the browser still waits for the answer to the form.
    await page.evaluate("""addEventListener("submit", async () => {
        await fetch("/signout?undelayed", {method: "POST", redirect: "manual"});
        await dashboard.refresh();
        report();
    })""")
    await press(page, "Sign out")
    await expect(page.get_by_label("User name")).to_be_visible()
    assert page.url == f"{web.origin}/signin"
