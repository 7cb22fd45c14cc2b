"""Try every page, form, stream and WebSocket with every role, on the caller's own objects and on another team's."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial

import pytest
from playwright.async_api import expect
from starlette.responses import Response

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import ROLES, Principal, PrincipalKind, RoleGrant
from controller.model.permissions import is_allowed
from controller.state.audit import storage
from controller.web.pages import PageRequest, WebPage
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.web.support import PAGES, PRIVATE_PAGES, name_of, visit
from tests.support.browser import browser_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

OWN, FOREIGN = "apricot", "blueberry"
"""Each names a team, its app and one of its members."""
PERSONAL_SECTIONS = ("/account", "/cli", "/tokens")


@pytest.fixture(autouse=True)
def reached(monkeypatch: pytest.MonkeyPatch) -> list[WebPage]:
    """Record the handlers that are reached. Forms and WebSockets are not run, so all callers see the same state."""
    pages: list[WebPage] = []

    async def record(page: WebPage, request: PageRequest) -> Response:
        pages.append(page)
        return Response() if is_change(page) else await page.handler(request)

    monkeypatch.setattr(
        "controller.web.app.all_pages", lambda: [replace(page, handler=partial(record, page)) for page in PAGES]
    )
    return pages


def is_change(page: WebPage) -> bool:
    return page.method == "POST" or page.kind == "websocket"


@pytest.mark.parametrize("secrets", [False, True])
@pytest.mark.parametrize("scope", ["app", "team", "cluster"])
async def test_each_role_reaches_exactly_its_pages(
    scope: str,
    secrets: bool,
    web: PageClient,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    reached: list[WebPage],
) -> None:
    teams = {name: await controller.backend.directory.add_team(name) for name in (OWN, FOREIGN)}
    for name, team in teams.items():
        await controller.backend.directory.move_app(await running_app(client, host, 1, name), team)
        await sign_in(controller, name, RoleGrant(role="admin", team_id=team.id))
    apps = {name: await client.app(name) for name in teams}
    deleted = {}
    for name, team in teams.items():
        deleted[name] = await controller.backend.provisioner.create_app(NewApp(name=f"old-{name}"), team_id=team.id)
        await controller.backend.trash.delete(deleted[name].id, name)
    app_id, team_id = apps[OWN].id if scope == "app" else "", teams[OWN].id if scope == "team" else ""
    grants = [RoleGrant(role=role, can_read_secrets=secrets, app_id=app_id, team_id=team_id) for role in ROLES]
    visits = [(page, OWN) for page in PRIVATE_PAGES]
    visits += [(page, FOREIGN) for page in PRIVATE_PAGES if re.search(r"\{(app|deleted_app|team|user)\}", page.path)]

    for number, grant in enumerate(grants):
        caller = replace(web, token=await sign_in(controller, f"caller{number}", grant))
        principal = Principal(PrincipalKind.USER, "caller", user_id="caller", grants=(grant,))
        for page, name in visits:
            reached.clear()
            reply = await visit(
                caller, page, app=name, team=name, user=name, node=host.id, deleted_app=deleted[name].id
            )
            target = apps[name] if "{app}" in page.path else teams[name] if "{team}" in page.path else None
            target = deleted[name] if "{deleted_app}" in page.path else target
            case = (grant, name_of(page), name, reply.status)
            assert reached == [page] * is_allowed(principal, page.permission, target), case
            # A page that the navigation offers must not fail on a call that needs a further permission.
            assert reply.status not in (401, 403, 500) if reached else reply.status in (403, 404), case

            # These rules do not depend on the policy under test.
            if scope != "cluster":
                assert (not reached) if name == FOREIGN else FOREIGN not in reply.text, case
            if grant.role == "viewer" and not grant.can_read_secrets and is_change(page) and reached:
                assert page.path.startswith(PERSONAL_SECTIONS), case


async def test_refused_page_is_audited(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await client.create_app(NewApp(name=OWN))
    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer")))
    assert (await viewer.get(f"/apps/{OWN}/terminal")).status == 403
    await controller.backend.audit.flush()
    page = await storage.read_page(controller.store.raw, lambda entry: entry.outcome == "refused", 10)
    assert [(entry.actor, entry.action, entry.app) for entry in page.entries] == [("alice", "job_exec", OWN)]


@pytest.mark.real_time
async def test_open_page_closes_when_its_session_is_revoked(web: PageClient, controller: ControllerDaemon) -> None:
    token = await sign_in(controller, "alice", RoleGrant(role="viewer"))
    async with browser_page(web.origin, web.address, token) as page:
        async with page.expect_response(lambda response: "x-live" in response.request.headers):
            await page.goto("/")
        await expect(page.get_by_text("No apps to show")).to_be_visible()
        await controller.backend.directory.revoke_tokens(lambda token: True)
        await expect(page).to_have_url("/signin")
