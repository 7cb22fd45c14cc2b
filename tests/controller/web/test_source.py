"""Starting from a repository, and changing the source later. Compose, git and the changes are real."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.builds import GitBranch
from controller.model.ci import WebhookOptions
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV
from controller.model.endpoints.sources import GET_SOURCE, LIST_ATTEMPTS, SET_SOURCE, START_ATTEMPT, WATCH_ATTEMPT
from controller.model.routes import AppProbe, RouteUrl
from controller.model.shared_variables import SharedEnvEdit
from controller.model.sources import DeployAttempt, NewAttempt, NewSource
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.compose_cluster import host as host
from tests.controller.conftest import DOMAIN
from tests.controller.loops.webhooks.support import SimulatedForge
from tests.controller.loops.webhooks.support import forge as forge
from tests.controller.probes import ScriptedProbes
from tests.controller.web.support import plan_fields
from tests.support.browser import browser_page, check_page
from tests.support.dashboard_client import PageClient
from tests.support.forge import TOKEN, ServedRepository
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in

WEB = {"build": ".", "entrypoint": ["serve"], "expose": ["80"], "environment": ["KEY=${SECRET:?}", "MODE=$MODE"]}
ADMIN = {"image": "admin", "entrypoint": ["serve"], "expose": ["8080"]}


@dataclass
class NewAppForms:
    """The dashboard, with the repository team/shop in a connected Gitea. Its app will be called `store`."""

    web: PageClient
    client: FullControllerClient
    forge: SimulatedForge
    repository: ServedRepository

    def commit(self, services: dict[str, Any]) -> None:
        files = {"compose.yaml": json.dumps({"services": services})} if services else {}
        self.forge.refs = {"heads/main": self.repository.commit({"Dockerfile": "FROM a\n", **files})}

    async def connect(self) -> None:
        form = {"url": self.forge.url.removesuffix("team/shop"), "forge": "gitea", "token": TOKEN}
        assert (await self.web.post("/new/forges", form)).status == 303

    async def plan(self, **fields: str) -> dict[str, str]:
        """Choose "Show plan", and return the form for "Deploy"."""
        form = {"source": "forge", "forge": "gitea", "url": f"{self.forge.url}.git", "name": "store", **fields}
        reply = await self.web.post("/new", form)
        assert reply.status == 200, reply.text
        return form | plan_fields(reply.text)

    async def ended(self, number: int) -> DeployAttempt:
        async with asyncio.timeout(3600):
            events = [event async for event in self.client.stream(WATCH_ATTEMPT("store", number))]
        return events[-1].attempt

    async def deploy(self, form: dict[str, str]) -> DeployAttempt:
        reply = await self.web.post("/new", form)
        assert reply.headers["Location"] == "/apps/store/attempts/1", reply.text
        return await self.ended(1)

    async def domains(self) -> set[str]:
        domains = {route.domain for route in await self.client.all_routes()}
        return domains - {f"gitreceive.{DOMAIN}", "dashboard.localhost"}


@pytest.fixture
async def forms(
    *,
    web: PageClient,
    client: FullControllerClient,
    forge: SimulatedForge,
    host: ComposeHost,
    discovery: MemoryDiscovery,
    probes: ScriptedProbes,
    tmp_path: Path,
) -> AsyncIterator[NewAppForms]:
    probes.answers = [AppProbe(url=RouteUrl(route_id="", url="http://store.test"), status=200)]
    forge.kind = "gitea"
    forge.cluster_url = client.address
    builds = FakeBuilds(client, host)
    builds.repository = ServedRepository(tmp_path / "repository", forge.url)
    builds.repository.directory.mkdir()
    builds.repository.git("init", "--quiet", "--initial-branch=main")
    async with builds.serve(discovery):
        yield NewAppForms(web, client, forge, builds.repository)


@pytest.mark.real_time
@pytest.mark.slow
async def test_browser_gets_from_a_token_to_a_deployed_project(forms: NewAppForms) -> None:
    web = forms.web
    forms.commit({"web": WEB, "admin": ADMIN})
    async with browser_page(web.origin, web.address, web.token) as page:
        await page.goto("/new")
        await page.get_by_label("Forge URL").fill(forms.forge.url.removesuffix("/team/shop"))
        await page.get_by_label("Access token").fill(TOKEN)
        await check_page(page, "connect")
        await page.get_by_role("button", name="Connect").click()
        await expect(page.get_by_role("link", name="team/shop")).to_be_visible()
        await check_page(page, "picker")
        await page.get_by_role("link", name="team/shop").click()
        await expect(page.get_by_label("Name", exact=True)).to_have_value("shop")
        await page.get_by_label("Name", exact=True).fill("store")
        await page.get_by_role("button", name="Show plan").click()
        await expect(page.get_by_label("Domain of web")).to_have_value(f"store-web.{DOMAIN}", timeout=60_000)
        await page.get_by_label("Domain of web").fill("store.example.com")
        await page.get_by_role("button", name="Generate SECRET").click()
        secret = await page.get_by_label("SECRET", exact=True).input_value()
        await check_page(page, "plan")
        await page.get_by_role("button", name="Deploy", exact=True).click()
        await page.wait_for_url("/apps/store/attempts/1", timeout=60_000)
        assert (await forms.ended(1)).state == "deployed"
        await page.goto("/apps/store-web/source")
        await expect(page.get_by_text("Each push deploys")).to_be_visible()
        await check_page(page, "source")
    assert len(secret) == 64
    assert (await forms.client.current_release("store-web")).env["KEY"] == secret
    assert await forms.domains() == {"store.example.com"}


async def test_project_needs_no_second_approval_and_is_deployed_once(forms: NewAppForms) -> None:
    client = forms.client
    await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit(values={"MAIL": "shared"})))
    forms.commit({"web": WEB, "admin": ADMIN | {"environment": ["MAIL=$${{shared.MAIL}}"]}})
    await forms.connect()
    form = await forms.plan()
    fields = {name: value for name, value in form.items() if name.startswith(("domain.", "variable."))}
    assert fields == {
        "domain.web:80": f"store-web.{DOMAIN}",
        "domain.admin:8080": "",
        "variable.MODE": "",
        "variable.SECRET": "",
    }
    assert "still need a value" in (await forms.web.post("/new", form)).text
    assert not (await client.send(GET_SOURCE("store"))).webhook

    form |= {"variable.SECRET": "s$1", "domain.admin:8080": "admin.example.com"}
    attempt = await forms.deploy(form)
    assert attempt.state == "deployed", attempt.detail
    assert "store is not new" in (await forms.web.post("/new", form)).text
    assert [attempt.number for attempt in await client.send(LIST_ATTEMPTS("store"))] == [1], "the hook's test"
    assert (await client.current_release("store-web")).env["KEY"] == "s$1"
    assert (await client.app("store-admin")).grants == ("MAIL",)
    assert await forms.domains() == {f"store-web.{DOMAIN}", "admin.example.com"}

    forms.commit({"web": WEB | {"command": ["2"]}, "admin": ADMIN})
    second = await client.send(START_ATTEMPT("store", body=NewAttempt()))
    assert (await forms.ended(second.number)).state == "deployed"


async def test_emptied_domain_keeps_the_project_private(forms: NewAppForms) -> None:
    forms.commit({"web": ADMIN})
    await forms.connect()
    assert (await forms.deploy(await forms.plan() | {"domain.web:8080": ""})).state == "deployed"
    assert not await forms.domains()


async def test_new_commit_and_unseen_route_are_shown_before_they_are_deployed(forms: NewAppForms) -> None:
    async def shown_again(form: dict[str, str]) -> dict[str, str]:
        text = (await forms.web.post("/new", form)).text
        assert "has changed since you saw it" in text
        return form | plan_fields(text)

    forms.commit({"web": ADMIN})
    await forms.connect()
    form = await forms.plan() | {"domain.web:8080": "store.example.com"}
    forms.commit(
        {
            "web": ADMIN,
            "admin": ADMIN | {"labels": ["traefik.enable=true", "traefik.http.routers.a.rule=Host(`${HOST}`)"]},
        }
    )
    form = await shown_again(form)
    form = await shown_again(form | {"variable.HOST": "admin.example.com"})
    assert form["domain.admin:8080"] == "admin.example.com"
    assert (await forms.deploy(form)).state == "deployed"
    assert await forms.domains() == {"store.example.com", "admin.example.com"}


@pytest.mark.parametrize("services", [{}, {"web": WEB}])
async def test_app_keeps_its_settings_and_reports_a_hook_that_cannot_be_created(
    forms: NewAppForms, services: dict[str, Any]
) -> None:
    forms.commit(services)
    await forms.connect()
    form = await forms.plan(variables="A=1", is_single_app="1" if services else "")
    forms.forge.token = "revoked"
    reply = await forms.web.post("/new", form | {"domain": "store.example.com"})
    assert "cannot create the hook" in reply.text
    assert "/apps/store/attempts/1" in reply.text
    source = await forms.client.send(GET_SOURCE("store"))
    assert (source.project, source.has_hook, source.is_default) == ("", False, True)
    assert (await forms.ended(1)).commit == forms.forge.refs["heads/main"]
    assert (await forms.client.current_release("store")).env == {"A": "1"}
    assert "store.example.com" in await forms.domains()
    assert "No hook has reported a push" in (await forms.web.get("/apps/store/source")).text


async def test_image_is_stored_and_a_taken_domain_can_be_corrected(forms: NewAppForms) -> None:
    form = {"source": "image", "name": "store", "image": "store:1", "variables": "A=1"}
    assert (await forms.web.post("/new", form | {"domain": "dashboard.localhost"})).status >= 400
    assert (await forms.deploy(form)).image_reference == "store:1"
    assert (await forms.client.send(GET_SOURCE("store"))).image_reference == "store:1"


async def test_source_is_connected_changed_and_removed(forms: NewAppForms, controller: ControllerDaemon) -> None:
    web = forms.web
    path = "/apps/shop/source"
    forms.forge.kind = "github"
    reply = await web.post(path, {"url": forms.forge.url, "token": TOKEN})
    stored, _ = await controller.backend.webhooks.get("id-shop")
    assert stored.secret in reply.text

    options = WebhookOptions(forge="github", checks_timeout_s=60)
    await forms.client.send(SET_SOURCE("shop", body=NewSource(git=GitBranch(url=forms.forge.url), options=options)))
    assert (await web.post(path, {"url": forms.forge.url, "branch": "next", "forge": "github"})).status == 303
    stored, git = await controller.backend.webhooks.get("id-shop")
    assert (git.branch, git.token, stored.options) == ("next", TOKEN, options)
    viewer = replace(web, token=await sign_in(controller, "ann", RoleGrant(role="viewer")))
    for user in (web, viewer):
        text = (await user.get(path)).text
        assert "Each push deploys" in text
        assert (TOKEN in text, stored.secret in text, "Save repository" in text) == (False, False, user is web)

    assert (await web.post(f"{path}/image", {"image": "shop:2"})).status == 303
    assert not forms.forge.hooks
    assert "shop:2" in (await web.get(path)).text
    await web.post(f"{path}/remove")
    assert "No source is stored" in (await web.get(path)).text
