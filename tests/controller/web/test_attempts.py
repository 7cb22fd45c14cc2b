"""The page of an attempt to deploy."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.builds import CommitInfo
from controller.model.endpoints.sources import ADD_PUSHED_ATTEMPT, REPORT_ATTEMPT
from controller.model.sources import AttemptReport, PushedAttempt, ReportedResult
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.server.api.access import client_of
from tests.support.browser import assert_accessible, take_screenshots
from tests.support.dashboard_client import PageClient

MARKER = "<q>`<q>`\"'marker="


async def report(controller: ControllerDaemon, report: AttemptReport) -> None:
    async with client_of(controller, PUSH_KEY) as push_client:
        await push_client.send(REPORT_ATTEMPT("shop", 1, body=report))


@pytest.fixture(autouse=True)
async def attempt(controller: ControllerDaemon, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="shop"))
    info = CommitInfo(message=MARKER, author=MARKER)
    pushed = PushedAttempt(requester=MARKER, fingerprint="key", branch=MARKER, commit="abc1234" * 5, commit_info=info)
    async with client_of(controller, PUSH_KEY) as push_client:
        await push_client.send(ADD_PUSHED_ATTEMPT("shop", body=pushed))


async def test_page_escapes_the_commit_and_the_log(web: PageClient, controller: ControllerDaemon) -> None:
    await report(controller, AttemptReport(position=9, lines=(MARKER,), result=ReportedResult(failure=MARKER)))
    text = (await web.get("/apps/shop/attempts/1")).text
    assert not any(markup in text for markup in ("<q>", "'marker="))
    assert text.count("&#39;marker=") == 6
    assert all(part in text for part in ("abc1234abc12", "Failed", "Only its end is kept"))
    for number in ("2", "x", "-1", "9" * 5000):
        assert (await web.get(f"/apps/shop/attempts/{number}")).status == 404


async def test_page_follows_a_running_attempt(page: Page, controller: ControllerDaemon) -> None:
    await page.goto("/apps/shop/attempts/1")
    await expect(page.locator("#attempt")).to_contain_text("Running")
    lines = ("-----> Building shop...", "       " + "a long line " * 30, " !     the build failed")
    await report(controller, AttemptReport(lines=lines, result=ReportedResult(failure="the build failed")))
    await expect(page.locator("#attempt pre")).to_contain_text("Building shop")
    await assert_accessible(page)
    if directory := os.environ.get("SCREENSHOTS"):
        await take_screenshots(page, Path(directory, "attempt"))
