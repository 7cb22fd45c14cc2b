"""Shared runtimes and base images, with a real controller and blob store. Each test acts as the jobs."""

from __future__ import annotations

import asyncio
import json
import platform
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline import build, shared
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.types import BuildOutput
from controller.blobstore.client import BlobClient
from controller.model.apps import App, NewApp
from controller.model.builds import PULL_COMMAND
from controller.model.deployments import NewDeployment
from controller.model.endpoints.artifacts import LIST_ARTIFACTS
from controller.model.releases import Artifact, NewRelease, ProcessType
from controller.model.shared_layers import RuntimeRequest, built_with
from discovery.wire.errors import Unavailable
from hostd.types.jobs import JobSpec
from tests.buildpack.receive.pipeline.conftest import ProgressLines, new_source, next_job
from tests.buildpack.receive.pipeline.jobs import DIGEST, IMAGE_FIELDS, LAYER_FIELDS, SLUG_FIELDS, finish_job
from tests.controller.blobstore.support import upload
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost
from tests.rootfs.ociimages import sha256_digest

PREFIX = "/opt/hostd/runtimes/node-24"
REQUEST = {"name": "node", "versions": ["24"]}
RUNTIME = {"request": REQUEST, "version": "24.1.0", "machine": platform.machine(), "prefix": PREFIX, "identity": "1"}
CHOICES = {"selection": "", "publishes_source": False, "has_other_python": True}
BASE = "private.test/base:1"
BASE_CONTENTS = (b"files", b"description")
NODE_DIGEST, BASE_DIGEST = sha256_digest(b"node"), sha256_digest(b"files")


@dataclass(frozen=True)
class JobScript:
    """A job prints `lines`, uploads `contents` as its layers, and then `result`. It fails if that is empty."""

    result: dict[str, Any] = field(default_factory=dict)
    contents: Sequence[bytes] = ()
    lines: Sequence[str] = ()


ASK_FOR_NODE = JobScript({"required_runtime": REQUEST})
PULL_NODE = JobScript({"runtime": RUNTIME}, [b"node"])
FAIL_TO_PULL = JobScript(lines=[" !     Failed to download Node.js from the npm registry", " !     A hint"])
BUILD_WITH_NODE = JobScript({**SLUG_FIELDS, "used_runtimes": [PREFIX], "released_runtimes": [PREFIX]})
ASK_FOR_BASE = JobScript({"required_images": [BASE]})
BUILD_ON_BASE = JobScript({**IMAGE_FIELDS, "used_images": [BASE]})


def pull_base(
    contents: Sequence[bytes] = BASE_CONTENTS, reference: str = BASE, *, is_private: bool = True
) -> JobScript:
    return JobScript({"base_image": {"reference": reference, "identity": "base", "is_private": is_private}}, contents)


@dataclass
class BuildDriver:
    """Runs builds. `specs` and `log` are those of the last one."""

    builder: Builder
    client: FullControllerClient
    host: FakeHost
    specs: list[JobSpec] = field(default_factory=list)
    log: ProgressLines = field(default_factory=ProgressLines)

    async def run(self, app: App, *scripts: JobScript, **source_fields: Any) -> BuildOutput:
        self.specs.clear()
        self.log.clear()
        source = new_source(app, "{}", **source_fields)
        building = asyncio.ensure_future(self.builder.build(source, self.log))
        try:
            for script in scripts:
                await self.act(script)
            return await building
        finally:
            building.cancel()

    async def act(self, script: JobScript) -> None:
        spec = await next_job(self.host)
        self.specs.append(spec)
        for line in script.lines:
            self.host.write_log(spec.id, line)
        for index, content in enumerate(script.contents):
            await upload(spec.env["LAYERS_URL"].replace("?", f"--{index}?"), content)
        if script.contents:
            layers = [{**LAYER_FIELDS, "digest": sha256_digest(content)} for content in script.contents]
            result = {"buildpack": "", "processes": {}, "layers": layers, **script.result}
            await upload(spec.env["RESULT_URL"], json.dumps(result).encode())
            await finish_job(self.host)
        else:
            await finish_job(self.host, 0 if script.result else 1, **script.result)

    async def release(self, app: App, output: BuildOutput) -> None:
        ids = self.builder.releaser.built_code(new_source(app), output).artifact_ids
        release = await self.client.create_release(
            app.id, NewRelease(artifact_ids=ids, processes={"worker": ProcessType()})
        )
        await self.client.create_deployment(app.id, NewDeployment(release_id=release.id))
        await asyncio.sleep(1)

    async def shared_artifacts(self) -> list[Artifact]:
        return await self.client.send(LIST_ARTIFACTS(query={"shared": "true"}))

    def can_read(self, digest: str) -> list[bool]:
        """Return for each job whether it had this layer."""
        return [digest in {layer.digest for layer in spec.all_layers} for spec in self.specs]


