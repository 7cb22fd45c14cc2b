"""The conditions under which git-receive's key may build, deploy and delete, tested against a real controller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource
from buildpack.types import BuildResult
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, NewApp
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND, BuiltCode, NewCodeDeploy, RegistryChange
from controller.model.deployments import NewDeployment
from controller.model.endpoints.artifacts import LIST_ARTIFACTS, UNPACK_LAYERS
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.builds import DEPLOY_CODE
from controller.model.endpoints.changes import WATCH_CHANGE
from controller.model.jobs import POSTDEPLOY_PURPOSE, NewJob
from controller.model.releases import RELEASE_COMMAND, STAGED_ON_META_KEY, NewArtifact, ProcessType
from controller.server.pulls import registry_files
from controller.server.registries import change_registry
from discovery.wire.errors import Forbidden, Invalid
from hostd.types.images import ImageMount, LayerRef
from hostd.types.volumes import VolumeMount
from tests.buildpack.receive.pipeline.conftest import deploy_code
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY, new_release, next_release, running_app
from tests.controller.fake_host import DIGEST, FakeHost
from tests.controller.probes import ScriptedProbes

LAYERS = (LayerRef(digest=DIGEST, size_bytes=1),)


def new_build_job(artifact_ids: tuple[str, ...]) -> NewJob:
    return NewJob(
        args=BUILD_COMMAND,
        inherits_env=False,
        artifact_ids=artifact_ids,
        is_detached=True,
        volumes=(VolumeMount(name="build-cache", path="/cache"),),
        labels={"purpose": "build"},
    )


@pytest.fixture
async def push_client(controller: ControllerDaemon) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", PUSH_KEY) as client:
        yield client


async def test_push_key_deploys_code_and_keeps_the_settings(
    client: FullControllerClient, push_client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    web = ProcessType(args=("old",), volumes=(VolumeMount(name="data", path="/data"),))
    first_release = await new_release(client, app, processes={"web": web}, env={"A": "b"})
    await client.create_deployment(app.id, NewDeployment(release_id=first_release.id))
    slug = await push_client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))
    result = BuildResult(buildpack="", processes={"web": "a", "worker": "b"}, digest="", size_bytes=1, media_type="")
    settings = BuildSettings(build_artifact=first_release.artifact_ids[0], stack_artifact=first_release.artifact_ids[0])

    async def empty_archive() -> AsyncIterator[bytes]:
        yield b""

    async def discard_output(_: str) -> None:
        pass

    source = BuildSource(app=app, commit="a" * 40, branch="main", pusher="", content=empty_archive())
    release = await deploy_code(Releaser(push_client, settings), source, BuildOutput(result, slug, {}), discard_output)
    assert (release.env, release.processes["web"].volumes) == ({"A": "b"}, first_release.processes["web"].volumes)

    with pytest.raises(Forbidden):
        await push_client.create_release(app.id, next_release(release, release.env))
    with pytest.raises(Forbidden):
        await push_client.create_deployment(app.id, NewDeployment(release_id=first_release.id, base_id=release.id))
    with pytest.raises(Forbidden):
        await push_client.create_artifact(NewArtifact(id="chosen", kind="slug", layers=LAYERS))


async def test_push_key_runs_only_builds(client: FullControllerClient, push_client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    release = await new_release(client, app, processes={"release": ProcessType(args=("migrate",))})
    build_job = new_build_job(release.artifact_ids)
    release_job = NewJob(args=RELEASE_COMMAND, release_id=release.id, is_detached=True, labels={"purpose": "release"})
    data_mount = VolumeMount(name="data", path="/cache")
    changes: list[dict[str, Any]] = [{"args": ("sh",)}, {"volumes": (data_mount,)}, {"labels": {}}]
    for request in (release_job, *(replace(build_job, **change) for change in changes)):
        with pytest.raises(Forbidden):
            await push_client.run_job(app.id, request)
    await push_client.stop_job(app.id, (await push_client.run_job(app.id, build_job)).id)
    migration = await client.run_job(app.id, release_job)
    with pytest.raises(Forbidden):
        await push_client.stop_job(app.id, migration.id)


async def test_only_an_unmodified_pull_job_gets_registry_passwords(
    controller: ControllerDaemon, client: FullControllerClient, push_client: FullControllerClient
) -> None:
    app = await client.create_app(NewApp(name="example"))
    slug = await push_client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))
    await change_registry(controller.store, "example.test", RegistryChange(username="me", password="opensesame"))
    pull_job = NewJob(
        args=PULL_COMMAND,
        artifact_ids=(await new_release(client, app)).artifact_ids,
        env={"PULL_IMAGE": "example.test/app"},
        inherits_env=False,
        inherits_proxy=True,
        is_detached=True,
        labels={"purpose": "build"},
    )

    async def sees_password(job: NewJob) -> bool:
        return any("opensesame" in file.content for file in await registry_files(controller.store, "", job))

    assert await sees_password(pull_job)
    await change_registry(controller.store, "docker.io", RegistryChange(mirror="example.test/hub"))
    for reference, is_needed in (
        ("example.test/app:1", True),
        ("debian", True),
        ("index.docker.io/library/debian", True),
        ("evil.test/example.test/app", False),
        ("example.test:5000/app", False),
        ('"', False),
    ):
        for env in (
            {"PULL_IMAGE": reference},
            {"PULL_BASE": reference},
            {"PULL_BASES": f'["other.test/a", "{reference}"]'},
        ):
            assert await sees_password(replace(pull_job, env=env)) is is_needed, env
    await push_client.run_job(app.id, pull_job)
    changes: list[dict[str, Any]] = [
        {"args": BUILD_COMMAND},
        {"env": {"PYTHONPATH": "/cache"}},
        {"inherits_env": True},
        {"image_mounts": (ImageMount(path="/usr/bin", layers=LAYERS),)},
        {"artifact_ids": (slug.id,)},
        {"artifact_ids": (*pull_job.artifact_ids, slug.id)},
        {"volumes": (VolumeMount(name="build-cache", path="/usr/bin"),)},
    ]
    for change in changes:
        assert not await sees_password(replace(pull_job, **change))
        with pytest.raises(Forbidden):
            await push_client.run_job(app.id, replace(pull_job, **change))


async def test_push_key_deletes_only_review_apps(
    client: FullControllerClient, push_client: FullControllerClient
) -> None:
    parent = await client.create_app(NewApp(name="shop", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    await push_client.delete_app((await push_client.ensure_review_app(parent.id, "fix")).id, with_volumes=True)
    with pytest.raises(Forbidden):
        await push_client.delete_app(parent.id)
    assert await client.apps() == [parent]


async def test_push_key_cannot_extend_a_job_or_stage_settings(
    probes: ScriptedProbes, client: FullControllerClient, push_client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="new"))
    release = await new_release(client, app)
    slug = await client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))
    build = new_build_job(release.artifact_ids)
    script = NewJob(args=("seed",), release_id=release.id, is_detached=True, labels={"purpose": POSTDEPLOY_PURPOSE})
    changes = {
        "is_detached": False,
        "has_tty": True,
        "working_dir": "/a",
        "user": "a",
        "inherits_env": True,
        "artifact_ids": (slug.id,),
    }
    for job in (
        *(replace(build, **{name: value}) for name, value in changes.items()),
        script,
    ):
        with pytest.raises(Forbidden):
            await push_client.run_job(app.id, job)
    deployed = await running_app(client, host, 1)
    meta = {STAGED_ON_META_KEY: deployed.release_id}
    code = BuiltCode(artifact_ids=(slug.id,), process_args={"web": ("serve",)}, meta=meta, postdeploy="marker")
    change = await push_client.send(DEPLOY_CODE(deployed.id, body=NewCodeDeploy(code=code, commit="", requester="")))
    *_, last = [event async for event in push_client.stream(WATCH_CHANGE(change.id))]
    assert last.outcome
    assert not last.outcome.error
    assert STAGED_ON_META_KEY not in (await client.current_release(deployed.id)).meta
    assert not any("marker" in spec.args for spec in host.starts)


async def test_push_key_chooses_ids_only_for_shared_slugs(push_client: FullControllerClient) -> None:
    await push_client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))
    shared = await push_client.create_artifact(NewArtifact(id="shared-a", kind="slug", layers=LAYERS))
    assert await push_client.send(LIST_ARTIFACTS(query={"shared": "true"})) == [shared]
    with pytest.raises(Forbidden):
        await push_client.create_artifact(NewArtifact(id="shared-b", kind="image", layers=LAYERS))


async def test_layers_are_unpacked_on_the_apps_node_without_an_audit_entry(
    client: FullControllerClient, push_client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await push_client.run_job(app.id, new_build_job((await new_release(client, app)).artifact_ids))
    await asyncio.sleep(1)
    entries = await client.send(LIST_AUDIT_ENTRIES())
    await push_client.send(UNPACK_LAYERS(app.id, body=NewArtifact(kind="slug", layers=LAYERS)))
    foreign_layers = (replace(LAYERS[0], url="http://169.254.169.254/"),)
    with pytest.raises(Invalid, match="layer URL"):
        await push_client.send(UNPACK_LAYERS(app.id, body=NewArtifact(kind="slug", layers=foreign_layers)))
    assert (host.unpacked_layers, await client.send(LIST_AUDIT_ENTRIES())) == ([LAYERS], entries)
