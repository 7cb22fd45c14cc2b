"""The pages that undo a deploy with its data, and restore databases to a time. The servers are simulated."""

from __future__ import annotations

import asyncio
import html
import re
from dataclasses import replace

import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.resources import format_time
from discovery import clock
from tests.controller.conftest import new_release
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.rollback_support import Project
from tests.controller.server.changes.rollback_support import project as project
from tests.controller.server.changes.rollback_support import shop as shop
from tests.controller.web.support import confirm, confirmation_fields
from tests.support.browser import browser_page, check_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in
from tests.support.virtual_time import real_time

ROLLBACK = "/apps/store/rollback-with-data"


@pytest.fixture
def controller(servers: ManagedServers) -> ControllerDaemon:
    return servers.controller


@pytest.fixture(autouse=True)
async def source(project: Project) -> None:
    await project.connect_source()


async def deploy_migration(project: Project) -> str:
    """Return the ID of the worker's new release."""
    releases = await project.migrate()
    for release in releases:
        await project.deploy(release)
    return releases[-1].id


async def test_one_confirmation_returns_code_and_data_and_another_undoes_that(
    web: PageClient, project: Project
) -> None:
    old = await project.state()
    release_id = await deploy_migration(project)
    new = await project.state()

    next_page = await confirm(web, f"{ROLLBACK}?before={release_id}", "store")
    rolled_back = await project.state()
    assert [args for args, _ in rolled_back.values()] == [args for args, _ in old.values()]
    (restored_url,) = {url for _, url in rolled_back.values()}
    assert restored_url != new["shop"][1]

    assert f"{ROLLBACK}?undo=1" in next_page
    await confirm(web, f"{ROLLBACK}?undo=1", "store")
    assert await project.state() == new


async def test_wrong_name_or_outdated_plan_starts_nothing(web: PageClient, project: Project) -> None:
    client = project.shop.client
    await deploy_migration(project)
    fields = confirmation_fields((await web.get(ROLLBACK)).text)
    assert (await web.post(ROLLBACK, fields | {"confirm": "shop"})).status == 400
    assert (await web.post(ROLLBACK, fields | {"confirm": "store", "plan_digest": ""})).status == 412
    await project.deploy(await new_release(client, await client.app("worker"), "serve", "fixed"))
    reply = await web.post(ROLLBACK, fields | {"confirm": "store"})
    assert (reply.status, "Reload the page" in reply.text) == (412, True)
    assert (await web.post("/remedies/post/apps/shop/data-rollbacks", {"body": "{}"})).status in (400, 404)
    assert not await client.send(LIST_CHANGES())


async def test_history_of_a_project_restores_its_data_and_offers_the_undo(
    web: PageClient, project: Project, controller: ControllerDaemon
) -> None:
    await asyncio.sleep(5)
    await deploy_migration(project)
    before = await project.state()
    history = (await web.get("/apps/store/history")).text
    assert "worker: Deployed" in history
    path = html.unescape(re.findall(r'href="(/apps/store/history/restore\?[^"]+)"', history)[0])

    next_page = await confirm(web, path, "store")
    after = await project.state()
    assert [args for args, _ in after.values()] == [args for args, _ in before.values()]
    assert {url for _, url in after.values()}.isdisjoint(url for _, url in before.values())
    assert "Undo the switch" in next_page
    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer")))
    for name in ("store/history", "shop/databases"):
        assert not re.search("Undo the switch|/restore|/dump|/upload", (await viewer.get(f"/apps/{name}")).text)
    await confirm(web, f"{ROLLBACK}?undo=1", "store")
    assert await project.state() == before


@pytest.mark.slow
async def test_plans_in_a_browser(web: PageClient, project: Project) -> None:
    await asyncio.sleep(5)
    target_at = clock.now_s()
    await asyncio.sleep(5)
    await deploy_migration(project)
    with real_time():
        async with browser_page(web.origin, web.address, web.token) as page:
            await page.goto("/apps/store/history")
            await page.get_by_label("Restore to (UTC)").fill(format_time(target_at))
            await check_page(page, "history")
            await page.get_by_role("button", name="Restore to this time").click()
            await expect(page.locator("#plan")).to_contain_text("worker keeps the code of v2")
            await check_page(page, "time-restore")

            await page.goto(ROLLBACK)
            await expect(page.locator("#plan")).to_contain_text(
                "worker returns from v2 to the code and variables of v1"
            )
            await check_page(page, "rollback")
            await page.get_by_label("Type store to confirm").fill("store")
            await page.get_by_role("button", name="Roll back code and data").click()
            await page.get_by_role("link", name="Continue").click(timeout=90_000)
            await check_page(page, "rolled-back")
            await page.get_by_role("link", name="Undo the switch").click()
            await expect(page.locator("#plan")).to_contain_text(
                "worker returns from v3 to the code and variables of v2"
            )
