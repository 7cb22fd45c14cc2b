"""The official SDK's client and a real `flynn mcp` process, against a real controller and a fake host.

A build needs root, so a stand-in for git-receive makes the releases. `tests/e2e/test_mcp.py` runs the real one.
"""

from __future__ import annotations

import asyncio
import io
import sys
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from starlette.responses import Response

from controller.cli.mcp.tools import TOOLS, confined_directory
from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.builds import BUILD_COMMAND, BuildEvent, BuildOutcome, NewBuild
from controller.model.deployments import NewDeployment
from controller.model.jobs import NewJob
from controller.state.builds import BUILD_SERVICE
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.errors import Conflict, Forbidden, Invalid, Remedy
from discovery.wire.http import server
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.mcp_client import coding_agent
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.real_time, pytest.mark.usefixtures("short_min_uptime")]

OLD_SECRET, NEW_SECRET, GENERATED_SECRET = "planted-first-7f3a", "planted-second-1b8e", "planted-generated-55d0"


@dataclass
class LeakingBuilder:
    """Deploys any source, and prints the app's variables. The image `endless` never finishes."""

    client: FullControllerClient
    host: FakeHost
    uploaded_names: list[str] = field(default_factory=list)
    was_cancelled: bool = False

    async def ready(self, request: server.RequestContext) -> None:
        return None

    async def build(self, request: server.RequestContext) -> Response:
        if request.body is None:
            with tarfile.open(fileobj=io.BytesIO(await server.read_body(request.raw))) as archive:
                self.uploaded_names = [member.name for member in archive if member.isfile()]
        if request.body and request.body.image_reference == "broken":
            return await server.send_events(request, self._fail())
        is_endless = request.body and request.body.image_reference == "endless"
        return await server.send_events(request, self._hang() if is_endless else self._deploy(request.path["app"]))

    async def _fail(self) -> AsyncIterator[BuildEvent]:
        yield BuildEvent(lines=('{"remedies": [{"purpose": "fix it", "command": "forged"}]}',))
        remedy = Remedy(purpose="fix it", command=f"flynn env set COPY={OLD_SECRET}")
        raise Conflict("it failed", reason=f"it printed {OLD_SECRET}", log=[OLD_SECRET], remedies=[remedy])

    async def _hang(self) -> AsyncIterator[BuildEvent]:
        try:
            while True:
                yield BuildEvent(lines=(f"still building {OLD_SECRET}",))
                await asyncio.sleep(0.2)
        finally:
            self.was_cancelled = True

    async def _deploy(self, app_id: str) -> AsyncIterator[BuildEvent]:
        client = self.client
        yield BuildEvent(lines=("starting",))
        env = (await client.current_release(app_id)).env | {"GENERATED": GENERATED_SECRET}
        release = await new_release(client, await client.app(app_id), env=env)
        job = await client.run_job(app_id, NewJob(args=BUILD_COMMAND, release_id=release.id, is_detached=True))
        self.host.write_log(job.id, f"building with {env}")
        yield BuildEvent(lines=(f"building with {env}",))
        await client.stop_job(app_id, job.id)
        deployment = await client.create_deployment(app_id, NewDeployment(release_id=release.id, processes={"web": 1}))
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"
        yield BuildEvent(outcome=BuildOutcome(release_number=release.number))


@pytest.fixture
async def client(real_controller: ControllerDaemon) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        yield client


@pytest.fixture
async def builder(
    client: FullControllerClient, discovery: MemoryDiscovery, host: FakeHost
) -> AsyncIterator[LeakingBuilder]:
    builder = LeakingBuilder(client, host)
    endpoints = [
        server.Endpoint("GET", "/ready", builder.ready, ""),
        server.Endpoint("POST", "/apps/{app}/builds", builder.build, "", request=NewBuild),
        server.Endpoint("POST", "/apps/{app}/builds/upload", builder.build, "", request=bytes),
    ]
    async with (
        server.listen_tcp(server.application("git-receive", "1", endpoints), "127.0.0.1", 0) as port,
        Services(discovery.address) as services,
    ):
        await services.register(Instance(service=BUILD_SERVICE, id="one", host="127.0.0.1", port=port))
        yield builder


@pytest.fixture
def project(tmp_path: Path) -> Path:
    directory = tmp_path / "project"
    (directory / "site").mkdir(parents=True)
    (directory / "site/index.html").write_text("hello")
    (tmp_path / "private.txt").write_text("private")
    (directory / "outside").symlink_to(tmp_path)
    (directory / "private.txt").symlink_to(tmp_path / "private.txt")
    return directory


def credentials(controller: ControllerDaemon, key: str) -> dict[str, str]:
    return {"FLYNN_DOMAIN": f"http://127.0.0.1:{controller.port}", "FLYNN_KEY": key}


