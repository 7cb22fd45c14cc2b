"""The pages for users, teams, members, tokens and the audit log."""

from __future__ import annotations

import html
import re
from dataclasses import replace

import asyncssh
import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.permissions import ROOT_GRANT
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.browser import assert_accessible, browser_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in


async def submit(web: PageClient, path: str, **form: str) -> str:
    reply = await web.post(path, form)
    assert reply.status < 400, reply.text
    return reply.text


@pytest.mark.real_time
@pytest.mark.slow
async def test_invitation_is_shown_once(web: PageClient, controller: ControllerDaemon) -> None:
    team = await controller.backend.directory.add_team("shop")
    async with browser_page(web.origin, web.address, await sign_in(controller, "alice", ROOT_GRANT)) as page:
        await page.goto("/users")
        await page.get_by_role("button", name="Invite user").click()
        await page.locator("[name=name]").fill("bob+ops@example.test")
        await page.get_by_label("Scope").select_option("team:shop")
        await page.get_by_role("button", name="Create invitation").click()
        await expect(page.locator("#users")).to_contain_text("Team shop")
        await expect(page.locator("[data-secret] code")).to_contain_text(f"{web.origin}/setup#")
        await assert_accessible(page)
        await page.keyboard.press("Escape")
        await expect(page.locator("[data-secret]")).to_have_count(0)

        await page.goto("/teams/shop")
        await page.get_by_role("button", name="Edit bob").click()
        await page.get_by_role("checkbox", name="Can read secrets").check()
        await page.get_by_role("button", name="Save").click()
        await expect(page.locator("#messages")).to_contain_text("saved")
    bob = (await controller.backend.directory.read()).user("bob+ops@example.test")
    assert bob.grants == (RoleGrant(role="viewer", can_read_secrets=True, team_id=team.id),)


