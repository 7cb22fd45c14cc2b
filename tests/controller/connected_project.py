"""A compose project that deploys the commits of a working copy. Compose and git are real."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import GrantInfo, NewTeam, NewToken
from controller.model.builds import GitBranch
from controller.model.endpoints.sources import (
    APPROVE_ATTEMPT,
    GET_ATTEMPT,
    SET_SOURCE,
    WATCH_ATTEMPT,
)
from controller.model.endpoints.tokens import CREATE_TOKEN
from controller.model.endpoints.users import CREATE_TEAM
from controller.model.projects import CheckoutOptions
from controller.model.routes import AppProbe, RouteUrl
from controller.model.sources import ApprovalRequest, DeployAttempt, NewSource
from discovery.wire.http.client import HttpClient
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.conftest import DOMAIN, KEY
from tests.controller.probes import ScriptedProbes
from tests.support.forge import ForgeRequest, ServedRepository, push_event
from tests.support.memory_store import MemoryDiscovery

GIT = GitBranch(url="https://git.example.test/team/shop.git", token="token-of-the-forge")
WEB = {"build": "web", "entrypoint": ["serve"], "expose": ["80"]}
WORKER = {"build": "worker", "entrypoint": ["work"]}
VOLUME = {"volumes": ["data:/data"]}
NETWORKS = {"front": {}, "back": {}, "bank": {"name": "bank_back"}, "proxy": {"external": True}}
"""Compose drops the networks that no service uses."""


@dataclass
class ConnectedProject:
    """The project `shop` of the team `a`, whose source is a working copy."""

    client: FullControllerClient
    builds: FakeBuilds
    repository: ServedRepository
    secret: str

    def commit(self, services: dict[str, Any], branch: str = "main", **files: str) -> str:
        document = json.dumps({"services": services, "volumes": {"data": {}}, "networks": NETWORKS})
        return self.repository.commit({"deploy.yaml": document, **files}, branch)

    async def ended(self, number: int) -> DeployAttempt:
        async with asyncio.timeout(3600):
            events = [event async for event in self.client.stream(WATCH_ATTEMPT("shop", number))]
        return events[-1].attempt

    async def deliver(self, event: ForgeRequest) -> DeployAttempt:
        path = f"/webhooks/{(await self.client.app('shop')).id}"
        async with HttpClient(self.client.address) as forge:
            _, body, *_ = await forge.exchange(
                "POST", path, data=event.body, headers=event.headers(self.secret), timeout_s=30
            )
        return await self.ended(json.loads(body)["number"])

    async def push(self, services: dict[str, Any], **files: str) -> DeployAttempt:
        """Push to the forge, which sends its webhook."""
        self.commit(services, **files)
        return await self.deliver(push_event())

    async def approve(self, attempt: DeployAttempt, *, key: str = KEY, is_private: bool = False) -> DeployAttempt:
        assert attempt.approval, attempt
        request = ApprovalRequest(plan_digest=attempt.approval.plan_digest, declines_proposal=is_private)
        async with FullControllerClient(self.client.address, key) as approver:
            await approver.send(APPROVE_ATTEMPT("shop", attempt.number, body=request))
        return await self.ended(attempt.number)

    async def deploy_approved(self, services: dict[str, Any]) -> None:
        attempt = await self.approve(await self.push(services))
        assert attempt.state == "deployed", await self.log(attempt)

    async def log(self, attempt: DeployAttempt) -> str:
        return "\n".join((await self.client.send(GET_ATTEMPT("shop", attempt.number))).lines)

    async def env(self, app: str) -> dict[str, str]:
        return (await self.client.current_release(app)).env

    async def domains(self) -> set[str]:
        return {route.domain for route in await self.client.all_routes()} - {f"gitreceive.{DOMAIN}"}

    async def release_ids(self) -> dict[str, str]:
        return {app.name: app.release_id for app in await self.client.apps() if app.name.startswith("shop-")}

    async def token(self, grant: GrantInfo) -> str:
        new = NewToken(name=f"t{grant.role}{grant.app}", role=grant.role, team=grant.team, app=grant.app)
        return (await self.client.send(CREATE_TOKEN(body=replace(new, can_read_secrets=True)))).secret


@pytest.fixture
async def project(
    controller: ControllerDaemon, discovery: MemoryDiscovery, host: ComposeHost, probes: ScriptedProbes, tmp_path: Path
) -> AsyncIterator[ConnectedProject]:
    probes.answers = [AppProbe(url=RouteUrl(route_id="", url="http://shop.test"), status=200)]
    repository = ServedRepository(tmp_path / "repository", GIT.url)
    for name in ("web", "worker"):
        (repository.directory / name).mkdir(parents=True)
        (repository.directory / name / "Dockerfile").write_text(f"FROM {name}\n")
    repository.git("init", "--quiet", "--initial-branch=main")
    await controller.store.create_app(App(id="id-git", name="gitreceive", meta={"system": "true"}))
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY) as client:
        builds = FakeBuilds(client, host)
        builds.repository = repository
        await client.send(CREATE_TEAM(body=NewTeam(name="a")))
        await client.create_app(NewApp(name="shop", team="a"))
        new = NewSource(git=GIT, checkout=CheckoutOptions(files=("deploy.yaml",)))
        source = await client.send(SET_SOURCE("shop", body=new))
        assert source.webhook
        async with builds.serve(discovery):
            yield ConnectedProject(client, builds, repository, source.webhook.secret)