@pytest.fixture
def builds(builder: Builder, client: FullControllerClient, host: FakeHost) -> BuildDriver:
    return BuildDriver(builder, client, host)


@pytest.fixture
async def other_app(client: FullControllerClient) -> App:
    return await client.create_app(NewApp(name="other"))


@pytest.fixture
async def node_build(builds: BuildDriver, app: App) -> BuildOutput:
    return await builds.run(app, ASK_FOR_NODE, PULL_NODE, BUILD_WITH_NODE)


async def test_runtime_is_pulled_once_for_all_apps(
    builds: BuildDriver, node_build: BuildOutput, other_app: App
) -> None:
    pull = builds.specs[1]
    assert (pull.args, pull.volumes, "APP_ENV" in pull.env) == (PULL_COMMAND, (), False)
    assert builds.can_read(NODE_DIGEST) == [False, False, True]
    (runtime,) = await builds.shared_artifacts()
    output = await builds.run(other_app, BUILD_WITH_NODE)
    assert builds.can_read(NODE_DIGEST) == [True]
    assert output.runtime_ids == node_build.runtime_ids == (runtime.id,) == tuple(built_with(output.slug))
    await builds.release(other_app, output)
    assert (await builds.client.current_release(other_app.id)).artifact_ids[1:] == (runtime.id, output.slug.id)
    await builds.run(other_app, BUILD_WITH_NODE)
    assert builds.can_read(NODE_DIGEST) == [True]


async def test_runtime_that_another_build_has_stored_in_the_meantime_is_adopted(
    builds: BuildDriver, app: App, other_app: App
) -> None:
    late_build = await builds.builder.shared_artifacts(other_app, builds.log)
    await builds.run(app, ASK_FOR_NODE, PULL_NODE, BUILD_WITH_NODE)
    fetching = asyncio.ensure_future(late_build.fetch_runtime(RuntimeRequest(name="node", versions=("24",))))
    await builds.act(JobScript({"runtime": RUNTIME}, [b"the same files with other times"]))
    assert [layer.digest for layer in (await fetching).artifact.layers] == [NODE_DIGEST]


