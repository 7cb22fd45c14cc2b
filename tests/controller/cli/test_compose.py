"""`flynn compose`, the dashboard's deployer and `flynn apply` of an image, against a real controller and store.

Stand-ins replace Docker Compose, so the files are in its canonical form, and git-receive, which pulls the images.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from starlette.responses import Response

from buildpack.receive.pipeline import images
from controller.cli import unattended
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.builds import BuildEvent, BuildOutcome, NewBuild
from controller.model.deployments import NewDeployment
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.server.changes.appconfig.creation import ControllerAccess, CreationOrder, CreationResult
from controller.state.builds import BUILD_SERVICE
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid
from discovery.wire.http import server
from discovery.wire.tls.certificates import create_self_signed
from tests.controller.cli import test_integration
from tests.controller.cli.scripted import rows
from tests.controller.cli.test_integration import AsyncFlynnRunner
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY
from tests.controller.fake_host import DIGEST, LAYERS, FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time

flynn, real_controller = test_integration.flynn, test_integration.real_controller
COMPOSE_SCRIPT = '#!/bin/sh\n[ "$1" = version ] && echo Docker Compose version 2 || cat compose.yaml\n'


class TaskHost(FakeHost):
    """A host whose attached jobs exit at once. `tasks` has the process types that were up during each."""

    task_status = 0
    tasks: list[list[str]]

    async def attach(self, request: server.RequestContext) -> Response:
        self.end(request.path["id"], status="done", exit_status=self.task_status)
        self.tasks.append([job.spec.labels["type"] for job in self.up_jobs()])
        async with server.open_websocket(request) as websocket:
            await websocket.send_bytes(frames.encode(frames.ExitFrame(self.task_status)))
        return server.RESPONSE_SENT


@pytest.fixture
async def host(discovery: MemoryDiscovery) -> AsyncIterator[TaskHost]:
    host = TaskHost("one", discovery.directory, discovery.address)
    host.tasks = []
    async with host.serve(), host.register():
        yield host


@pytest.fixture
async def client(
    real_controller: ControllerDaemon,
    discovery: MemoryDiscovery,
    host: TaskHost,
    home: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[FullControllerClient]:
    """A client of a cluster that can pull every image except `missing`."""
    client = FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY)

    async def deploy(app_id: str, build: NewBuild) -> AsyncIterator[BuildEvent]:
        if build.image_reference == "missing":
            raise Invalid("no such image")
        staged = await client.staged_release(app_id, build.staged_release_id)
        artifact = await client.create_artifact(NewArtifact(kind="image", layers=LAYERS))
        meta, processes = (
            images.release_meta(build.image_reference, DIGEST),
            staged.processes or {"web": ProcessType(args=("serve",))},
        )
        new = NewRelease(artifact_ids=(artifact.id,), env=staged.env, processes=processes, meta=meta)
        deployment = await client.create_deployment(
            app_id, NewDeployment(release_id=(await client.create_release(app_id, new)).id)
        )
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"
        yield BuildEvent(outcome=BuildOutcome())

    async def handle(request: server.RequestContext) -> Response | None:
        return await server.send_events(request, deploy(request.path["app"], request.body)) if request.body else None

    (home / "docker-compose").write_text(COMPOSE_SCRIPT)
    (home / "docker-compose").chmod(0o755)
    monkeypatch.setenv("PATH", f"{home}:{os.environ['PATH']}")
    sleep = time.sleep  # Skip the long wait in which the command checks that the jobs stay up.
    monkeypatch.setattr(time, "sleep", lambda delay_s: sleep(delay_s if delay_s < 1 else 0))
    endpoints = [
        server.Endpoint("GET", "/ready", handle, ""),
        server.Endpoint("POST", "/apps/{app}/builds", handle, "", request=NewBuild),
    ]
    async with (
        client,
        server.listen_tcp(server.application("git-receive", "1", endpoints), "127.0.0.1", 0) as port,
        Services(discovery.address) as services,
    ):
        await services.register(
            Instance(service=BUILD_SERVICE, id="one", host="127.0.0.1", port=port), lease=host.lease
        )
        yield client


def compose_file(**services: dict[str, Any]) -> str:
    defaults = {"image": "app:1", "entrypoint": ["serve"]}
    text = json.dumps({"name": "shop", "services": {name: defaults | service for name, service in services.items()}})
    Path("compose.yaml").write_text(text)
    return text


async def app_names(client: FullControllerClient) -> list[str]:
    return sorted(app.name for app in await client.apps())


async def test_project_is_deployed_once_stopped_and_deleted(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: TaskHost
) -> None:
    await client.create_app(NewApp(name="unrelated"))
    compose_file(api={"depends_on": {"queue": {}}}, queue={"image": "queue:1"})
    assert "+ shop-api from app:1" in (await flynn("compose", "-p", "shop", "up", code=64)).out
    assert await app_names(client) == ["unrelated"]
    assert sorted(rows((await flynn("compose", "up", "-y")).out)[-2:]) == ["shop-api|running", "shop-queue|running"]
    assert "pull app:1 again" in (await flynn("compose", "up", "--pull", "--dry-run")).out
    assert [spec.labels["app_name"] for spec in host.starts] == ["shop-queue", "shop-api"]

    for options in (["-v", "-p", "shop"], ["-y", "-p", ""]):
        await flynn("compose", "down", *options, code=64)
    await flynn("compose", "down", "-y")
    assert host.stops == [spec.id for spec in reversed(host.starts)]
    await flynn("compose", "down", "-v", "-y")
    assert await app_names(client) == ["unrelated"]
    assert "shop-api" in (await flynn("trash")).out


async def test_project_with_a_missing_image_or_a_port_conflict_leaves_no_app(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: TaskHost
) -> None:
    ports = {"ports": [{"target": 53, "published": "5353", "protocol": "udp"}]}
    compose_file(a=ports, b=ports | {"image": "other"})
    assert "5353/udp is published by several services" in (await flynn("compose", "up", "-y", code=64)).err
    compose_file(a={}, b={"image": "missing"})
    assert "no such image" in (await flynn("compose", "up", "-y", code=64)).err
    assert (await app_names(client), host.starts) == ([], [])
    await flynn("compose", "down", "-y", code=66)


@pytest.mark.usefixtures("client")
async def test_service_runs_new_code_only_after_its_migration_has_succeeded(
    flynn: AsyncFlynnRunner, host: TaskHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(image: str) -> None:
        depends_on = {"migrate": {"condition": "service_completed_successfully"}}
        shared = {"image": image, "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}  # one app
        compose_file(api=shared | {"depends_on": depends_on}, migrate=shared | {"command": ["migrate"]})

    set_handler = signal.signal
    for name in ("signal", "set_wakeup_fd"):  # The command does not run in the main thread.
        monkeypatch.setattr(signal, name, lambda *_, **__: -1)
    write("app:1")
    await flynn("compose", "up", "-y")
    assert (await flynn("compose", "up")).out.startswith("No changes to shop\n")
    write("missing")
    await flynn("compose", "up", "-y", code=64)
    assert (host.tasks, len(host.up_jobs())) == ([[]], 1)
    write("app:2")
    host.task_status = 3
    assert "migrate exited with status 3" in (await flynn("compose", "up", "-y", code=1)).err
    assert (host.tasks, host.up_jobs()) == ([[], []], [])
    monkeypatch.setattr(signal, "signal", set_handler)  # asyncio restores its handler before the fixtures end.


async def test_dashboard_deploys_only_a_confirmed_plan_and_sets_variables_only_with_the_code(
    flynn: AsyncFlynnRunner, client: FullControllerClient, home: Path
) -> None:
    (home / "ca.pem").write_bytes(create_self_signed("CA", ["ca.test"]).certificate_pem)
    headers = {"Authorization": "Basic " + base64.b64encode(f":{KEY}".encode()).decode()}
    access = ControllerAccess(url=client.address, ca_file="ca.pem", headers=headers)

    async def carry_out(order: CreationOrder) -> CreationResult:
        with real_time():
            return await asyncio.to_thread(unattended._carry_out, access, order)  # `main` limits its process.

    await flynn("team", "create", "sales")
    order = CreationOrder(name="shop", team="sales", compose_file=compose_file(api={}), confirmed_plan="outdated")
    plan = (await carry_out(order)).plan
    assert (plan.splitlines()[0], await app_names(client)) == ("+ shop-api from app:1", [])
    refused = await carry_out(
        replace(order, compose_file='{"include": [], ' + order.compose_file[1:], confirmed_plan=plan)
    )
    assert (len(refused.refusals), await app_names(client)) == (1, [])
    assert await carry_out(replace(order, confirmed_plan=plan)) == CreationResult(urls={"shop-api": ""})
    assert (await client.app("shop-api")).team_id

    app = await client.create_app(NewApp(name="blog"))
    failed = await carry_out(CreationOrder(app_id=app.id, variables="A=1", build=NewBuild(image_reference="missing")))
    deployed = await carry_out(CreationOrder(app_id=app.id, variables="B=2", build=NewBuild(image_reference="app:1")))
    assert (failed.error, [*deployed.urls]) == ("no such image", ["blog"])
    assert (await client.current_release("blog")).env == {"B": "2"}


async def test_apply_changes_nothing_if_the_new_image_cannot_be_pulled(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    document = {
        "source": {"image": "app:1"},
        "env": {"A": "1"},
        "processes": {"mail": {"count": 1, "entrypoint": ["serve"]}},
    }
    Path("flynn.yaml").write_text(json.dumps(document))
    await flynn("apply", "-y")
    app = await client.app("example")
    assert (await client.current_release("example")).env == {"A": "1"}
    links = [{"hostname": "api", "port": 80, "service": "api-web"}]
    Path("flynn.yaml").write_text(json.dumps(document | {"source": {"image": "missing"}, "links": links}))
    await flynn("apply", "-y", code=64)
    assert await client.apps() == [app]
