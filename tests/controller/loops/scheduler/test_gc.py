"""Tests for the garbage collection of deleted apps, old releases and unused slugs."""

from __future__ import annotations

import asyncio

import asyncssh
import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops.scheduler import gc
from controller.model.apps import NewApp, NewAppRestore
from controller.model.builds import BUILD_COMMAND
from controller.model.endpoints.deletion import RESTORE_APP
from controller.model.errors import AppHasVolumes, ArtifactNotFound
from controller.model.jobs import NewJob
from controller.model.releases import Artifact, NewArtifact, NewRelease, Release
from controller.model.shared_layers import BUILT_WITH_META_KEY
from controller.model.ssh_keys import NewSshKey
from controller.state.fleet.ports import PortReservations
from controller.state.history_records import HISTORY_S
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.store import DEFAULT_VOLUME_BYTES, ControllerStore, outcome_put
from controller.state.trash import AppTrash
from hostd.types.files import RetainedFiles
from hostd.types.images import LayerRef
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount, VolumeMove
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_controller
from tests.controller.fake_host import DIGEST, FakeHost
from tests.controller.loops.scheduler.support import app_with_volume
from tests.controller.state.fleet.support import leader_term, report_jobs, tracking, unsynced_state, web_job
from tests.controller.state.support import APP, DEPLOYMENT, OTHER_APP, RELEASE, VOLUME
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of
from tests.support.waiting import async_wait_until


async def test_volumes_and_caches_have_a_size_and_are_deleted_with_their_app(
    client: FullControllerClient, host: FakeHost
) -> None:
    for name in ("example", "other"):
        await app_with_volume(client, host, name)
    other_volumes = {name for name in host.volumes if name.startswith("other.")}
    sizes = {volume.name.partition("+")[0]: volume.size_bytes for spec in host.starts for volume in spec.volumes}
    assert sizes["example.data"] == DEFAULT_VOLUME_BYTES
    assert sizes["example.build-cache"] == 64 * MIB
    assert [volume.name for volume in await client.volumes("example")] == ["data"]
    with pytest.raises(AppHasVolumes, match="volumes with data: data"):
        await client.delete_app("example", purges=True)
    assert (await client.delete_app("example", with_volumes=True, purges=True)).volume_count == 1
    assert len(other_volumes) == 2
    await async_wait_until("the app's volumes are deleted", lambda: host.volumes == other_volumes)


async def test_app_in_the_trash_loses_only_its_build_cache_and_builds_again_once_restored(
    client: FullControllerClient, host: FakeHost
) -> None:
    await app_with_volume(client, host, "other")
    app = await app_with_volume(client, host)
    build = NewJob(args=BUILD_COMMAND, is_detached=True, volumes=(VolumeMount(name="build-cache", path="/cache"),))
    await client.run_job(app.id, build)
    kept_volumes = {name for name in host.volumes if not name.startswith("example.build-cache")}
    await client.delete_app("example", with_volumes=True)
    await async_wait_until("the cache is deleted", lambda: host.volumes == kept_volumes, gc.GC_INTERVAL_S / 2)
    await client.send(RESTORE_APP(app.id, body=NewAppRestore()))
    await client.run_job(app.id, build)
    await asyncio.sleep(2 * gc.GC_INTERVAL_S)
    (cache_name,) = host.volumes - kept_volumes
    assert cache_name.startswith("example.build-cache+")


