"""What a deploy says while a step is silent, and after its job was stopped."""

from __future__ import annotations

import asyncio

import pytest

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.jobs import JobRunner
from buildpack.receive.pipeline.progress import deploy_progress
from buildpack.receive.pipeline.types import BuildSettings, ProgressCallback
from buildpack.receive.remote.api import _events
from controller.model.apps import App
from controller.model.builds import BuildOutcome
from controller.model.endpoints.jobs import STOP_JOB
from controller.model.jobs import NewJob
from tests.buildpack.receive.pipeline.conftest import ProgressLines, next_job
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost


async def test_each_silence_names_its_step_until_the_deploy_ends(report: ProgressLines) -> None:
    script = {"-----> Installing...": 7, "a": 7, "b": 17, "       [1/2] STEP 2/3: RUN make": 9}
    async with deploy_progress(report) as relay:
        for line, silence_s in script.items():
            await relay(line)
            await asyncio.sleep(silence_s)
    await asyncio.sleep(60)
    assert [line.strip() for line in report if line not in script] == [
        "Still working (22 s): Installing",
        "Still working (30 s): Installing",
        "Still working (8 s): STEP 2/3: RUN make",
    ]


async def test_deploy_through_the_api_reports_silences() -> None:
    async def deploy(_: ProgressCallback) -> BuildOutcome:
        return await asyncio.sleep(10, BuildOutcome(commit=""))

    lines = [line.strip() async for event in _events(deploy) for line in event.lines]
    assert lines == ["Still working (8 s): Preparing the deploy"]


async def test_stopped_job_is_not_blamed_on_the_app(
    client: FullControllerClient, host: FakeHost, app: App, settings: BuildSettings, report: ProgressLines
) -> None:
    async def stop() -> None:
        await client.send(STOP_JOB(app.id, (await next_job(host)).id))

    request = NewJob(args=("build",), artifact_ids=(settings.build_artifact,), inherits_env=False, is_detached=True)
    with pytest.raises(AppBuildFailed, match="was stopped on request"):
        await asyncio.gather(JobRunner(client, timeout_s=60).run(app, request, report), stop())
