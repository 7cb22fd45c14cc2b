"""Installing and upgrading a template in the dashboard, with real changes and the real Compose."""

from __future__ import annotations

import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from tests.controller import compose_cluster
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.web.support import finish, plan_fields
from tests.support import catalog
from tests.support.browser import assert_accessible, browser_page
from tests.support.catalog import ServedCatalog
from tests.support.dashboard_client import PageClient
from tests.support.memory_store import MemoryDiscovery

host, served_catalog = compose_cluster.host, catalog.served_catalog

NOTES = """
    services:
      app: {image: 'notes:1', entrypoint: [serve], environment: [KEY=$SERVICE_PASSWORD_KEY, 'OWNER=${OWNER:?}']}
      site: {image: site, entrypoint: [serve], environment: [SERVICE_URL_SITE_80]}
    """


@pytest.mark.usefixtures("probes")
async def test_template_is_installed_and_upgraded_within_its_team(
    *,
    web: PageClient,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: ComposeHost,
    discovery: MemoryDiscovery,
    served_catalog: ServedCatalog,
) -> None:
    team = await controller.backend.directory.add_team("sales")
    url = served_catalog.publish_coolify("notes", NOTES, "<b>notes")
    for path in ("/catalog", "/catalog/templates/notes"):
        assert "&lt;b&gt;notes" in (await web.get(f"{path}?catalog={url}")).text
    form = {"name": "notes", "team": "sales", "catalog": url}
    async with FakeBuilds(client, host).serve(discovery):
        form |= plan_fields((await web.post("/catalog/templates/notes", form)).text)
        assert "still need a value" in (await web.post("/catalog/templates/notes", form)).text
        assert not host.app_starts()
        form |= {"variable.OWNER": "me", "domain.site:80": "notes.example.com"}
        assert "Go to app" in (await web.get(await finish(web, controller, "/catalog/templates/notes", form))).text
        assert "https://notes.example.com" in (await client.current_release("notes-site")).env.values()
        served_catalog.publish_coolify("notes", NOTES + "  worker: {image: worker, entrypoint: [work]}")
        text = (await web.post("/catalog/projects/notes/upgrade")).text
        key = (await client.current_release("notes-app")).env["KEY"]
        assert ("+ notes-worker" in text, key in text) == (True, False)
        await finish(web, controller, "/catalog/projects/notes/upgrade", plan_fields(text))
    assert (await controller.store.app("notes-worker")).team_id == team.id


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.usefixtures("host")
async def test_browser_gets_from_a_search_to_a_plan(web: PageClient, served_catalog: ServedCatalog) -> None:
    async with browser_page(web.origin, web.address, web.token) as page:
        await page.goto("/catalog?catalog=typo")
        await expect(page.get_by_text("invalid catalog")).to_be_visible()
        await page.get_by_label("or a URL").fill(served_catalog.publish_coolify("notes", NOTES))
        await page.get_by_role("button", name="Search").click()
        await expect(page.get_by_text("Take notes")).to_be_visible()
        await assert_accessible(page)
        await page.get_by_text("Take notes").click()
        await page.get_by_label("OWNER", exact=True).fill("me")
        await assert_accessible(page)
        await page.get_by_role("button", name="Show plan").click()
        await expect(page.locator("main")).to_contain_text("+ notes-app from notes:1")


async def test_link_from_another_site_starts_no_fetch(
    web: PageClient, host: ComposeHost, served_catalog: ServedCatalog
) -> None:
    url = served_catalog.publish_coolify("notes", NOTES)
    for path in ("/catalog", "/catalog/templates/notes"):
        reply = await web.get(f"{path}?catalog={url}", {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Dest": "document"})
        assert "cannot choose a catalog" in reply.text
    assert not host.starts