async def test_build_cache_of_a_deleted_app_is_removed_when_its_node_returns(
    store: ControllerStore, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    cache = replace(VOLUME, name="build-cache", host_id="two", state="ready")
    await store.create_app(APP)
    await store.swap_volumes((None, cache))
    await AppTrash(store).delete(APP.id, "ann")
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    other_host.volumes = {cache.name_on_host}
    async with leader_term(store, host) as term:
        collector = gc.GarbageCollector(store, term.desired, term.hosts, PortReservations(store.raw))
        collector.start(term.supervisor, term.informers)
        await asyncio.sleep(3 * gc.GC_INTERVAL_S)
        async with other_host.serve(), other_host.register():
            await async_wait_until("the cache is deleted", lambda: not other_host.volumes)


async def test_next_controller_finishes_an_interrupted_cleanup(discovery: MemoryDiscovery, host: FakeHost) -> None:
    async with running_controller(discovery) as first:
        async with FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            app = await app_with_volume(client, host)
            host.has_stuck_volumes = True
            await client.delete_app("example", with_volumes=True, purges=True)
            await async_wait_until("the app's job has ended", lambda: not host.running_jobs())
            await asyncio.sleep(3 * gc.GC_INTERVAL_S)
            assert len(host.volumes) == 2
    host.has_stuck_volumes = False
    async with running_controller(discovery, "successor") as second:
        await async_wait_until("the next controller removes the volumes", lambda: not host.volumes, 30)
        await async_wait_until("the app's tombstone is removed", lambda: app.id not in second.desired.deleted_apps)
        assert second.desired.volumes == {}


async def test_key_restricted_to_a_deleted_app_gains_no_other_access(client: FullControllerClient) -> None:
    example, other = [await client.create_app(NewApp(name=name)) for name in ("example", "other")]
    for apps in ((example.id,), (example.id, other.id), ()):
        public_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
        await client.add_key(NewSshKey(public_key=public_key, apps=apps))
    await client.delete_app("example", purges=True)

    async def are_keys_updated() -> bool:
        return [key.apps for key in await client.keys() if key.apps] == [(other.id,)]

    await async_wait_until("one key is deleted and the app is removed from another", are_keys_updated)
    assert len(await client.keys()) == 2


async def test_unused_slugs_are_deleted(client: FullControllerClient, controller: ControllerDaemon) -> None:
    app = await client.create_app(NewApp(name="example"))
    layers = (LayerRef(digest=DIGEST, size_bytes=1),)
    used_slug, unused_slug = [await client.create_artifact(NewArtifact(kind="slug", layers=layers)) for _ in range(2)]
    image = await client.create_artifact(NewArtifact(kind="image", layers=layers))
    await client.create_release(app.id, NewRelease(artifact_ids=(used_slug.id,)))
    assert await controller.store.delete_unused_slugs(()) == 0  # too new
    assert await controller.store.delete_unused_slugs({used_slug.id, unused_slug.id, image.id}) == 1
    assert {artifact.id for artifact in await client.artifacts()} == {used_slug.id, image.id}
    with pytest.raises(ArtifactNotFound):
        await client.create_release(app.id, NewRelease(artifact_ids=(unused_slug.id,)))
    await client.delete_app("example", purges=True)
    assert await controller.store.delete_unused_slugs({used_slug.id, unused_slug.id, image.id}) == 1
    assert {artifact.id for artifact in await client.artifacts()} == {image.id}


@pytest.mark.parametrize(
    ("active_releases", "max_inactive", "expected"),
    [
        ((6,), 2, [1, 2]),  # v6 runs slug d. The newest inactive slugs are c (v5 and v4) and b (v3).
        ((6, 1), 2, [2]),
        ((6, 2), 0, [1, 3, 4, 5]),
        ((6,), 10, []),
    ],
)
def test_newest_inactive_slugs_are_kept_for_rollbacks(
    active_releases: tuple[int, ...], max_inactive: int, expected: list[int]
) -> None:
    slugs = {1: "a", 2: "a2", 3: "b", 4: "c", 5: "c", 6: "d", 7: "image"}
    releases = [
        Release(id=f"r{number}", app_id="x", number=number, artifact_ids=("stack", slugs[number]))
        for number in sorted(slugs, reverse=True)
    ]
    stale_releases = gc.stale_releases(
        releases, {"a", "a2", "b", "c", "d"}, {f"r{number}" for number in active_releases}, max_inactive
    )
    assert sorted(release.number for release in stale_releases) == expected


async def test_old_releases_are_deleted_with_their_slugs(
    client: FullControllerClient, controller: ControllerDaemon
) -> None:
    app = await client.create_app(NewApp(name="example", meta={"gc.max_inactive_slug_releases": "1"}))
    layers = (LayerRef(digest=DIGEST, size_bytes=1),)
    for _ in range(4):
        slug = await client.create_artifact(NewArtifact(kind="slug", layers=layers))
        release = await client.create_release(app.id, NewRelease(artifact_ids=(slug.id,)))
    await client.set_release("example", release.id)
    await async_wait_until(
        "the controller sees the release", lambda: controller.desired.apps[app.id].release_id == release.id
    )
    collector = gc.ReleaseCollector(controller.store, controller.desired, controller.backend.hosts)
    await collector.sweep()
    await asyncio.sleep(gc.SLUG_MIN_AGE_S + 1)
    await collector.sweep()
    assert [release.number for release in await client.releases("example")] == [4, 3]
    assert len(await client.artifacts()) == 2


async def test_kit_keeps_the_slugs_that_served_while_there_is_wal(
    client: FullControllerClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    await tables.RECOVERY_KIT.put(controller.store.raw, "", RecoveryKey.generate().settings())
    app = await client.create_app(NewApp(name="example", meta={"gc.max_inactive_slug_releases": "1"}))
    for number in range(1, 6):
        slug = await client.create_artifact(NewArtifact(kind="slug", layers=(LayerRef(digest=DIGEST, size_bytes=1),)))
        release = await client.create_release(app.id, NewRelease(artifact_ids=(slug.id,)))
        if number != 2:
            await client.set_release("example", release.id)
    await async_wait_until("it is current", lambda: controller.desired.apps[app.id].release_id == release.id)
    collector = gc.ReleaseCollector(controller.store, controller.desired, controller.backend.hosts)
    for history_s, numbers in ((HISTORY_S, [5, 4, 3, 1]), (0, [5, 4])):
        monkeypatch.setattr(gc, "HISTORY_S", history_s)
        await collector.sweep()
        await asyncio.sleep(gc.SLUG_MIN_AGE_S + 1)
        await collector.sweep()
        assert [release.number for release in await client.releases("example")] == numbers


@pytest.mark.parametrize(("state", "is_finished"), [("ready", False), ("missing", True)])
async def test_cleanup_waits_for_jobs_and_nodes_and_spares_other_data(
    store: ControllerStore, host: FakeHost, state: str, is_finished: bool
) -> None:
    old, copy, successor = (f"shop.data+{digit * 16}" for digit in "234")
    volume = replace(VOLUME, move=VolumeMove(host_id="one", id="3" * 16), obsolete_copies={old: "one"})
    await store.create_app(APP)
    await store.swap_volumes((None, volume), (None, replace(VOLUME, name="logs", host_id="two", state=state)))
    await store.delete_app(APP)
    others = {successor, f"{APP.id}2.local", "gitreceive"}
    host.volumes = others | {volume.name_on_host, old, copy, f"{APP.id}.local"}
    await report_jobs(host, web_job("last"))
    async with leader_term(store, host) as term:
        collector = gc.GarbageCollector(store, term.desired, term.hosts, PortReservations(store.raw))
        collector.start(term.supervisor, term.informers)
        await asyncio.sleep(3 * gc.GC_INTERVAL_S)
        assert len(host.volumes) == 7
        host.end("last")
        await asyncio.sleep(2 * gc.GC_INTERVAL_S)
    assert host.volumes == others
    assert (await store.raw.get(tables.TOMBSTONES.key(APP.id)) is None) == is_finished


async def test_logs_are_removed_only_for_purged_apps_even_if_the_watch_lags(
    store: ControllerStore, host: FakeHost
) -> None:
    for app in (APP, OTHER_APP):
        await store.create_app(app)
    await AppTrash(store).delete(OTHER_APP.id, "ann")
    jobs = [web_job(id, {"app": id}, status="done") for id in (APP.id, OTHER_APP.id, "purged")]
    manual_job = replace(jobs[0], spec=replace(jobs[0].spec, id="manual", labels={"app": "purged"}))
    await report_jobs(host, web_job("running", {"app": "purged"}), manual_job, *jobs)
    for id in (APP.id, OTHER_APP.id, "purged"):
        host.retained[id] = RetainedFiles(
            job_id=id, host_id="", app_id=id, process_type="web", started_at=1, ended_at=2
        )
    async with tracking(store, host) as (_, hosts):
        collector = gc.GarbageCollector(store, await unsynced_state(store), hosts, PortReservations(store.raw))
        for app_id in (APP.id, OTHER_APP.id, "purged"):
            await collector.collect_purged_app(app_id)
    assert host.jobs.keys() == {APP.id, OTHER_APP.id, "running", "manual"}
    assert host.retained.keys() == {APP.id, OTHER_APP.id}


async def test_sweep_keeps_active_and_new_releases_and_the_rollback_target(
    store: ControllerStore, host: FakeHost
) -> None:
    async def push(id: str, error: str = "") -> None:
        await store.create_artifact(Artifact(id=id, kind="slug", layers=()))
        await store.create_release(replace(RELEASE, id=id, artifact_ids=(id,)))
        await store.add_events([outcome_put(APP.id, id, error)])

    await store.create_app(replace(APP, release_id="current", meta={gc.META_INACTIVE_SLUGS: "0"}))
    for id in ("old", "running", "scaled", "previous", "rejected", "current"):
        await push(id, "crashed" if id == "rejected" else "")
    await store.set_formation(APP.id, "scaled", lambda _: {"web": 1})
    await store.set_formation(APP.id, "old", lambda _: {})
    await report_jobs(host, web_job("long", {"release": "running"}))
    async with tracking(store, host) as (desired, hosts):
        collector = gc.ReleaseCollector(store, desired, hosts)
        await collector.sweep()
        await asyncio.sleep(gc.SLUG_MIN_AGE_S + 1)
        await push("new")
        await store.create_artifact(Artifact(id="uploaded", kind="slug", layers=()))
        await collector.sweep()
    assert {item.id for item in await list_of(store.raw, tables.ARTIFACTS.prefix, Artifact)} == {
        "running",
        "scaled",
        "previous",
        "current",
        "new",
        "uploaded",
    }


async def test_shared_artifacts_are_kept_for_the_slugs_and_builds_that_may_need_them(
    store: ControllerStore, host: FakeHost
) -> None:
    async def remaining_ids() -> set[str]:
        await collector.sweep()
        await asyncio.sleep(gc.SLUG_MIN_AGE_S + 1)
        await collector.sweep()
        return {item.id for item in await list_of(store.raw, tables.ARTIFACTS.prefix, Artifact)}

    await store.create_app(replace(APP, release_id=RELEASE.id))
    for id in ("shared-runtime", "shared-tool", "shared-unused", "shared-of-old-slug"):
        await store.create_artifact(Artifact(id=id, kind="slug", layers=()))
    for id, shared_id in (("slug", "shared-tool"), ("old-slug", "shared-of-old-slug")):
        await store.create_artifact(Artifact(id=id, kind="slug", layers=(), meta={BUILT_WITH_META_KEY: shared_id}))
    await store.create_release(replace(RELEASE, artifact_ids=("shared-runtime", "slug")))
    lock_key = tables.PUSH_LOCKS.key(f"{OTHER_APP.id}/build")
    await store.raw.put(lock_key, b"a build")
    needed_ids = {"slug", "shared-runtime", "shared-tool"}
    async with tracking(store, host) as (desired, hosts):
        collector = gc.ReleaseCollector(store, desired, hosts)
        assert await remaining_ids() == needed_ids | {"shared-unused", "shared-of-old-slug"}
        await store.raw.delete(lock_key)
        assert await remaining_ids() == needed_ids


async def test_only_old_finished_deployments_are_removed(store: ControllerStore, host: FakeHost) -> None:
    finished = replace(DEPLOYMENT, status="complete", finished_at=1)
    history = [replace(finished, id=f"old{number}", created_at=100 + number) for number in range(70)]
    others = [DEPLOYMENT, replace(finished, id="foreign", app_id=OTHER_APP.id), replace(finished, id="wrong-clock")]
    for deployment in history + others:
        await tables.DEPLOYMENTS.put(store.raw, deployment.id, deployment)
    async with leader_term(store, host) as term:
        collector = gc.GarbageCollector(store, term.desired, term.hosts, PortReservations(store.raw))
        collector.start(term.supervisor, term.informers)
        await asyncio.sleep(1)
    kept_ids = {deployment.id for deployment in history[-gc.DEPLOYMENTS_KEPT :] + others}
    assert (await tables.DEPLOYMENTS.list(store.raw)).complete().keys() == kept_ids
