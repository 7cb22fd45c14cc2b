"""Creating an app in the dashboard, with the real child process and the real Compose."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import BuildEvent, BuildOutcome, GitBranch, NewBuild
from controller.server.changes.appconfig.creation import ControllerAccess, CreationOrder, CreationResult
from controller.web import creations
from controller.web.creations import OUTPUT_LENGTH_MAX, AppCreation
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid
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


async def test_attempts_are_limited_for_each_owner_and_in_total() -> None:
    def start(owner: str, name: str) -> str:
        return attempts.start(
            owner, CreationOrder(name=name), ControllerAccess(url="", ca_file="", headers={}), ""
        ).state

    async with supervise() as supervisor:
        attempts = creations.AppCreations(supervisor)  # No process starts, because the test never yields.
        assert [start("ann", name) for name in "abcdefghijk"] == ["planning"] * 2 + ["failed"] * 9
        assert "".join(item.order.name for item in attempts.owned_by("ann")) == "abdefghijk"
        with pytest.raises(Conflict):
            start("ann", "a")
        assert [start(owner, "a") for owner in "12345"] == ["planning"] * 4 + ["failed"]
    assert not attempts.owned_by("ann")


def test_state_follows_the_order_and_its_result() -> None:
    for order, result, state in (
        (CreationOrder(build=NewBuild()), CreationResult(), "done"),
        (CreationOrder(confirmed_plan="old"), CreationResult(plan="new"), "planned"),
    ):
        creation = AppCreation(owner="", order=order)
        before, changed = creation.state, creation.changed
        creation.finish(result)
        assert (before, creation.state, changed.is_set(), creation.changed.is_set()) == (
            "deploying",
            state,
            True,
            False,
        )


async def test_attempt_is_private_and_keeps_its_token_only_for_the_same_repository(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, start = list[AppCreation](), creations.AppCreations.start

    def record(*args: Any) -> AppCreation:
        started.append(start(*args))
        return started[-1]

    monkeypatch.setattr(creations, "RUNNING_MAX", 0)  # Each attempt fails without a process.
    monkeypatch.setattr(creations.AppCreations, "start", record)
    grant = RoleGrant(role="deployer", team_id=(await controller.backend.directory.add_team("shop")).id)
    ann, bob = [replace(web, token=await sign_in(controller, name, grant)) for name in ("ann", "bob")]
    form = {"name": "site", "team": "shop", "source": "git", "url": "https://a.test/a", "token": "t"}
    for wrong in ({"team": ""}, {"url": "file:///a"}, {"variables": "?"}, {"source": "image"}, {"source": "compose"}):
        assert (await ann.post("/new", form | wrong)).status == 400
    assert (await ann.post("/new", form | {"source": "compose", "compose": "x"})).status == 403
    await ann.post("/new", form)
    path = (await ann.post("/new", form)).headers["Location"]
    assert (await web.post("/new", form | {"team": ""})).status == 409
    assert [(await user.get(url)).status for user, url in ((ann, path), (bob, path), (ann, "/new/1"))] == [
        200,
        404,
        404,
    ]
    assert (await ann.post(f"{path}/apply")).status == 412
    for url in (form["url"], "https://b.test/a"):
        await ann.post(f"{path}/retry", {"url": url})
    assert [item.order.build for item in started[2:]] == [
        NewBuild(git=GitBranch(url=form["url"], branch="main", token="t")),
        NewBuild(git=GitBranch(url="https://b.test/a", branch="main")),
    ]
    started[1].finish(CreationResult(plan="plan"))
    await ann.post(f"{path}/apply")
    assert (started[-1].order.confirmed_plan, started[-1].order.app_id) == (
        "plan",
        (await controller.store.app("site")).id,
    )
    other_team = await controller.backend.directory.add_team("other")
    await controller.backend.directory.change_grants(
        "ann", lambda _: [RoleGrant(role="deployer", team_id=other_team.id)]
    )
    assert (await ann.get(path)).status == 404
