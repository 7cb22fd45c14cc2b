"""A compose project in the dashboard: its summary, its deploys and its variables. Compose and git are real."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.endpoints.sources import LIST_ATTEMPTS
from controller.server import restore_points
from controller.web.pages import PageRequest
from tests.controller.compose_cluster import ComposeHost
from tests.controller.compose_cluster import host as host
from tests.controller.connected_project import WEB, WORKER, ConnectedProject
from tests.controller.connected_project import project as project
from tests.support.browser import check_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

SHOP = "/apps/shop"
AFTER_MIGRATION = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
SERVICES: dict[str, dict[str, Any]] = {
    "migrate": WORKER,
    "web": WEB | AFTER_MIGRATION | {"environment": {"GREETING": "${GREETING:-hello}"}},
}


async def words(web: PageClient, path: str) -> str:
    reply = await web.get(path)
    assert reply.status == 200, reply.text
    return " ".join(re.sub("<[^>]*>", " ", reply.text).split())


async def test_project_is_one_entry_without_internals(web: PageClient, project: ConnectedProject) -> None:
    await project.deploy_approved(SERVICES)
    for path in ("/", SHOP, "/apps/shop-web"):
        text = await words(web, path)
        assert "shop-migrate Finished" in text, path
        assert "shop-web Up shop-web." in text, path
    assert re.findall(r'<tr id="([\w-]+)', (await web.get("/")).text)[:3] == [
        "project-shop",
        "app-shop-migrate",
        "app-shop-web",
    ]
    text = await words(web, SHOP)
    assert "State Up URL shop-web." in text
    assert "Source git.example.test/team/shop" in text
    assert "Runtime" not in text

    for tab in ("deploys", "variables", "processes"):
        text = await words(web, f"/apps/shop-web/{tab}")
        assert not re.search("DOCKERFILE|not_started|for a build", text), tab
    before = await project.env("shop-web")
    form = {"base_id": (await project.client.app("shop-web")).release_id, "remove": "DOCKERFILE_COMPOSE_ARGS"}
    assert "nothing to change" in (await web.post("/apps/shop-web/variables", form)).text
    assert "DOCKERFILE_COMPOSE_ARGS" in before


async def test_variables_are_deployed_once_and_all_services_are_rolled_back(
    web: PageClient, project: ConnectedProject
) -> None:
    await project.deploy_approved(SERVICES)
    form = {"file": "GREETING=hunter2\nOTHER=1", "deploys": "1", "request_id": "a"}
    for _ in range(2):
        assert (await web.post(f"{SHOP}/project-variables", form)).headers["Location"] == f"{SHOP}/attempts/2"
    assert (await project.ended(2)).state == "deployed"
    assert (await project.env("shop-web"))["GREETING"] == "hunter2"
    text = (await web.get(f"{SHOP}/variables")).text
    assert ("Value of OTHER" in text, "hunter2" in text) == (True, False)

    changed = {name: service | {"environment": {"VERSION": "3"}} for name, service in SERVICES.items()}
    assert (await project.push(changed)).state == "deployed"
    assert re.findall(r"Roll back to deploy (\d)", (await web.get(f"{SHOP}/deploys")).text) == ["2", "1"]
    for _ in range(2):
        await web.post(f"{SHOP}/attempts/2/retry", {"request_id": "b"})
    assert (await project.ended(4)).state == "deployed"
    assert len(await project.client.send(LIST_ATTEMPTS("shop"))) == 4
    assert "VERSION" not in await project.env("shop-web") | await project.env("shop-migrate")


async def test_failed_step_and_rehearsal_are_in_the_row_and_a_viewer_gets_no_button(
    web: PageClient, project: ConnectedProject, host: ComposeHost, controller: ControllerDaemon
) -> None:
    await project.deploy_approved(SERVICES)
    await web.post(f"{SHOP}/rehearsals/require")
    host.task_status = 1
    assert (await project.push(SERVICES, **{"worker/main.py": "2"})).state == "failed"
    text = await words(web, f"{SHOP}/deploys")
    assert "rehearse the following steps on a fork (failed)" in text
    assert "shop-migrate: run migrate once (not run)" in text
    assert "Rehearsal: migrate" in text

    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer")))
    for path in (SHOP, f"{SHOP}/deploys", f"{SHOP}/attempts/2"):
        assert f'action="{SHOP}/attempts/2/retry"' in (await web.get(path)).text
    for path in (SHOP, f"{SHOP}/deploys", f"{SHOP}/attempts/2", f"{SHOP}/variables"):
        assert not re.search(r"<button[^>]*>(Deploy|Retry|Rehearse|Save)", (await viewer.get(path)).text), path

    await web.post(f"{SHOP}/rehearsals/waive")
    host.task_status = 0
    await web.post(f"{SHOP}/attempts/2/retry")
    assert (await project.ended(3)).state == "deployed"
    assert "Rehearsing" not in await words(web, f"{SHOP}/attempts/3")


async def test_data_outside_volumes_is_discarded_on_request(
    web: PageClient, project: ConnectedProject, host: ComposeHost
) -> None:
    await project.deploy_approved({"web": WEB})
    host.written_files[host.up_jobs()[0].spec.id] = {"/app/db.sqlite3"}
    assert (await project.push({"web": WEB}, **{"web/main.py": "2"})).has_data_at_risk
    assert "Retry and discard the files" in await words(web, f"{SHOP}/deploys")
    await web.post(f"{SHOP}/attempts/2/retry")
    assert (await project.ended(3)).state == "failed"
    await web.post(f"{SHOP}/attempts/3/retry", {"discards_files": "1"})
    assert (await project.ended(4)).state == "deployed"


async def test_only_the_latest_migration_links_to_the_undo_with_data(
    web: PageClient, project: ConnectedProject, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def record_restore_point(*_: object) -> list[str]:
        return ["Recorded a restore point"]  # The fake host runs no database.

    monkeypatch.setattr(restore_points, "record_restore_point", record_restore_point)
    monkeypatch.setattr(PageRequest, "can_open", lambda *_: True)
    await project.deploy_approved(SERVICES)
    for files in ({"worker/main.py": "2"}, {"worker/main.py": "3"}, {"web/main.py": "4"}):
        assert (await project.push(SERVICES, **files)).state == "deployed"
    rows = re.findall(r'<tr id="attempt-(\d)(.*?)</tr>', (await web.get("/apps/shop-web/deploys")).text, re.DOTALL)
    assert [number for number, row in rows if f'href="{SHOP}/rollback-with-data"' in row] == ["3"]


async def test_role_on_one_service_shows_nothing_of_the_others(
    web: PageClient, project: ConnectedProject, controller: ControllerDaemon
) -> None:
    await project.deploy_approved(SERVICES)
    grant = RoleGrant(role="admin", app_id=(await project.client.app("shop-web")).id)
    admin = replace(web, token=await sign_in(controller, "alice", grant))
    for path in ("/", "/apps/shop-web", "/apps/shop-web/deploys"):
        assert not re.search("shop-migrate|git.example.test|Deploy 1", await words(admin, path)), path


@pytest.mark.slow
@pytest.mark.usefixtures("short_min_uptime")
async def test_project_is_deployed_approved_and_configured_in_the_browser(
    page: Page, project: ConnectedProject
) -> None:
    project.commit(SERVICES)
    await page.goto(SHOP)
    await page.get_by_role("button", name="Deploy", exact=True).click()
    await expect(page.locator("#attempt")).to_contain_text("shop-web becomes public", timeout=30_000)
    await expect(page.locator("#output:not([data-stream])")).to_contain_text("Plan")
    await check_page(page, "approval")
    await page.get_by_role("button", name="Approve", exact=True).click()
    await expect(page.locator("#attempt .steps").first).to_contain_text("(running)", timeout=30_000)
    await page.get_by_role("link", name="Continue").click(timeout=60_000)
    await expect(page.locator("#service-shop-web")).to_contain_text("Up")
    await check_page(page, "project")

    await page.goto(f"{SHOP}/variables")
    await page.get_by_role("button", name="Add variable").click()
    await page.get_by_label("New name").fill("GREETING")
    await page.get_by_label("New value").fill("hi")
    await check_page(page, "project-variables")
    await page.get_by_role("button", name="Save and deploy").click()
    await expect(page.get_by_role("link", name="Continue")).to_be_visible(timeout=60_000)

    await page.goto(f"{SHOP}/deploys")
    switch = page.get_by_role("switch", name="Rehearse first")
    await switch.click()
    await expect(switch).to_be_checked()
    await check_page(page, "deploys")
    await page.goto("/")
    await check_page(page, "overview")
    await page.set_viewport_size({"width": 390, "height": 844})
    await page.goto("/apps/shop-web")
    await expect(page.get_by_role("link", name="Configuration")).to_be_in_viewport(ratio=1)
    await check_page(page, "service")
