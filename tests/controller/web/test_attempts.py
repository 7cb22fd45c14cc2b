"""The page of an attempt to deploy."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.builds import CommitInfo, DeployProgress
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.sources import ADD_PUSHED_ATTEMPT, REPORT_ATTEMPT
from controller.model.formations import Scale
from controller.model.sources import AttemptReport, PushedAttempt, ReportedResult
from controller.server.changes.engine import records
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY, new_release
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import client_of
from tests.support.browser import check_page
from tests.support.dashboard_client import PageClient
from tests.support.waiting import async_wait_until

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
    assert all(part in text for part in ("abc1234a", "Failed", "build the code"))
    assert "Retry" not in text  # The cluster does not keep the files of a push.
    for number in ("2", "x", "-1", "9" * 5000):
        assert (await web.get(f"/apps/shop/attempts/{number}")).status == 404


async def test_failed_build_is_the_last_deploy_and_has_a_row(web: PageClient, controller: ControllerDaemon) -> None:
    assert "Deploying" in (await web.get("/apps/shop")).text
    await report(controller, AttemptReport(result=ReportedResult(failure="no such package")))
    for path in ("/apps/shop", "/apps/shop/deploys"):
        text = (await web.get(path)).text
        assert all(part in text for part in ("Failed", "No such package", "/apps/shop/attempts/1")), path
        assert not any(markup in text for markup in ("<q>", "'marker="))


async def test_attempt_keeps_the_remedies_and_the_release_of_its_change(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    release = await new_release(client, await client.app("shop"))
    await client.set_release("shop", release.id)
    await client.scale("shop", Scale(processes={"web": 1}))
    (job,) = await async_wait_until("the job is up", host.up_jobs)
    host.written_files[job.spec.id] = {"/app/db.sqlite3"}
    change = await client.send(PATCH_CONFIG("shop", body=ConfigPatch(env=EnvEdit(values={"A": "1"}))))
    async for _ in client.stream(WATCH_CHANGE(change.id)):
        pass
    result = ReportedResult(failure="data at risk")
    await report(controller, AttemptReport(progress=DeployProgress(change_id=change.id), result=result))
    await records.remove_change(controller.store.raw, change.id)

    text = (await web.get("/apps/shop/deploys")).text
    assert 'action="/remedies/patch/apps/shop/config"' in text
    assert re.findall(r'<tr id="([\w-]+)', text) == ["release-1", "attempt-1"]


async def test_cancel_is_offered_once(web: PageClient) -> None:
    assert "Cancel deploy" in (await web.get("/apps/shop/deploys")).text
    await web.post("/apps/shop/attempts/1/cancel")
    text = (await web.get("/apps/shop/deploys")).text
    assert ("Cancelling" in text, "Cancel deploy" in text) == (True, False)


async def test_page_follows_a_running_attempt(page: Page, controller: ControllerDaemon) -> None:
    await page.goto("/apps/shop/attempts/1")
    await expect(page.locator("#attempt")).to_contain_text("Running")
    lines = ("-----> Building shop...", "       " + "a long line " * 30, " !     the build failed")
    await report(controller, AttemptReport(lines=lines, result=ReportedResult(failure="the build failed")))
    await expect(page.locator("#output:not([data-stream])")).to_contain_text("Building shop")
    await check_page(page, "attempt")
