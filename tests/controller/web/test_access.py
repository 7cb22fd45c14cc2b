"""Try every page, form, stream and WebSocket of the dashboard with every kind of caller."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controller.daemon import ControllerDaemon
from controller.model.permissions import ROOT_GRANT
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.web.support import PAGES, PRIVATE_PAGES, name_of, visit
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

PUBLIC_SECTIONS = {"signin", "signout", "setup"}


def test_only_signing_in_is_public() -> None:
    assert {page.path.split("/")[1] for page in PAGES if page not in PRIVATE_PAGES} <= PUBLIC_SECTIONS
    assert len({name_of(page) for page in PAGES}) == len(PAGES)


async def test_every_private_page_requires_a_session(web: PageClient) -> None:
    for token in ("", "0" * 32):
        for page in PRIVATE_PAGES:
            reply = await visit(replace(web, token=token), page)
            outcome = (reply.status, reply.headers.get("Location", "").partition("?")[0])
            assert outcome == ((303, "/signin") if page.kind == "page" else (401, "")), name_of(page)


async def test_every_page_refuses_other_origins(web: PageClient) -> None:
    origins = [
        "https://app.localhost",
        f"{web.origin}:3000",
        f"{web.origin}.test",
        web.origin.replace("https", "http"),
        "null",
    ]
    for page in PAGES:
        needs_origin = page.method == "POST" or page.kind == "websocket"
        for origin in [*origins, ""] if needs_origin else origins[:1]:
            reply = await visit(web, page, {"Origin": origin})
            assert (reply.status, "did not come from the dashboard" in reply.text) == (403, True), (
                name_of(page),
                origin,
            )


@pytest.mark.real_time  # A request waits for the lock that an earlier one has taken, and the client is a thread.
async def test_every_page_survives_empty_input_and_is_protected(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    team = await controller.backend.directory.add_team("shop")
    web = replace(web, token=await sign_in(controller, "alice", ROOT_GRANT))  # The cluster key has no account pages.
    failed = []
    for page in sorted(PAGES, key=lambda page: (page.method, page.path == "/signout", "delete" in page.path)):
        reply = await visit(web, page, app=app.name, team=team.name)
        failed += [name_of(page)] if reply.status == 500 else []
        if reply.headers.get_content_type() == "text/html":
            assert "script-src 'self';" in reply.headers["Content-Security-Policy"], name_of(page)
            assert reply.headers["Cache-Control"] == "no-store", name_of(page)
    assert not failed
