"""Creating an app in the dashboard, with real changes and the real Compose."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from playwright.async_api import expect

from controller.compose.reader import decode_project, resolve_project
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import BuildEvent, BuildOutcome, GitBranch, NewBuild
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.web.drafts import KEPT_MAX, RETENTION_S, AppDraft, AppDrafts
from controller.web.views.new_app import pasted_inputs
from discovery.wire.errors import Invalid
from tests.controller import compose_cluster
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.web.support import finish
from tests.support.browser import assert_accessible, browser_page
from tests.support.dashboard_client import PageClient
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in

host = compose_cluster.host


@pytest.mark.real_time
@pytest.mark.slow
async def test_build_survives_a_reload_is_private_and_can_be_retried(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    images, may_end = [], asyncio.Event()

    async def build(app: App, new: NewBuild, requester: str, **_: bool) -> AsyncIterator[BuildEvent]:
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
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DASHBOARD_KEY", "leaked")
    apps = await controller.store.apps()
    text = "services: {web: {image: '$IMAGE:${DASHBOARD_KEY:-unset}', ports: ['80:80']}}"
    reply = await web.post("/new", {"name": "shop", "source": "compose", "compose": text, "variables": "IMAGE=tiny"})
    async with browser_page(web.origin, web.address, web.token) as page:
        await page.goto(reply.headers["Location"])
        await expect(page.locator("main")).to_contain_text("+ shop-web from tiny:unset")
        await expect(page.get_by_text("port 80 is assumed to be HTTP")).to_be_visible()
    assert await controller.store.apps() == apps


@pytest.mark.usefixtures("host")
async def test_pasted_values_keep_their_meaning_and_mounted_paths_are_not_read() -> None:
    variables = {"A": "a\\", "B": "$HOME ${A} \\$ \\n \"'\n#é"}
    text = "services:\n web:\n  image: a\n  restart: no\n  env_file: .env\n  ports:\n  - 22:22\n  environment: {C: 🙂}"
    text += f"\n  volumes: ['./.env:/env:ro', '{__file__}:/file:ro']"
    project = decode_project(resolve_project(pasted_inputs("shop", text, variables)).project)
    service = project.services["web"]
    assert (service.restart, service.ports[0].target, service.env) == ("no", 22, variables | {"C": "🙂"})
    assert {path.kind for path in project.paths.values()} == {"missing"}


@pytest.mark.usefixtures("probes")
async def test_only_a_confirmed_plan_is_deployed_and_variables_are_set_only_with_the_code(
    web: PageClient,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: ComposeHost,
    discovery: MemoryDiscovery,
) -> None:
    async def plan(service: str) -> str:
        return (await web.post("/new", form | {"compose": f"services: {{api: {service}}}"})).headers["Location"]

    async def deploy(path: str, **fields: str) -> str:
        return (await web.get(await finish(web, controller, path, fields))).text

    team = await controller.backend.directory.add_team("sales")
    form = {"name": "shop", "team": "sales", "source": "compose"}
    for malformed in ("[", "include: [other.yaml]"):
        assert "cannot read the compose file" in (await web.post("/new", form | {"compose": malformed})).text
    refused = await plan("{build: .}")
    assert "./Dockerfile does not exist" in (await web.get(refused)).text
    assert (await web.post(f"{refused}/apply")).status == 412
    async with FakeBuilds(client, host, {"web": ("serve",)}).serve(discovery):
        outdated = await plan("{image: a, entrypoint: serve}")
        assert "Go to app" in await deploy(await plan("{image: a, entrypoint: serve, environment: [A=1]}") + "/apply")
        assert (await controller.store.app("shop-api")).team_id == team.id
        assert "modified after its plan" in await deploy(f"{outdated}/apply")
        assert "no such image" in await deploy("/new", name="blog", source="image", image="missing", variables="A=1")
        assert "Go to app" in await deploy("/new", name="blog", source="image", image="app:1", variables="B=2")
    assert (await client.send(GET_CURRENT_RELEASE("blog"))).env == {"B": "2"}
    assert (await web.get("/new")).text.count('id="creation-') == 4


async def test_drafts_are_limited_for_each_owner_in_total_and_in_time() -> None:
    drafts, names = AppDrafts(), "abcdefghijk"
    for name in names:
        drafts.put("ann", name, AppDraft())
    assert "".join(name for name in names if drafts.get("ann", name)) == names[1:]
    for number in range(KEPT_MAX - 1):
        drafts.put(str(number), "a", AppDraft())
    assert [name for name in names if drafts.get("ann", name)] == ["k"]
    await asyncio.sleep(RETENTION_S + 1)
    assert not drafts.get("ann", "k")


async def test_attempt_is_private_and_keeps_its_token_only_for_the_same_repository(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = []

    def build(app: App, new: NewBuild, requester: str, **_: bool) -> None:
        builds.append(new)
        raise Invalid("no such repository")

    monkeypatch.setattr(controller.backend.builds, "build", build)
    grant = RoleGrant(role="deployer", team_id=(await controller.backend.directory.add_team("shop")).id)
    ann, bob = [replace(web, token=await sign_in(controller, name, grant)) for name in ("ann", "bob")]
    form = {"name": "site", "team": "shop", "source": "git", "url": "https://a.test/a", "token": "t"}
    for wrong in ({"team": ""}, {"url": "file:///a"}, {"variables": "?"}, {"source": "image"}, {"source": "compose"}):
        assert (await ann.post("/new", form | wrong)).status == 400
    assert (await ann.post("/new", form | {"source": "compose", "compose": "x"})).status == 403
    await finish(ann, controller, "/new", form)
    path = await finish(ann, controller, "/new", form)
    assert (await web.post("/new", form | {"team": ""})).status == 409
    assert [(await user.get(url)).status for user, url in ((ann, path), (bob, path), (ann, "/new/1"))] == [
        200,
        404,
        404,
    ]
    assert (await ann.post(f"{path}/apply")).status == 412
    for url in (form["url"], "https://b.test/a"):
        await finish(ann, controller, f"{path}/retry", {"url": url})
    assert builds[2:] == [
        NewBuild(git=GitBranch(url=form["url"], branch="main", token="t")),
        NewBuild(git=GitBranch(url="https://b.test/a", branch="main")),
    ]
    other_team = await controller.backend.directory.add_team("other")
    await controller.backend.directory.change_grants(
        "ann", lambda _: [RoleGrant(role="deployer", team_id=other_team.id)]
    )
    assert (await ann.get(path)).status == 404
