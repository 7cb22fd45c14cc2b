"""Creating an app in the dashboard, with real changes and the real Compose."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from controller.compose.reader import decode_project, resolve_project
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import GitBranch, NewBuild
from controller.web.drafts import KEPT_MAX, RETENTION_S, AppDraft, AppDrafts
from controller.web.views.new_app import pasted_inputs
from discovery.wire.errors import Invalid
from tests.controller import compose_cluster
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.web.support import finish, plan_fields
from tests.support.dashboard_client import PageClient
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in

host = compose_cluster.host


async def test_plan_changes_nothing_and_cannot_interpolate_the_dashboards_environment(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch, host: ComposeHost
) -> None:
    monkeypatch.setenv("DASHBOARD_KEY", "leaked")
    apps = await controller.store.apps()
    text = "services: {web: {image: '$IMAGE:${DASHBOARD_KEY:-unset}', ports: ['80:80']}}"
    reply = await web.post("/new", {"name": "shop", "source": "compose", "compose": text, "variables": "IMAGE=tiny"})
    assert "+ shop-web from tiny:unset" in reply.text
    assert "port 80 is assumed to be HTTP" in reply.text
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
async def test_pasted_file_is_deployed_only_with_a_plan_that_was_seen(
    web: PageClient,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: ComposeHost,
    discovery: MemoryDiscovery,
) -> None:
    async def planned(service: str) -> dict[str, str]:
        fields = form | {"compose": f"services: {{api: {service}}}"}
        return fields | plan_fields((await web.post("/new", fields)).text)

    team = await controller.backend.directory.add_team("sales")
    form = {"name": "shop", "team": "sales", "source": "compose"}
    for malformed in ("[", "include: [other.yaml]"):
        assert "cannot read the compose file" in (await web.post("/new", form | {"compose": malformed})).text
    assert "./Dockerfile does not exist" in (await web.post("/new", await planned("{build: .}"))).text
    async with FakeBuilds(client, host, {"web": ("serve",)}).serve(discovery):
        failing = await planned("{image: missing, entrypoint: serve}") | {"variables": "A=kept"}
        failed_id = (await finish(web, controller, "/new", failing)).removeprefix("/new/")
        assert "Correct and retry" in (await web.get(f"/new/{failed_id}")).text
        retry = (await web.get(f"/new?source=compose&draft={failed_id}")).text
        assert "image: missing" in retry
        assert "A=kept" in retry

        outdated = await planned("{image: a, entrypoint: serve}")
        service = "{image: a, entrypoint: serve, expose: [80], environment: ['A=${KEY:?}']}"
        fields = await planned(service)
        assert "still need a value" in (await web.post("/new", fields)).text
        fields |= {"variable.KEY": "a$b", "domain.api:80": "https://Shop.example.com/"}
        assert "Go to app" in (await web.get(await finish(web, controller, "/new", fields))).text
        assert "has changed since you saw it" in (await web.post("/new", outdated)).text
        assert "variable.KEY" not in await planned(service), "the project has stored it"
    assert (await controller.store.app("shop-api")).team_id == team.id
    assert (await client.current_release("shop-api")).env["A"] == "a$b"
    assert "shop.example.com" in {route.domain for route in await client.all_routes()}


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


async def test_deployer_deploys_once_without_a_source_and_only_its_author_sees_the_progress(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = []

    def build(app: App, new: NewBuild, requester: str, **_: bool) -> None:
        builds.append(new)
        raise Invalid("no such repository")

    monkeypatch.setattr(controller.backend.builds, "build", build)
    grant = RoleGrant(role="deployer", team_id=(await controller.backend.directory.add_team("shop")).id)
    ann, bob = [replace(web, token=await sign_in(controller, name, grant)) for name in ("ann", "bob")]
    assert "Connect your forge" not in (await ann.get("/new")).text
    form = {"name": "site", "team": "shop", "source": "git", "url": "https://a.test/a", "token": "t"}
    assert "Nothing has been deployed" in (await ann.post("/new", form)).text
    form |= {"action": "deploy", "request_id": "once"}
    for wrong in ({"team": ""}, {"url": "file:///a"}, {"variables": "?"}, {"source": "image"}):
        assert (await ann.post("/new", form | wrong)).status == 400
    for refused in ({"source": "compose", "compose": "x"}, {"source": "forge"}, {"domain": "a.example.com"}):
        assert (await ann.post("/new", form | refused)).status == 403
    path = await finish(ann, controller, "/new", form)
    assert await finish(ann, controller, "/new", form) == path
    assert builds == [NewBuild(git=GitBranch(url=form["url"], branch="main", token="t"))]
    assert (await web.post("/new", form | {"team": ""})).status == 409
    assert "no such repository" in (await ann.get(path)).text
    assert [(await bob.get(url)).status for url in (path, f"{path}/output")] == [404, 404]