@pytest.mark.usefixtures("node_build")
@pytest.mark.parametrize("cause", ["age", "rebuild"])
async def test_stale_runtime_is_checked_again_and_reused_if_unchanged(
    builds: BuildDriver, app: App, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    if cause == "age":
        monkeypatch.setattr(shared, "RUNTIME_CHECK_INTERVAL_S", 60)
        await asyncio.sleep(61)
    await builds.run(app, ASK_FOR_NODE, JobScript({"runtime": RUNTIME}), BUILD_WITH_NODE, is_rebuild=cause == "rebuild")
    assert (builds.specs[1].env["KNOWN_IDENTITIES"], builds.can_read(NODE_DIGEST)) == ("1", [False, False, True])
    await builds.run(app, BUILD_WITH_NODE)
    assert builds.can_read(NODE_DIGEST) == [True]


async def test_failed_download_is_passed_to_the_build_and_leaves_nothing(
    builds: BuildDriver, app: App, tmp_path: Path
) -> None:
    with pytest.raises(AppBuildFailed):
        await builds.run(app, ASK_FOR_NODE, FAIL_TO_PULL, JobScript())
    (failure,) = json.loads(builds.specs[2].env["SHARED_LAYERS"])["failures"]
    assert (failure["message"], failure["hint"]) == ("Failed to download Node.js from the npm registry", "A hint")
    assert (await builds.shared_artifacts(), list(tmp_path.glob("sha256/*/*"))) == ([], [])


async def test_stored_runtime_is_used_if_its_source_fails(
    builds: BuildDriver, app: App, node_build: BuildOutput
) -> None:
    output = await builds.run(app, ASK_FOR_NODE, FAIL_TO_PULL, BUILD_WITH_NODE, is_rebuild=True)
    assert output.runtime_ids == node_build.runtime_ids
    assert any("from the npm registry. Using the stored node 24.1.0" in line for line in builds.log)


@pytest.mark.usefixtures("node_build")
async def test_lost_runtime_is_pulled_again(builds: BuildDriver, app: App, tmp_path: Path) -> None:
    next(tmp_path.glob(f"sha256/*/{NODE_DIGEST.removeprefix('sha256:')}")).unlink()
    await builds.run(app, ASK_FOR_NODE, PULL_NODE, BUILD_WITH_NODE)
    assert (builds.specs[1].env["KNOWN_IDENTITIES"], builds.can_read(NODE_DIGEST)) == ("", [False, False, True])


@pytest.mark.parametrize("is_private", [False, True])
async def test_only_a_public_image_of_the_same_app_is_mounted_without_a_pull_job(
    builds: BuildDriver, app: App, other_app: App, is_private: bool
) -> None:
    output = await builds.run(app, ASK_FOR_BASE, pull_base(is_private=is_private), BUILD_ON_BASE, has_dockerfile=True)
    await builds.release(app, output)
    await builds.run(app, BUILD_ON_BASE, has_dockerfile=True)
    assert builds.can_read(BASE_DIGEST) == [not is_private]
    with pytest.raises(AppBuildFailed, match="failed to pull the image"):
        await builds.run(other_app, ASK_FOR_BASE, JobScript(), has_dockerfile=True)
    assert builds.can_read(BASE_DIGEST) == [False, False]
    await builds.run(other_app, ASK_FOR_BASE, pull_base((), is_private=is_private), BUILD_ON_BASE, has_dockerfile=True)
    assert (builds.can_read(BASE_DIGEST), len(await builds.shared_artifacts())) == ([False, False, True], 1)


@pytest.mark.parametrize(
    ("reference", "known"), [("private.test/base:2", "base"), ("private.test/other:1", ""), ("evil.test/base:1", "")]
)
async def test_digest_is_known_only_within_its_repository(
    builds: BuildDriver, app: App, other_app: App, reference: str, known: str
) -> None:
    await builds.run(app, ASK_FOR_BASE, pull_base(), BUILD_ON_BASE, has_dockerfile=True)
    with pytest.raises(AppBuildFailed):
        await builds.run(other_app, JobScript({"required_images": [reference]}), JobScript(), has_dockerfile=True)
    assert (builds.specs[1].env["KNOWN_IDENTITIES"], builds.specs[1].env["KNOWN_LAYERS"]) == (known, "")


@pytest.mark.usefixtures("node_build")
async def test_hostile_result_neither_creates_nor_obtains_a_shared_artifact(
    builds: BuildDriver, app: App, other_app: App
) -> None:
    await builds.run(app, ASK_FOR_BASE, pull_base(), BUILD_ON_BASE, has_dockerfile=True)
    artifacts = await builds.shared_artifacts()
    claims = {**BUILD_ON_BASE.result, **PULL_NODE.result, **pull_base().result}
    claims |= {"used_runtimes": [PREFIX, "/"], "released_runtimes": [PREFIX, "/"]}
    output = await builds.run(other_app, JobScript(claims), has_dockerfile=True)
    assert (output.runtime_ids, built_with(output.slug), output.slug.id.startswith("shared")) == ((), [], False)
    assert not any(key.startswith("shared") for key in output.slug.meta)
    foreign = [{**LAYER_FIELDS, "digest": BASE_DIGEST}]
    for fields in ({"layers": foreign}, {"digest": NODE_DIGEST}, {**SLUG_FIELDS, "dependency_layers": foreign}):
        with pytest.raises(AppBuildFailed, match=r"does not match|ended without"):
            await builds.run(other_app, JobScript(fields), has_dockerfile=True)
    assert await builds.shared_artifacts() == artifacts


@pytest.mark.usefixtures("node_build")
async def test_restarts_are_bounded_and_their_common_lines_are_reported_once(
    builds: BuildDriver, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "_RUNS_MAX", 3)
    lines = ["-----> Node.js app detected", " !     A warning", "-----> Installing"]
    scripts = [JobScript(ASK_FOR_NODE.result, lines=lines[:2]), JobScript(ASK_FOR_NODE.result, lines=lines)]
    with pytest.raises(AppBuildFailed, match="still asked for other layers"):
        await builds.run(app, *scripts, scripts[1])
    assert [line for line in builds.log if line in lines] == lines


@pytest.mark.parametrize(
    ("choices", "is_mounted"),
    [(None, True), ({"has_other_python": False}, False), ({}, True), ({"has_sqlite_icu": True}, False)],
)
async def test_previous_slug_is_mounted_only_if_its_kind_of_sqlite_is_unrecorded(
    builds: BuildDriver, app: App, choices: dict[str, bool] | None, is_mounted: bool
) -> None:
    recorded = None if choices is None else {**CHOICES, **choices}
    await builds.release(app, await builds.run(app, JobScript({**SLUG_FIELDS, "choices": recorded})))
    await builds.run(app, JobScript(SLUG_FIELDS))
    (spec,) = builds.specs
    mounted = {mount.path: mount.layers[-1].digest for mount in spec.image_mounts or ()}
    assert mounted == ({spec.env["PREVIOUS_SLUG_DIR"]: DIGEST} if is_mounted else {})
    assert json.loads(spec.env["PREVIOUS_BUILD"]).get("has_sqlite_icu") == (choices or {}).get("has_sqlite_icu")


async def test_build_fails_if_the_slug_with_the_kind_of_sqlite_is_unreachable(
    builds: BuildDriver, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("the S3 bucket cannot be used")

    await builds.release(app, await builds.run(app, JobScript({**SLUG_FIELDS, "choices": CHOICES})))
    monkeypatch.setattr(BlobClient, "find", fail)
    with pytest.raises(Unavailable):
        await builds.run(app)