async def test_roles_are_granted_and_removed_on_each_scope(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    directory, app = controller.backend.directory, await running_app(client, host, 1, "cart")
    await submit(web, "/teams", name="shop")
    await submit(web, "/users", name="bob", scope="none")
    for path, shown_at, grant in (
        ("/users/bob/role", "/users/bob", RoleGrant(role="admin")),
        (
            "/teams/shop/members",
            "/teams/shop",
            RoleGrant(role="admin", team_id=(await directory.read()).team("shop").id),
        ),
        ("/apps/cart/members", "/apps/cart/members", RoleGrant(role="admin", app_id=app.id)),
    ):
        await submit(web, path, user="bob", role="admin")
        assert (await directory.read()).user("bob").grants == (grant,)
        assert f"{path}/remove" in (await web.get(shown_at)).text
        await submit(web, f"{path}/remove", user="bob")
        assert f"{path}/remove" not in (await web.get(shown_at)).text
    assert "/setup#" in await submit(web, "/users/bob/link")
    await submit(web, "/users/bob/remove")
    await submit(web, "/teams/shop/delete")
    assert "No users" in (await web.get("/users")).text
    assert "No teams" in (await web.get("/teams")).text


async def test_token_has_the_chosen_limits_until_it_is_revoked(web: PageClient, controller: ControllerDaemon) -> None:
    directory = controller.backend.directory
    team = await directory.add_team("shop")
    bob = replace(web, token=await sign_in(controller, "bob", RoleGrant(role="deployer")))
    form = {"name": "nightly", "scope": "team:shop", "role": "viewer", "days": "7"}
    for wrong in ({"scope": ""}, {"scope": "app:"}, {"role": "admin"}, {"can_read_secrets": "1"}, {"days": "999"}):
        assert 400 <= (await bob.post("/tokens", form | wrong)).status < 500, wrong
    secret = re.findall(r"flynn_[\w-]+", await submit(bob, "/tokens", **form))[0]
    (token,) = (token for token in (await directory.read()).valid_tokens() if token.kind == "api")
    assert token.limit == RoleGrant(role="viewer", team_id=team.id)
    assert token.expires_at - token.created_at == pytest.approx(7 * 86400)
    listing = (await bob.get("/tokens")).text
    assert ("nightly" in listing, secret in listing) == (True, False)
    assert (await replace(web, token=secret).get("/teams")).status == 200
    await submit(bob, f"/tokens/{token.id}/revoke")
    assert (await replace(web, token=secret).get("/teams")).status == 303


async def test_ssh_keys_are_listed_by_owner(web: PageClient, controller: ControllerDaemon) -> None:
    bob = replace(web, token=await sign_in(controller, "bob"))
    key = asyncssh.generate_private_key("ssh-ed25519", comment="<b>desk")
    await submit(bob, "/tokens/keys", public_key=key.export_public_key().decode())
    for caller, path, is_listed in ((bob, "/tokens", True), (web, "/tokens", False), (web, "/tokens?all=1", True)):
        assert ("&lt;b&gt;desk" in (await caller.get(path)).text) == is_listed
    assert (await bob.get("/tokens?all=1")).status == 403
    await submit(bob, "/tokens/keys/remove", fingerprint=key.get_fingerprint("md5").removeprefix("MD5:"))
    assert "No SSH keys" in (await bob.get("/tokens")).text


async def test_audit_pages_keep_their_filters(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.web.views.people.audit.PAGE_ENTRIES", 2)
    alice = replace(web, token=await sign_in(controller, "alice", ROOT_GRANT))
    for number, caller in enumerate((web, alice, alice, alice, web)):
        await submit(caller, "/teams", name=f"squad{number}")
    first = (await web.get("/audit?actor=alice&period=hour")).text
    second = (await web.get(html.unescape(re.findall(r'rel="next" href="(.*?)"', first)[0]))).text
    assert [re.findall(r"squad(\d)", text) for text in (first, second)] == [["3", "2"], ["1"]]
    assert 'rel="next"' not in second
    assert "No entries match" in (await web.get("/audit?outcome=refused")).text
    for wrong in ("period", "outcome", "before"):
        assert 400 <= (await web.get(f"/audit?{wrong}=x")).status < 500


async def test_forms_offer_only_the_users_scopes_and_grant_the_chosen_one(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    directory = controller.backend.directory
    team = await directory.add_team("shop")
    cart, _ = [await client.create_app(NewApp(name=name)) for name in ("cart", "blog")]
    await submit(web, "/apps/cart/settings/team", team="shop")
    assert re.findall(r'href="/apps/(\w+)', (await web.get("/teams/shop")).text) == ["cart"]
    ann = replace(web, token=await sign_in(controller, "ann", RoleGrant(role="admin", team_id=team.id)))
    for caller, scopes in ((web, ["cluster", "team:shop", "app:blog", "app:cart"]), (ann, ["team:shop", "app:cart"])):
        assert re.findall(r'<option value="(cluster|\w+:\w+)"', (await caller.get("/tokens")).text) == scopes
    assert "/settings/team" not in (await ann.get("/apps/cart/settings")).text
    for name, scope, grant in (
        ("bob", "app:cart", RoleGrant(role="viewer", app_id=cart.id)),
        ("cat", "cluster", RoleGrant(role="viewer")),
        ("dan", "team:shop", RoleGrant(role="viewer", team_id=team.id)),
    ):
        assert "within 72 h" in await submit(web, "/users", name=name, scope=scope, role="viewer")
        assert (await directory.read()).user(name).grants == (grant,)
    assert (await web.post("/users", {"name": "eve", "scope": "node:cart", "role": "viewer"})).status == 400
    for name, location in (("dan", "/teams/shop"), ("ann", "/")):
        assert (await ann.post("/teams/shop/members/remove", {"user": name})).headers["Location"] == location


async def test_sessions_are_listed_apart_from_api_tokens(web: PageClient, controller: ControllerDaemon) -> None:
    ann = replace(web, token=await sign_in(controller, "ann", ROOT_GRANT))
    await submit(ann, "/tokens", name="nightly", scope="cluster", role="viewer", days="1")
    ids = {token.kind: token.id for token in (await controller.backend.directory.read()).valid_tokens()}
    for path, expected in (("/tokens", []), ("/tokens?all=1", [ids["api"], ids["session"]])):
        assert re.findall(r'action="/tokens/([^/]+)/revoke', (await web.get(path)).text) == expected
    assert ids["api"] not in (await ann.get("/account")).text
    await submit(ann, "/account/sessions/end", id=ids["session"])
    assert (await ann.get("/account")).status == 303
