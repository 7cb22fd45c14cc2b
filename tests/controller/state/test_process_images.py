"""Process types that run an image of their own, and share volumes."""

from __future__ import annotations

import asyncio

import pytest

from controller.daemon import ControllerDaemon
from controller.loops.scheduler import gc
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.deployments import NewDeployment
from controller.model.errors import ArtifactNotFound
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import NewArtifact, NewRelease, ProcessImage, ProcessType, Release
from controller.state.store import ControllerStore
from hostd.types.images import LayerRef
from hostd.types.jobs import SecretFile, process_type_of
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

LAYER = LayerRef(digest="sha256:" + "7" * 64, size_bytes=1)


def running(artifact_id: str) -> ProcessType:
    return ProcessType(command=("proxy",), image=ProcessImage(source="nginx", artifact_id=artifact_id))


async def test_writable_file_is_accepted(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="shop"))
    processes = {"api": ProcessType(args=("serve",), files=(SecretFile(path="/a", is_writable=True),))}
    await new_release(client, app, processes=processes)


async def test_jobs_and_tasks_run_the_image_of_their_type(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    image = await client.create_artifact(NewArtifact(kind="slug", layers=(LAYER,)))
    processes = {"api": ProcessType(args=("serve",)), "proxy": running(image.id)}
    release = await new_release(client, app, processes=processes)
    assert await store.delete_unused_slugs({image.id}) == 0
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await client.scale(app.id, Scale(processes={"api": 1, "proxy": 1}))
    await client.run_job(app.id, NewJob(args=(), process_type="proxy", is_detached=True))
    await async_wait_until("all jobs have started", lambda: len(host.starts) == 3)
    started = {(process_type_of(spec.labels), spec.layers[-1].digest == LAYER.digest) for spec in host.starts}
    assert started == {("api", False), ("proxy", True)}


async def test_deployer_cannot_run_a_foreign_image(client: FullControllerClient, controller: ControllerDaemon) -> None:
    foreign = await new_release(client, await client.create_app(NewApp(name="other")))
    app = await client.create_app(NewApp(name="shop"))
    token = await sign_in(controller, "ann", RoleGrant(role="deployer", app_id=app.id))
    new = NewRelease(artifact_ids=(), processes={"proxy": running(foreign.artifact_ids[0])})
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", token) as ann:
        with pytest.raises(ArtifactNotFound):
            await ann.create_release(app.id, new)


def test_old_images_of_a_process_type_are_collected() -> None:
    releases = [Release(id=id, app_id="", number=0, artifact_ids=("s",), processes={"p": running(id)}) for id in "cba"]
    assert gc.stale_releases(releases, set("sabc"), {"c"}, 1) == releases[2:]


async def test_volumes_that_one_type_joins_are_created_on_one_node(
    client: FullControllerClient, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    app, other = await client.create_app(NewApp(name="shop")), FakeHost("two", discovery.directory, discovery.address)
    processes = {
        type: ProcessType(args=("serve",), volumes=tuple(VolumeMount(name=name, path=f"/{name}") for name in type))
        for type in ("a", "b", "ab")
    }
    async with other.serve(), other.register():
        release = await new_release(client, app, processes=processes)
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
        for type in processes:
            await client.scale(app.id, Scale(processes={type: 1}))
            await asyncio.sleep(5)
        assert {len(host.up_jobs()), len(other.up_jobs())} == {0, 3}