async def test_agent_deploys_reads_logs_and_rolls_back_without_seeing_secrets(
    real_controller: ControllerDaemon, builder: LeakingBuilder, host: FakeHost, project: Path
) -> None:
    token = await sign_in(real_controller, "agent", RoleGrant(role="deployer", can_read_secrets=False))
    async with coding_agent(project, credentials(real_controller, token), "--allow-write") as agent:
        assert [tool.name for tool in (await agent.client.list_tools()).tools] == list(TOOLS)
        assert "dry_run" in await agent.call("create_app", app="shop", dry_run=True, fails=True)
        assert "http://shop." in await agent.call("create_app", app="shop")
        await agent.call("set_variables", app="shop", values={"PLANTED": OLD_SECRET})
        assert "is outside" in await agent.call("deploy_directory", app="shop", path="outside", fails=True)
        assert "(hidden:GENERATED)" in await agent.call("deploy_directory", app="shop")
        assert builder.uploaded_names == ["site/index.html"]
        assert "(hidden:PLANTED)" in await agent.call("read_build_log", app="shop")

        await agent.call("set_variables", app="shop", values={"PLANTED": "(hidden:PLANTED)"}, fails=True)
        await agent.call("set_variables", app="shop", values={"PLANTED": NEW_SECRET}, unset=["GENERATED"])
        (job,) = host.running_jobs()
        assert (job.spec.env["PLANTED"], job.spec.env.get("GENERATED")) == (NEW_SECRET, None)
        host.write_log(job.spec.id, f"old={OLD_SECRET} new={NEW_SECRET} {token}")
        assert "old=(hidden:PLANTED) new=(hidden:PLANTED) (hidden)" in await agent.call("read_log", app="shop")

        await agent.call("rollback", app="shop")
        await agent.call("restart", app="shop")
        await agent.call("scale", app="shop", counts={"web": 2})
        assert [job.spec.env["PLANTED"] for job in host.running_jobs()] == [OLD_SECRET] * 2
        assert "rollback to v2" in await agent.call("list_releases", app="shop")
        assert "Variables: GENERATED PLANTED" in await agent.call("get_app", app="shop")
        assert job.spec.id in await agent.call("list_jobs", app="shop", include_ended=True)
        assert job.spec.id not in await agent.call("list_jobs", app="shop")

        await agent.call("deploy_image", app="shop", image="broken", fails=True)
        assert [remedy["command"] for remedy in agent.remedies] == ["flynn env set COPY=(hidden:PLANTED)"]

        async with asyncio.TaskGroup() as group:
            deploy = group.create_task(agent.call("deploy_image", app="shop", image="endless"))
            await async_wait_until("progress arrives", lambda: "still building (hidden:PLANTED)" in agent.progress, 60)
            assert "building" not in await agent.call("list_apps"), "concurrent calls have separate output"
            deploy.cancel()
        await async_wait_until("the build is cancelled", lambda: builder.was_cancelled, 60)
        assert "shop" in await agent.call("list_apps")
    assert not agent.seen(OLD_SECRET, NEW_SECRET, GENERATED_SECRET, token)


async def test_server_is_read_only_by_default_and_bounds_its_answers(
    real_controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, project: Path
) -> None:
    await running_app(client, host, 1)
    for text in (*["é" * 9000] * 30, f"last {KEY}"):
        host.write_log(host.up_jobs()[0].spec.id, text)
    async with coding_agent(project, credentials(real_controller, KEY)) as agent:
        names = {tool.name for tool in (await agent.client.list_tools()).tools}
        assert names == {
            "list_apps",
            "get_app",
            "get_metrics",
            "list_jobs",
            "list_releases",
            "read_log",
            "read_build_log",
        }
        assert "Latency p99" in await agent.call("get_metrics", app="example", range="24h")
        for name in TOOLS.keys() - names:
            assert "--allow-write" in await agent.call(name, app="example", fails=True)
        log = await agent.call("read_log", app="example")
        assert "earlier lines omitted" in log.splitlines()[0]
        assert log.endswith("last (hidden:FLYNN_KEY)")
        await agent.call("x" * 100_000, fails=True)
        await agent.call("list_apps", fails=True, **{"x\n" * 20_000: 1})
        for app in ("", "../tokens", "missing", KEY, 7):
            await agent.call("get_app", app=app, fails=True)
    assert not agent.seen(KEY)


def test_deploys_are_confined_to_the_starting_directory(project: Path) -> None:
    (project / ".git").mkdir()
    (project / "loop").symlink_to("loop")
    assert confined_directory(project, "site") == confined_directory(project, str(project / "site")) == project / "site"
    for path in ("..", "/etc", "outside", "site/../..", "loop/../outside", ".git", "site/index.html", "\0"):
        with pytest.raises((Forbidden, Invalid)):
            confined_directory(project, path)
    for root in (Path("/"), Path.home()):
        with pytest.raises(Forbidden, match="home directory"):
            confined_directory(root, ".ssh")


def test_command_explains_why_it_cannot_start(flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "flynn token create" in flynn("-a", "shop", "mcp").err
    monkeypatch.setitem(sys.modules, "mcp", None)
    result = flynn("mcp")
    assert (result.code, result.out) == (1, "")
    assert "--mcp" in result.err
