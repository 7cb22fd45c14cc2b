"""The Logs and Terminal pages in a browser."""

from __future__ import annotations

import asyncio
import json
import ssl

import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.browser import assert_accessible, browser_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in


@pytest.mark.slow
async def test_log_is_followed_searched_and_linked(
    page: Page, web: PageClient, client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.web.views.app.logs.FLOOD_PAUSE_S", 0)
    monkeypatch.setattr("controller.web.views.app.logs.LINES_PER_S_MAX", 0)
    path = f"/apps/{(await running_app(client, host, 2)).name}/logs"
    quiet, noisy = host.jobs
    host.lines.clear()
    for query in ("at=nan", "at=1e99", "at=1_a_b", "stream=9", "q=" + "x" * 201):
        assert (await web.get(f"{path}?{query}")).status == 400, query
    texts = page.locator("#log .text")
    await page.goto(path)
    await expect(page.get_by_text("No log lines")).to_be_visible()
    host.write_log(quiet, "\x1b[31m<img src=x> Needle(\x1b[0m\u202e")
    await expect(texts).to_have_text(["<img src=x> Needle(\ufffd"])
    await assert_accessible(page)

    for number in range(4000):
        host.write_log(noisy, f"line {number}")
    await expect(page.locator("#log-status")).to_contain_text("skipping lines")
    await expect(texts.last).to_have_text("line 3999")
    for first in range(3400, 2000, -300):
        await page.locator("#log-older").dispatch_event("click")
        await expect(texts.first).to_have_text(f"line {first}")
    await expect(texts).to_have_count(1500)

    await page.locator("[name=q]").fill("needle(")
    await page.keyboard.press("Enter")
    await expect(page.locator("#log mark")).to_have_text(["Needle("])
    await page.locator("#log a").click()
    await expect(page.locator("#log [aria-current] + .line .text")).to_have_text("line 0")
    await page.locator("[name=job]").select_option(quiet)
    await expect(texts).to_have_count(1)
    await page.locator("[name=stream]").select_option("stderr")
    await expect(page.locator("#log-no-match")).to_be_visible()


@pytest.mark.real_time
@pytest.mark.slow
async def test_terminal_opens_on_request_and_closes_on_revocation(
    web: PageClient, client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    app = await running_app(client, host, 1)
    (job_id,) = host.jobs
    assert (await web.get(f"/apps/{app.name}/terminal/{job_id}")).status == 400
    token = await sign_in(controller, "alice", RoleGrant(role="admin", can_read_secrets=True))
    async with browser_page(web.origin, web.address, token) as page:
        status, screen = page.locator("#terminal-status"), page.locator(".xterm-rows")
        await page.route("**/live.js*", lambda route: route.fulfill(content_type="text/javascript"))  # No reload.
        await page.goto(f"/apps/{app.name}/terminal?job={job_id}")
        await expect(status).to_have_text("Not connected")
        await page.get_by_role("button", name="Open terminal").click()
        await expect(screen).to_contain_text("ResizeFrame")
        text = "more frames than the window of flow control"
        await page.keyboard.type(text)
        await page.set_viewport_size({"width": 1100, "height": 700})
        await expect(screen).to_contain_text(text.upper() + "ResizeFrame")
        await assert_accessible(page)
        await page.keyboard.press("Control+d")
        await expect(status).to_have_text("The shell exited with status 42")

        await page.get_by_role("button", name="Open terminal").click()
        await expect(screen).not_to_contain_text(text.upper())
        await expect(screen).to_contain_text("ResizeFrame")
        await controller.backend.directory.revoke_tokens(lambda token: True)
        await expect(status).to_have_class("state bad")


async def test_followed_log_has_each_matching_line_once(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1)
    (job_id,) = host.jobs
    host.write_log(job_id, "needle1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    address, _, port = web.address.partition(":")
    reader, writer = await asyncio.open_connection(address, port, ssl=context)

    async def next_update() -> tuple[list[str], bool]:
        await asyncio.wait_for(reader.readuntil(b"data: "), 30)
        update = json.loads(await reader.readline())
        return [line["text"] for line in update["lines"]], "replaces_all" in update

    try:
        headers = f"Host: dashboard.localhost\r\nCookie: __Host-session={web.token}"
        writer.write(f"GET /apps/example/logs/follow?q=needle HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert await next_update() == (["needle1"], True)
        for text in ("hay", "needle2"):
            host.write_log(job_id, text)
        assert await next_update() == (["needle2"], False)
    finally:
        writer.transport.abort()
