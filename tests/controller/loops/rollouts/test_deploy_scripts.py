"""The release command and the postdeploy script decide whether a build is deployed, with a real controller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import NoReturn

import pytest

from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource
from buildpack.receive.setup.app_json import AppJson
from buildpack.types import BuildResult
from controller.model.apps import App, AppSetup, NewApp
from controller.model.errors import DeploymentFailed, NoRelease
from controller.model.releases import NewArtifact, Release
from hostd.errors import LaunchFailed
from hostd.types.jobs import JobSpec
from tests.buildpack.receive.pipeline.conftest import deploy_code
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY, new_release
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.waiting import async_wait_until

RELEASE_COMMAND, POSTDEPLOY_SCRIPT = "the release command", "the postdeploy script"
pytestmark = pytest.mark.parametrize("script", [RELEASE_COMMAND, POSTDEPLOY_SCRIPT], ids=["release", "postdeploy"])


@pytest.fixture
async def app(client: FullControllerClient) -> App:
    return await client.create_app(NewApp(name="example"))


async def deploy(client: FullControllerClient, app: App, script: str) -> Release:
    """Deploy a first build that has this script."""

    async def empty_archive() -> AsyncIterator[bytes]:
        yield b""

    async def discard_output(_: str) -> None:
        pass

    stack_id = (await new_release(client, app)).artifact_ids[0]
    settings = BuildSettings(build_artifact=stack_id, stack_artifact=stack_id)
    processes = {"worker": "work"} | ({"release": "migrate"} if script == RELEASE_COMMAND else {})
    output = BuildOutput(
        BuildResult(buildpack="", processes=processes),
        await client.create_artifact(NewArtifact(kind="slug", layers=LAYERS)),
        env={},
        app_json=AppJson(postdeploy="seed" if script == POSTDEPLOY_SCRIPT else ""),
    )
    source = BuildSource(app=app, commit="a" * 40, branch="main", pusher="", content=empty_archive())
    async with FullControllerClient(client.address, PUSH_KEY) as push_client:
        return await deploy_code(Releaser(push_client, settings), source, output, discard_output)


async def end_script(host: FakeHost, exit_status: int) -> None:
    await async_wait_until("the script is running", host.up_jobs)
    (job,) = host.up_jobs()
    host.end(job.spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)


async def assert_not_deployed(client: FullControllerClient, app: App) -> None:
    with pytest.raises(NoRelease):
        await client.current_release(app.id)
    assert not (await client.set_up_app(app.id, AppSetup())).is_postdeploy_done


async def test_script_that_cannot_start_prevents_the_deployment(
    client: FullControllerClient, host: FakeHost, app: App, script: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_launch(_: JobSpec) -> NoReturn:
        raise LaunchFailed("no layer", step="storage")

    monkeypatch.setattr(host, "_launch", fail_launch)
    with pytest.raises(DeploymentFailed, match=f"{script} failed: .*no layer"):
        await deploy(client, app, script)
    await assert_not_deployed(client, app)


async def test_script_that_fails_prevents_the_deployment(
    client: FullControllerClient, host: FakeHost, app: App, script: str
) -> None:
    with pytest.raises(DeploymentFailed, match=f"{script} exited with status 3"):
        await asyncio.gather(deploy(client, app, script), end_script(host, 3))
    await assert_not_deployed(client, app)


async def test_release_is_deployed_after_its_script_succeeds(
    client: FullControllerClient, host: FakeHost, app: App, script: str
) -> None:
    release, _ = await asyncio.gather(deploy(client, app, script), end_script(host, 0))
    assert (await client.current_release(app.id)).id == release.id
