"""Shared helpers for the tests in tests/controller/loops/webhooks."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from starlette.responses import Response

from controller.model.apps import App
from controller.model.builds import BuildEvent, BuildOutcome, NewBuild
from controller.model.ci import ForgeKind
from controller.state import builds
from controller.state.store import ControllerStore
from controller.state.webhooks import transport
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.errors import Invalid
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp, send_events
from tests.support.forge import TOKEN, ForgeRequest, push_event
from tests.support.memory_store import MemoryDiscovery
from tests.support.ports import free_port

APP = App(id="id-shop", name="shop")
OLD, NEW = "1" * 40, "2" * 40
API_ROOTS = {"github": "/api/v3/repos/team/", "gitlab": "/api/v4/projects/team%2F", "gitea": "/api/v1/repos/team/"}
REPOSITORY_LISTS = {"github": "/api/v3/user/repos", "gitlab": "/api/v4/projects", "gitea": "/api/v1/repos/search"}
STATES = {
    "github": "error failure pending success",
    "gitlab": "pending running success failed canceled",
    "gitea": "pending success error failure warning",
}
HOOK_EVENTS = ["push", "pull_request"]
HOOK_TESTS = {"github": "pings", "gitlab": "test/push_events", "gitea": "tests"}


@pytest.fixture
async def build_requests(discovery: MemoryDiscovery) -> AsyncIterator[list[tuple[str, str, str]]]:
    """Act as git-receive, and record each build's app, branch or image, and commit to skip. `broken` fails."""
    requests = []

    async def events(app_id: str, new: NewBuild) -> AsyncIterator[BuildEvent]:
        name = new.git.branch if new.git else new.image_reference
        requests.append((app_id, name, new.skip_commit))
        for line in ("fetching", "building"):
            yield BuildEvent(lines=(line,))
        if name == "slow":
            await asyncio.sleep(20)
        if name == "broken":
            raise Invalid("the build failed", hint="fix it")
        number = 0 if new.skip_commit else 2
        yield BuildEvent(
            outcome=BuildOutcome(commit=new.commit or "c1", release_number=number, is_running=app_id == "id-shop")
        )

    async def build(request: RequestContext) -> Response:
        return await send_events(request, events(request.path["app"], request.body))

    endpoints = [
        Endpoint(method="GET", path="/ready", handler=lambda _: asyncio.sleep(0), summary=""),
        Endpoint(method="POST", path="/apps/{app}/builds", handler=build, summary="", request=NewBuild),
    ]
    async with (
        listen_tcp(application("git", "0", endpoints), "127.0.0.1", 0) as port,
        Services(discovery.address) as services,
    ):
        await services.register(Instance(id="one", service=builds.BUILD_SERVICE, host="127.0.0.1", port=port))
        yield requests


@dataclass(frozen=True)
class SimulatedHook:
    repository: str
    url: str
    secret: str


