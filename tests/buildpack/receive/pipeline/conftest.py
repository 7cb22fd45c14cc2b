"""Fixtures that run git-receive's pipeline against a real controller and a fake host, on virtual time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource, ProgressCallback
from buildpack.receive.setup.app_json import AppJson
from buildpack.types import BuildResult
from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.endpoints.artifacts import CREATE_ARTIFACT
from controller.model.releases import NewArtifact, Release
from hostd.types.images import ImageDefaults
from hostd.types.jobs import JobSpec
from tests.controller.client import FullControllerClient
from tests.controller.conftest import (  # noqa: F401 — fixtures and a hook
    PUSH_KEY,
    client,
    controller,
    discovery,
    host,
    probes,
    pytest_asyncio_loop_factories,
    short_dir,
    signer_in_process,
)
from tests.controller.fake_host import DIGEST, LAYERS, FakeHost
from tests.controller.probes import ScriptedProbes
from tests.rootfs.tars import file, tar_of
from tests.support.waiting import async_wait_until


class ProgressLines(list[str]):
    """A progress callback that records its lines."""

    async def __call__(self, line: str) -> None:
        self.append(line)


@pytest.fixture
def report() -> ProgressLines:
    return ProgressLines()


@pytest.fixture
async def push_client(controller: ControllerDaemon, probes: ScriptedProbes) -> AsyncIterator[ControllerClient]:  # noqa: F811
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", PUSH_KEY) as push_client:
        yield push_client


@pytest.fixture
async def app(client: FullControllerClient) -> App:  # noqa: F811
    return await client.create_app(NewApp(name="shop"))


@pytest.fixture
async def settings(client: FullControllerClient) -> BuildSettings:  # noqa: F811
    build, stack = [await client.create_artifact(NewArtifact(kind="image", layers=LAYERS)) for _ in range(2)]
    return BuildSettings(build_artifact=build.id, stack_artifact=stack.id)


def new_source(app: App, app_json: str = "", **fields: Any) -> BuildSource:
    async def content() -> AsyncIterator[bytes]:
        yield tar_of(file("app.json", app_json.encode()))

    return BuildSource(app=app, commit="a" * 40, branch="main", pusher="alice", content=content(), **fields)


async def next_job(fake_host: FakeHost) -> JobSpec:
    """Wait for a one-off job to run, and return its specification."""
    jobs = await async_wait_until(
        "a one-off job is running", lambda: [job for job in fake_host.up_jobs() if not job.spec.labels.get("type")]
    )
    spec: JobSpec = jobs[0].spec
    return spec


async def built_image(
    api: ControllerClient, processes: dict[str, str], postdeploy: str = "", boot_s: int = 1
) -> BuildOutput:
    image = ImageDefaults(entrypoint=("up-after", str(boot_s)), cmd=("default",), volumes=("/data",))
    result = BuildResult(buildpack="", processes=processes, image=image, image_digest=DIGEST)
    artifact = await api.send(CREATE_ARTIFACT(body=NewArtifact(kind="slug", layers=LAYERS, config=image)))
    return BuildOutput(result, artifact, {}, AppJson(postdeploy=postdeploy))


async def deploy_code(
    releaser: Releaser, source: BuildSource, output: BuildOutput, report: ProgressCallback
) -> Release:
    """Deploy a build, and return its release."""
    outcome = await releaser.deploy(source, output, report)
    release = await releaser.current_release(source.app)
    assert release is not None
    assert release.number == outcome.release_number
    return release


@pytest.fixture
async def builder(tmp_path: Path, push_client: ControllerClient, settings: BuildSettings) -> AsyncIterator[Builder]:
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": "0"}
    async with daemon.running(environment, "127.0.0.1") as port:
        blobstore = BlobClient(f"http://127.0.0.1:{port}", "key")
        blobstore.layer_url = "http://blobstore.discoverd/{}".format  # type: ignore[method-assign]  # as in a cluster
        yield Builder(push_client, blobstore, settings)
        assert not list(tmp_path.glob("temp/*"))
