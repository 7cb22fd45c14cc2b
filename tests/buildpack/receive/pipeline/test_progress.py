"""What a deploy says while a step is silent or verbose, at its end, and after its job was stopped."""

from __future__ import annotations

import asyncio
import io

import pytest
from msgspec.structs import replace

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.build_log import BuildLogRelay
from buildpack.receive.pipeline.jobs import JobRunner
from buildpack.receive.pipeline.progress import deploy_progress
from buildpack.receive.pipeline.types import BuildSettings, BuildSource, ProgressCallback
from buildpack.receive.remote.api import _events
from buildpack.receive.remote.deploys import BuildOrder, file_chunks
from controller.model.apps import App
from controller.model.builds import BuildOutcome
from controller.model.endpoints.jobs import STOP_JOB
from controller.model.jobs import AppJob, NewJob
from hostd.errors import JobEvicted
from tests.buildpack.receive.pipeline.conftest import ProgressLines, next_job
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost


async def test_each_silence_names_its_step_until_the_deploy_ends(report: ProgressLines) -> None:
    script = {"-----> Installing...": 7, "a": 7, "b": 25, "     | [1/2] STEP 2/3: RUN make": 100}
    async with deploy_progress(report) as relay:
        for line, silence_s in script.items():
            await relay(line)
            await asyncio.sleep(silence_s)
    await asyncio.sleep(60)
    assert [line.strip() for line in report if line not in script] == [
        "Still working (22 s): Installing",
        "Still working (38 s): Installing",
        "Still working (32 s): STEP 2/3: RUN make",
        "Still working (92 s): STEP 2/3: RUN make",
    ]


@pytest.mark.parametrize("ending", [[], [" !     To fix it, run: x"]])
async def test_warnings_are_repeated_after_the_result(report: ProgressLines, ending: list[str]) -> None:
    lines = [" !     a", "-----> Step", " !     a", "=====> Application deployed", "       URL"]
    async with deploy_progress(report) as relay:
        for line in lines + ending:
            await relay(line)
    assert list(report) == [*lines, " !     a", *ending]


@pytest.mark.parametrize("exit_status", [0, 1])
async def test_long_output_is_folded_unless_it_ends_the_build(
    app: App, report: ProgressLines, exit_status: int
) -> None:
    packages = [f"     | + package{number}" for number in range(500)]
    crash = ["     | TypeError: a", "     |     at f (/app/a.js:1)", "     |     at g (/app/node_modules/b.js:1)"]
    ending = [" !     It failed", " !     Use: flynn env set A=1", "hostd: ended with exit status 1"] * exit_status
    source = BuildSource(app=app, commit="c" * 40, branch="main", pusher="me", content=file_chunks(io.BytesIO()))
    relay = BuildLogRelay(source, report)
    for line in ["-----> A", *packages, " !     Warning", "-----> B", "     | short", "-----> C", *crash, *ending]:
        await relay(line)
    job = AppJob(id="j", app_id=app.id, release_id="", type="", host_id="h", state="down", exit_status=exit_status)
    if exit_status:
        with pytest.raises(AppBuildFailed) as caught:
            await relay.check(job)
        assert caught.value.hint.startswith("It failed\nUse: flynn env set A=1 && git push")
    else:
        await relay.check(job)
    shown = ["-----> A", " !     Warning", "-----> B", "     | short", "-----> C", *crash[: 2 * exit_status]]
    assert list(report) == [*shown, f"       The whole build log: flynn -a {app.name} log -j j"]


async def test_deploy_through_the_api_reports_silences() -> None:
    async def deploy(_: ProgressCallback) -> BuildOutcome:
        return await asyncio.sleep(10, BuildOutcome(commit=""))

    lines = [line.strip() async for event in _events(BuildOrder("id", "ann"), deploy) for line in event.lines]
    assert lines == ["Still working (8 s): Preparing the deploy"]


async def test_stopped_job_is_not_blamed_on_the_app(
    client: FullControllerClient, host: FakeHost, app: App, settings: BuildSettings, report: ProgressLines
) -> None:
    async def stop() -> None:
        await client.send(STOP_JOB(app.id, (await next_job(host)).id))

    request = NewJob(args=("build",), artifact_ids=(settings.build_artifact,), inherits_env=False, is_detached=True)
    with pytest.raises(AppBuildFailed, match="was stopped on request"):
        await asyncio.gather(JobRunner(client, timeout_s=60).run(app, request, report), stop())


async def test_evicted_build_names_the_cause(app: App, report: ProgressLines) -> None:
    source = BuildSource(app=app, commit="c" * 40, branch="main", pusher="me", content=file_chunks(io.BytesIO()))
    job = AppJob(id="j", app_id=app.id, release_id="", type="", host_id="h", state="down", exit_status=137)
    evicted = replace(job, error="evicted because memory ran out", error_code=JobEvicted.code)
    with pytest.raises(AppBuildFailed, match="the build was evicted because memory ran out"):
        await BuildLogRelay(source, report).check(evicted)
