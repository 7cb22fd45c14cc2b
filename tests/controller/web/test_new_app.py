"""Creating an app in the dashboard, with the real child process and the real Compose."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.async_api import expect

from controller.appconfig.creation import CreationOrder
from controller.auth.types import RoleGrant
from controller.daemon import ControllerDaemon
from controller.types import App, BuildEvent, BuildOutcome, NewBuild
from controller.web.creations import OUTPUT_LENGTH_MAX, AppCreation
from discovery.wire.errors import Invalid
from tests.support.browser import assert_accessible, browser_page
from tests.support.dashboard_client import PageClient
from tests.support.debian import debian13_program
from tests.support.users import sign_in


@pytest.mark.real_time
@pytest.mark.slow
async def test_build_survives_a_reload_is_private_and_can_be_retried(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    images, may_end = [], asyncio.Event()

    async def build(app: App, new: NewBuild, requester: str) -> AsyncIterator[BuildEvent]:
        images.append(new.image_reference)
        yield BuildEvent(lines=("\x1b[1m<b>pulling</b>",))
        await may_end.wait()
        if new.image_reference == "typo":
            raise Invalid("no such image")
        yield BuildEvent(outcome=BuildOutcome())

    monkeypatch.setattr(controller.backend.builds, "build", build)  # This controller has no git-receive.
    grant = RoleGrant(role="deployer", team_id=(await controller.backend.directory.add_team("shop")).id)
    alice, bob = [replace(web, token=await sign_in(controller, name, grant)) for name in ("alice", "bob")]
    form = {"name": "site", "team": "shop", "source": "image", "image": "typo", "variables": "A=1"}
    assert "its secrets" in (await alice.post("/new", form | {"source": "compose", "compose": "x"})).text
    path = (await alice.post("/new", form)).headers["Location"]
    async with browser_page(web.origin, web.address, alice.token) as page:
        for _ in range(2):
            await page.goto(path)
            await expect(page.locator("#output")).to_contain_text("<b>pulling</b>")
        assert "already in progress" in (await alice.post("/new", form)).text
        for other in (bob, web):
            replies = [
                await other.get(path),
                await other.get(f"{path}/output"),
                await other.post(f"{path}/retry", form),
            ]
            assert {reply.status for reply in replies} == {404}
        may_end.set()
        await expect(page.get_by_text("no such image")).to_be_visible()
        await expect(page.locator("#output")).to_contain_text("pulling")
        await assert_accessible(page)
        await page.get_by_label("Image").fill("tiny")
        await page.get_by_role("button", name="Retry").click()
        await expect(page.get_by_role("link", name="Go to app")).to_be_visible()
    assert images == ["typo", "tiny"]


@pytest.mark.real_time
async def test_plan_changes_nothing_and_cannot_interpolate_the_dashboards_environment(
    web: PageClient, controller: ControllerDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "docker-compose").symlink_to(debian13_program("docker-compose"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("DASHBOARD_KEY", "leaked")
    apps = await controller.store.apps()
    text = "services: {web: {image: '$IMAGE:${DASHBOARD_KEY:-unset}', ports: ['80:80']}}"
    reply = await web.post("/new", {"name": "shop", "source": "compose", "compose": text, "variables": "IMAGE=tiny"})
    async with browser_page(web.origin, web.address, web.token) as page:
        await page.goto(reply.headers["Location"])
        await expect(page.locator("main")).to_contain_text("+ shop-web from tiny:unset")
        await expect(page.get_by_text("port 80 is assumed to be HTTP")).to_be_visible()
    assert await controller.store.apps() == apps


def test_output_is_bounded_and_can_be_resumed() -> None:
    creation = AppCreation(owner="", order=CreationOrder())
    creation.append("x" * 2 * OUTPUT_LENGTH_MAX)
    position = creation.output_length
    creation.append("\x1b[31mend")
    assert len(creation.output_from(0)) == OUTPUT_LENGTH_MAX
    assert creation.output_from(position) == "end"