@dataclass
class SimulatedForge:
    """Follows the published APIs of GitHub, GitLab and Gitea. All commits share the checks.

    `fault` replaces each response. Test deliveries go to `cluster_url`, and are lost without it.
    """

    kind: ForgeKind = "github"
    url: str = ""
    token: str = TOKEN
    fault: bytes | None = None
    refs: dict[str, str] = field(default_factory=lambda: {"heads/main": OLD})
    checks: list[dict[str, Any]] = field(default_factory=list)
    suites: list[dict[str, Any]] = field(default_factory=list)
    posted: list[dict[str, str]] = field(default_factory=list)
    request_count: int = 0
    hooks: dict[int, SimulatedHook] = field(default_factory=dict)
    cluster_url: str = ""
    repositories: list[str] = field(default_factory=lambda: ["team/shop"])

    def states(self, commit: str) -> list[str]:
        return [item["state"] for item in self.posted if item["sha"] == commit]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            body = await reader.readexactly(sum(map(int, re.findall(r"Content-Length: (\d+)", head))))
            self.request_count += 1
            if self.fault is None:
                status, text = await self._respond(head, body)
                writer.write(f"HTTP/1.1 {status} \r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
            else:
                writer.write(self.fault)
            await reader.read()

    async def _respond(self, head: str, body: bytes) -> tuple[int, str]:
        method, target, *_ = head.split()
        path, _, query = target.partition("?")
        if path == "/team/shop.git/git-upload-pack":
            lines = [f"{commit} refs/{name}\n" for name, commit in self.refs.items()]
            return 200, "".join(f"{len(line) + 4:04x}{line}" for line in lines) + "0000"
        if f"Authorization: Bearer {self.token}\r\n" not in head:
            return 401, head
        if path == REPOSITORY_LISTS[self.kind]:
            return 200, json.dumps(self._repository_page(int(parse_qs(query)["page"][0])))
        repository, _, path = path.removeprefix(API_ROOTS[self.kind]).partition("/")
        if path.startswith("hooks"):
            return await self._respond_for_hooks(repository, method, path, query, body)
        if body:
            commit, status = path.removeprefix("statuses/"), json.loads(body)
            is_repeated = self.kind == "gitlab" and self.states(commit)[-1:] == [status["state"]] == ["pending"]
            if is_repeated or status["state"] not in STATES[self.kind].split():
                return 400, "{}"
            self.posted.append(status | {"sha": commit})
            return 201, "{}"
        number, size = (int(parse_qs(query)[name][0]) for name in ("page", "per_page"))
        page, own = slice((number - 1) * size, number * size), self.posted[-1:]
        own_jobs = [{"id": 0, "name": item["context"], "status": item["state"]} for item in own]
        responses = {
            "github/commits/status": {"statuses": own},
            "github/commits/check-runs": {"check_runs": self.checks[page]},
            "github/commits/check-suites": {"check_suites": self.suites},
            "gitlab/repository/commits/statuses": (own_jobs + self.checks)[page],
        }
        return 200, json.dumps(responses[re.sub(r"/\w{40}", "", f"{self.kind}/{path}")])

    def _repository_page(self, number: int) -> object:
        size = 50 if self.kind == "gitea" else 100
        key = "path_with_namespace" if self.kind == "gitlab" else "full_name"
        page = [{key: name, "default_branch": "main"} for name in self.repositories[(number - 1) * size :][:size]]
        return {"ok": True, "data": page} if self.kind == "gitea" else page

    async def _respond_for_hooks(
        self, repository: str, method: str, path: str, query: str, body: bytes
    ) -> tuple[int, str]:
        hooks = {id: hook for id, hook in self.hooks.items() if hook.repository == repository}
        match method, path.split("/", 2):
            case "GET", ["hooks"]:
                is_first_page = parse_qs(query)["page"] == ["1"]
                return 200, json.dumps([self._describe_hook(id) for id in hooks if is_first_page])
            case "POST", ["hooks"]:
                self.hooks[self.request_count] = self._new_hook(repository, json.loads(body))
                return 201, json.dumps(self._describe_hook(self.request_count))
            case "DELETE", ["hooks", id] if int(id) in hooks:
                del self.hooks[int(id)]
                return 204, ""
            case "POST", ["hooks", id, action] if int(id) in hooks and action == HOOK_TESTS[self.kind]:
                push = push_event(self.kind, self.refs.get("heads/main", OLD))
                event = ForgeRequest("github", "ping", b"{}") if self.kind == "github" else push
                await self._deliver(hooks[int(id)], event)
                return 204, ""
        return 404, "{}"

    def _new_hook(self, repository: str, settings: dict[str, Any]) -> SimulatedHook:
        if self.kind == "gitlab":
            assert all(settings[f"{name}_events"] for name in ("push", "tag_push", "merge_requests"))
            return SimulatedHook(repository, settings["url"], settings["token"])
        config = settings["config"]
        assert settings["type"] == "gitea" if self.kind == "gitea" else settings["name"] == "web"
        assert (settings["active"], settings["events"], config["content_type"]) == (True, HOOK_EVENTS, "json")
        return SimulatedHook(repository, config["url"], config["secret"])

    def _describe_hook(self, id: int) -> dict[str, object]:
        url = self.hooks[id].url
        return {"id": id, "url": url} if self.kind == "gitlab" else {"id": id, "config": {"url": url}}

    async def _deliver(self, hook: SimulatedHook, event: ForgeRequest) -> None:
        if self.cluster_url:
            async with HttpClient(self.cluster_url) as http:
                path, headers = urlsplit(hook.url).path, event.headers(hook.secret)
                await http.exchange("POST", path, data=event.body, headers=headers, timeout_s=5)

    def set_checks(self, **states: str) -> None:
        """Set the checks, with GitLab's states."""
        conclusions = {"running": None, "failed": "failure"}
        self.checks = [
            {"name": name, "conclusion": conclusions.get(state, state)}
            if self.kind == "github"
            else {"id": 1, "name": name, "status": state}
            for name, state in states.items()
        ]


@pytest.fixture
async def forge(store: ControllerStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SimulatedForge]:
    monkeypatch.setattr(transport, "REFUSED_NETWORKS", ())
    await store.create_app(App(id="id-git", name="gitreceive", meta={"system": "true"}))
    await store.create_app(APP)
    port = free_port()
    forge = SimulatedForge(url=f"http://127.0.0.2:{port}/team/shop")  # The node has 127.0.0.1.
    with closing(await asyncio.start_server(forge.serve, "127.0.0.2", port)):
        yield forge
