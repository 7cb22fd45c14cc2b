"""An app's summary and its grouped tabs."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from playwright.async_api import Page, expect

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.builds import BUILD_COMMAND
from controller.model.jobs import NewJob
from controller.model.releases import LAUNCHER_COMMAND, PROCFILE_META_KEY, ProcessType, Release
from controller.model.resources import NewResource
from controller.model.routes import NewRoute
from controller.state.store import ControllerStore
from controller.web.pages import APP_TABS
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.volume_support import FakeCluster, deploy_shop
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.web.support import postgres_image as postgres_image
from tests.controller.web.support import report_ready, wait_for_text
from tests.support.browser import VIEWPORTS, assert_accessible
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

APP = "/apps/example"


async def summary_text(web: PageClient) -> str:
    return " ".join(re.sub("<[^>]*>", " ", (await web.get(APP)).text).split())


@pytest.mark.usefixtures("postgres_image")
async def test_viewer_sees_the_facts_and_what_is_unknown(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host, 1)
    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer", app_id=app.id)))
    for path, offer in ((APP, "Add a database"), (f"{APP}/cron", ">Terminal<")):
        assert [offer in (await user.get(path)).text for user in (web, viewer)] == [True, False]
    await controller.backend.resources.add(app, NewResource(provider="postgres"))
    await report_ready(store)
    await wait_for_text(viewer, APP, "Ready")
    text = await summary_text(viewer)
    for fact in ("State Up URL example.", "Jobs up 1 web", "Release v1 Current", "PostgreSQL Ready None yet"):
        assert fact in text
    for entry in (await store.raw.range(tables.RESOURCES.prefix)).items:
        await store.raw.put(entry.key, b"{")
    assert "The list of databases is unavailable" in await summary_text(viewer)


@pytest.mark.slow
async def test_volume_on_a_lost_node_is_unavailable_and_explained_once(
    cluster: FakeCluster, web: PageClient, client: FullControllerClient
) -> None:
    await deploy_shop(client, cluster)
    assert "Unavailable" not in (await web.get("/apps/shop")).text
    await cluster.stop_node_two()
    await wait_for_text(web, "/apps/shop", "Process web of app shop is waiting")
    text = (await web.get("/apps/shop")).text
    assert ("Unavailable" in text, text.count("which is down")) == (True, 1)


async def test_custom_domain_is_shown_and_a_lost_node_only_on_request(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1)
    await client.add_route("example", NewRoute(domain="www.shop.test", redirect_host="shop.test"))
    await client.add_route("example", NewRoute(domain="shop.test"))
    for path in (APP, "/"):
        text = (await web.get(path)).text
        assert 'href="http://shop.test"' in text
        assert "http://example." not in text
    assert "If a node is lost" not in await summary_text(web)
    assert "If a node is lost" in (await web.get(f"{APP}?node-loss=1")).text


async def test_app_is_deploying_during_its_first_build(web: PageClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    artifact_ids = (await new_release(client, app)).artifact_ids
    build = NewJob(args=BUILD_COMMAND, artifact_ids=artifact_ids, is_detached=True, labels={"purpose": "build"})
    job = await client.run_job(app.id, build)
    await wait_for_text(web, APP, "A build is running")
    assert "State Deploying" in await summary_text(web)
    await client.stop_job(app.id, job.id)
    await wait_for_text(web, APP, "Nothing is deployed yet")


def test_command_is_the_procfile_line_unless_it_was_replaced() -> None:
    processes = {
        "web": ProcessType(args=(*LAUNCHER_COMMAND, "web")),
        "worker": ProcessType(args=(*LAUNCHER_COMMAND, "worker"), command=("work", "a b")),
        "clock": ProcessType(args=("tick",)),
    }
    meta = {PROCFILE_META_KEY: "worker: old\nweb: serve -p $PORT\nclock: old"}
    release = Release(app_id="1", number=1, artifact_ids=(), processes=processes, meta=meta)
    assert list(map(release.command_line, processes)) == ["serve -p $PORT", "work 'a b'", "tick"]


@pytest.mark.slow
async def test_every_tab_is_reached_through_its_group(page: Page, client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1)
    await page.goto(APP)
    for width, height in reversed(VIEWPORTS):
        await page.set_viewport_size({"width": width, "height": height})
        await assert_accessible(page)
    tabs = page.get_by_role("navigation", name="App")
    for group, names in APP_TABS.items():
        await tabs.get_by_role("link", name=group, exact=True).first.click()
        for name in names:
            await tabs.get_by_role("link", name=name.replace("-", " ")).last.click()
            await expect(tabs.locator("[aria-current=page]")).to_have_attribute("href", f"{APP}/{name}")
    await assert_accessible(page)
