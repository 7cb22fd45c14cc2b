"""All that an app owned goes with it, also when something is in the way at first."""

from __future__ import annotations

import asyncio

import asyncssh
import pytest

from controller.daemon import Controller
from controller.errors import AppHasVolumes, ArtifactNotFound
from controller.scheduler import gc as removal
from controller.state.store import VOLUME_BYTES
from controller.types import (
    App,
    NewApp,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewRelease,
    NewSshKey,
    ProcessType,
    Release,
    Scale,
)
from hostd.types import MIB, Layer, VolumeMount
from tests.controller.client import ControllerClient
from tests.controller.conftest import KEY, DiscoveryDaemon, new_release, running_controller
from tests.controller.fake_host import DIGEST, FakeHost
from tests.support.waiting import async_wait_until


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "TURN_S", 0.1)


async def app_with_volume(client: ControllerClient, host: FakeHost, name: str = "example") -> App:
    """Make an app whose web job has a volume, and that was built once."""
    app = await client.create_app(NewApp(name=name))
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
    release = await new_release(client, app, processes={"web": process})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await client.scale(app.id, Scale(processes={"web": 1}))
    cache = VolumeMount(name="build-cache", path="/cache", size_bytes=64 * MIB)
    await client.run_job(app.id, NewJob(args=("exit",), is_detached=True, volumes=(cache,)))
    await async_wait_until("it is up", lambda: [job for job in host.up() if job.spec.labels["app"] == app.id])
    return app


async def test_volumes_and_caches_have_a_size_and_go_with_their_app(client: ControllerClient, host: FakeHost) -> None:
    for name in ("example", "other"):
        await app_with_volume(client, host, name)
    of_other = {name for name in host.volumes if name.startswith("other.")}
    sizes = {volume.name.partition("+")[0]: volume.size_bytes for spec in host.starts for volume in spec.volumes}
    assert sizes["example.data"] == VOLUME_BYTES
    assert sizes["example.build-cache"] == 64 * MIB
    assert [volume.name for volume in await client.volumes("example")] == ["data"]
    with pytest.raises(AppHasVolumes, match="volumes with data: data"):
        await client.delete_app("example")
    assert (await client.delete_app("example", with_volumes=True)).volumes == 1
    assert len(of_other) == 2
    await async_wait_until("its volumes are gone", lambda: host.volumes == of_other)


async def test_what_a_host_or_a_crash_delays_is_removed_later(discovery: DiscoveryDaemon, host: FakeHost) -> None:
    async with running_controller(discovery) as first:
        async with ControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            app = await app_with_volume(client, host)
            host.has_stuck_volumes = True
            await client.delete_app("example", with_volumes=True)
            await async_wait_until("its job ended", lambda: not host.running())
            await asyncio.sleep(0.3)
            assert len(host.volumes) == 2
    host.has_stuck_volumes = False
    async with running_controller(discovery, "successor") as second:
        await async_wait_until("the next controller removes them", lambda: not host.volumes, 30)
        await async_wait_until("the app is forgotten", lambda: app.id not in second.desired.deleted_apps)
        assert second.desired.volumes == {}


async def test_a_key_that_was_held_to_a_deleted_app_opens_no_other(client: ControllerClient) -> None:
    example, other = [await client.create_app(NewApp(name=name)) for name in ("example", "other")]
    for apps in ((example.id,), (example.id, other.id), ()):
        public = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
        await client.add_key(NewSshKey(public_key=public, apps=apps))
    await client.delete_app("example")
    async with asyncio.timeout(30):  # one key goes, another loses an app
        while [key.apps for key in await client.keys() if key.apps] != [(other.id,)]:
            await asyncio.sleep(0.05)
    assert len(await client.keys()) == 2


async def test_slugs_that_no_release_names_are_forgotten(client: ControllerClient, controller: Controller) -> None:
    app = await client.create_app(NewApp(name="example"))
    layers = (Layer(digest=DIGEST, size_bytes=1),)
    used, unused = [await client.create_artifact(NewArtifact(kind="slug", layers=layers)) for _ in range(2)]
    image = await client.create_artifact(NewArtifact(kind="image", layers=layers))
    await client.create_release(app.id, NewRelease(artifact_ids=(used.id,)))
    assert await controller.store.forget_slugs(()) == 0  # too new
    assert await controller.store.forget_slugs({used.id, unused.id, image.id}) == 1
    assert {artifact.id for artifact in await client.artifacts()} == {used.id, image.id}
    with pytest.raises(ArtifactNotFound):
        await client.create_release(app.id, NewRelease(artifact_ids=(unused.id,)))
    await client.delete_app("example")
    assert await controller.store.forget_slugs({used.id, unused.id, image.id}) == 1
    assert {artifact.id for artifact in await client.artifacts()} == {image.id}


@pytest.mark.parametrize(
    ("active", "kept_max", "gone"),
    [
        ((6,), 2, [1, 2]),  # 6 runs d; c (5 and 4) and b (3) are the newest two that nothing runs
        ((6, 1), 2, [2]),
        ((6, 2), 0, [1, 3, 4, 5]),
        ((6,), 10, []),
    ],
)
def test_the_newest_slugs_are_kept_to_go_back_to(active: tuple[int, ...], kept_max: int, gone: list[int]) -> None:
    slugs = {1: "a", 2: "a2", 3: "b", 4: "c", 5: "c", 6: "d", 7: "image"}
    releases = [
        Release(id=f"r{number}", app_id="x", number=number, artifact_ids=("stack", slugs[number]))
        for number in sorted(slugs, reverse=True)
    ]
    found = removal.stale(releases, {"a", "a2", "b", "c", "d"}, {f"r{number}" for number in active}, kept_max)
    assert sorted(release.number for release in found) == gone


async def test_old_releases_go_with_their_slugs(
    client: ControllerClient, controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal, "SLUG_KEEP_S", -60)
    app = await client.create_app(NewApp(name="example", meta={"gc.max_inactive_slug_releases": "1"}))
    layers = (Layer(digest=DIGEST, size_bytes=1),)
    for _ in range(4):
        slug = await client.create_artifact(NewArtifact(kind="slug", layers=layers))
        release = await client.create_release(app.id, NewRelease(artifact_ids=(slug.id,)))
    await client.set_release("example", release.id)
    await async_wait_until("it is seen", lambda: controller.desired.apps[app.id].release_id == release.id)
    await removal.Removal(controller.store, controller.desired, controller.hosts).sweep()
    assert [release.number for release in await client.releases("example")] == [4, 3]
    assert len(await client.artifacts()) == 2
