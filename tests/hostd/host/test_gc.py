"""Disk usage reporting, and garbage collection that keeps layers and images that are in use."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import Conflict, Unavailable
from hostd.config import HostdConfig
from hostd.config import load as load_config
from hostd.errors import ImageNotFound
from hostd.files.retained import RetainedFileStore
from hostd.host import gc
from hostd.host.gc import DiskCollector, excess_bytes, tree_bytes
from hostd.host.images import ImageService
from hostd.jobs.store import JobRecord
from hostd.logs.logs import LogManager
from hostd.runtime.storage.manager import StorageStep
from hostd.types.images import HostImage, ImageDefaults, LayerRef, StackRuntime
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from rootfs.layers.removal import remove_tree
from rootfs.types import PLATFORM_IMAGES, StoredImageConfig, StoredLayer
from tests.hostd.jobs.support import ended_record, make_record
from tests.hostd.stand_in import StandInNode, make_job
from tests.rootfs.tars import file, tar_of

pytestmark = pytest.mark.needs_root


class FakeRecords(list[JobRecord]):
    def active(self) -> list[JobRecord]:
        return [record for record in self if record.job.status == "running"]


class FakeJobManager:
    """The subset of `JobManager` that the garbage collector uses, backed by a list."""

    def __init__(self, directory: Path) -> None:
        self.records = FakeRecords()
        self.logs = LogManager(directory)

    async def remove_ended(self, job_ids: list[str]) -> None:
        self.records[:] = [record for record in self.records if record.job.spec.id not in job_ids]
        for job_id in job_ids:
            self.logs.remove(job_id)


class GcHarness:
    def __init__(self, directory: Path) -> None:
        self.config: HostdConfig = load_config({"state_dir": str(directory), "cache_dir": str(directory / "cache")})
        self.storage = StorageStep(directory, disk_pool_size=0)
        self.jobs = FakeJobManager(self.config.logs_dir)
        self.retained_files = RetainedFileStore(self.config, self.storage)
        self.configure(gc_disk_high_percent=100)

    def configure(self, **settings: Any) -> None:
        self.config = msgspec.structs.replace(self.config, **settings)
        jobs: Any = self.jobs
        self.collector = DiskCollector(self.config, self.storage, jobs, self.retained_files)

    async def add_layer(self, name: str, *, size_kib: int = 64) -> LayerRef:
        tar_bytes = tar_of(file(name, os.urandom(size_kib * 1024)))
        layer = LayerRef(digest=self.storage.images.add_blob(tar_bytes), size_bytes=len(tar_bytes))
        await self.storage.apply(JobSpec(id="x", layers=(layer,), args=("x",)), hostname="x")
        await self.storage.undo("x")
        await asyncio.to_thread(self.storage.layers.sync)  # A later sync could reset the layer's age during a test.
        return layer

    def add_image(self, name: str, *layers: LayerRef) -> None:
        image_layers = [
            StoredLayer(digest=item.digest, size_bytes=item.size_bytes, media_type=item.media_type, diff_id=item.digest)
            for item in layers
        ]
        self.storage.images.set_image(name, image_layers, StoredImageConfig())

    def backdate(self, *layers: LayerRef, age_s: float = 1e6) -> None:
        for layer in layers:
            path = self.storage.layers.path_of(layer.digest)
            os.utime(path.with_name(path.name + ".ready"), times=(clock.now_s() - age_s,) * 2)

    def add_volume(self, name: str, size_mib: int, age_s: float) -> str:
        """Create an image file that was last written `age_s` ago, and return its name on the host."""
        path = self.storage.volumes.path_of(f"{name}+{'0' * 16}")
        path.write_bytes(bytes(size_mib * MIB))
        os.utime(path, times=(clock.now_s() - age_s,) * 2)
        return path.name

    def add_running_job(self, job_id: str, *layers: LayerRef) -> None:
        record = make_record(job_id)
        spec = msgspec.structs.replace(record.job.spec, layers=layers)
        self.jobs.records.append(
            msgspec.structs.replace(record, job=msgspec.structs.replace(record.job, spec=spec, status="running"))
        )


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[GcHarness]:
    harness = GcHarness(tmp_path)
    await harness.storage.open()
    yield harness
    await harness.storage.close()
    harness.jobs.logs.close()


async def test_old_unused_layers_are_removed(harness: GcHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "BLOB_RETENTION_S", -1.0)
    old_layer, recent_layer, image_layer, job_layer, launch_layer = [
        await harness.add_layer(name) for name in ("a", "b", "c", "d", "e")
    ]
    harness.add_image("stored", image_layer)
    harness.add_running_job("job", job_layer)
    await harness.storage.apply(JobSpec(id="launching", layers=(launch_layer,), args=("x",)), hostname="x")
    harness.backdate(old_layer, image_layer, job_layer, launch_layer)
    dry_run_objects = await harness.collector.gc(is_dry_run=True)
    assert set(harness.storage.layers.digests()) == {
        item.digest for item in (old_layer, recent_layer, image_layer, job_layer, launch_layer)
    }
    removed_objects = await harness.collector.gc()
    assert [(item.kind, item.name) for item in removed_objects if item.kind == "layers"] == [
        ("layers", old_layer.digest)
    ]
    assert [item.name for item in dry_run_objects] == [item.name for item in removed_objects]
    assert removed_objects[0].size_bytes >= 64 * 1024
    assert set(harness.storage.layers.digests()) == {
        item.digest for item in (recent_layer, image_layer, job_layer, launch_layer)
    }
    assert not harness.storage.images.blob(old_layer.digest).exists()
    assert harness.storage.images.blob(launch_layer.digest).exists()
    assert await harness.collector.gc() == []
    await harness.collector.gc(has_disk_pressure=True)
    assert recent_layer.digest not in harness.storage.layers.digests()


async def test_recently_added_blob_is_kept(harness: GcHarness) -> None:
    digest = harness.storage.images.add_blob(b"blob of a future image")
    assert await harness.collector.gc() == []
    assert harness.storage.images.has_blob(digest)


async def test_disk_pressure_removes_least_recently_used_images_until_below_low_watermark(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    layers = {
        name: await harness.add_layer(name, size_kib=1024) for name in ("base", "oldest", "older", "newest", "used")
    }
    for name, layer in layers.items():
        harness.add_image(name, layer)
    for age_s, name in enumerate(("newest", "older", "oldest", "used", "base"), 1):
        harness.backdate(layers[name], age_s=age_s * 1e5)
    harness.add_running_job("job", layers["used"])
    monkeypatch.setattr(gc, "excess_bytes", lambda *_: 3 << 20)  # an image takes 2 MiB: blob and layer
    removed_objects = await harness.collector.run_once()
    assert [item.name for item in removed_objects] == ["oldest", "older"]
    assert {image.name for image in harness.storage.images.images()} == {"base", "newest", "used"}
    assert not harness.storage.images.blob(layers["oldest"].digest).exists()
    monkeypatch.setattr(gc, "excess_bytes", lambda *_: 1 << 40)
    await harness.collector.run_once()
    assert {image.name for image in harness.storage.images.images()} == {"base", "used"}


async def test_removing_an_image_keeps_the_layers_that_other_images_and_jobs_need(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared_layer, job_layer, old_layer, new_layer = [await harness.add_layer(name) for name in "abcd"]
    harness.add_image("old", shared_layer, job_layer, old_layer)
    harness.add_image("new", shared_layer, new_layer)
    harness.add_running_job("job", job_layer)
    harness.backdate(old_layer)
    monkeypatch.setattr(gc, "excess_bytes", lambda *_: 1)
    images, layers = harness.storage.images, harness.storage.layers

    dry_run_objects = await harness.collector.gc(is_dry_run=True, has_disk_pressure=True)
    assert (len(images.images()), len(layers.digests())) == (2, 4)
    assert await harness.collector.run_once() == dry_run_objects
    assert [image.name for image in images.images()] == ["new"]
    kept_digests = {layer.digest for layer in (shared_layer, job_layer, new_layer)}
    assert set(layers.digests()) == kept_digests
    assert {digest for digest in (*kept_digests, old_layer.digest) if images.blob(digest).exists()} == kept_digests

    await harness.collector.run_once()  # The shared layer is removed with its last image.
    assert set(layers.digests()) == {job_layer.digest}
    assert not images.blob(shared_layer.digest).exists()


async def test_ended_jobs_and_their_logs_are_removed_by_age(harness: GcHarness) -> None:
    now_s = clock.now_s()
    for name, time_s in (("old", now_s - 15 * 86400), ("fresh", now_s - 13 * 86400)):
        harness.jobs.records.append(ended_record(name, time_s))
        harness.jobs.logs.write_message(name, "x" * 5000)
    harness.jobs.records += [ended_record("due-for-a-restart", 1, restart="always"), make_record("active")]
    removed_objects = await harness.collector.gc()
    assert [(item.kind, item.name) for item in removed_objects] == [("logs", "old")]
    assert [record.job.spec.id for record in harness.jobs.records] == ["fresh", "due-for-a-restart", "active"]
    assert not harness.jobs.logs.directory("old").exists()


async def test_df_reports_usage_by_category(harness: GcHarness, tmp_path: Path) -> None:
    old_layer = await harness.add_layer("a", size_kib=512)
    harness.backdate(old_layer)
    (harness.storage.volumes.ensure("data") / "file").write_bytes(b"x" * 300_000)
    harness.storage.volumes.snapshot("data", "one")
    usage = {item.kind: item for item in await harness.collector.df()}
    assert usage["layers"].count == 1
    assert usage["layers"].size_bytes >= usage["layers"].reclaimable_bytes >= 512 * 1024
    assert (usage["volumes"].count, usage["snapshots"].count) == (1, 1)
    assert usage["volumes"].size_bytes >= 300_000
    assert [item.kind for item in await harness.collector.df_volumes()] == ["data", "data@one"]


def test_tree_bytes_handles_trees_deeper_than_path_max(tmp_path: Path) -> None:
    parent_fd = os.open(tmp_path, os.O_RDONLY)
    for _ in range(20):
        os.mkdir("x" * 250, dir_fd=parent_fd)
        child_fd = os.open("x" * 250, os.O_RDONLY, dir_fd=parent_fd)
        os.close(parent_fd)
        parent_fd = child_fd
    os.close(parent_fd)
    assert tree_bytes(tmp_path) > 0
    remove_tree(tmp_path)


def test_tree_bytes_counts_hard_links_once_and_missing_paths_as_zero(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x" * 100_000)
    single_link_bytes = tree_bytes(tmp_path)
    os.link(tmp_path / "a", tmp_path / "b")
    assert tree_bytes(tmp_path) == single_link_bytes
    assert tree_bytes(tmp_path / "none") == 0
    assert excess_bytes(tmp_path, 100) == 0


async def test_disk_pressure_removes_large_logs_after_ten_minutes_and_a_dry_run_nothing(harness: GcHarness) -> None:
    for name, age_s, size_bytes in (("old", 601, 2**18), ("fresh", 0, 2**18), ("small", 7200, 1)):
        harness.jobs.records.append(ended_record(name, clock.now_s() - age_s))
        harness.jobs.logs.open(name).append(1, b"x" * size_bytes)
    harness.jobs.logs.close()
    harness.configure(ended_job_log_bytes=2**20)
    assert await harness.collector.run_once() == []
    for is_dry_run, record_count in ((True, 3), (False, 2)):
        removed_objects = await harness.collector.gc(is_dry_run=is_dry_run, has_disk_pressure=True)
        assert ([item.name for item in removed_objects], len(harness.jobs.records)) == (["old"], record_count)


async def test_layer_of_an_ended_job_is_kept_only_if_the_job_will_restart(harness: GcHarness) -> None:
    layers = {restart: await harness.add_layer(restart) for restart in ("always", "never")}
    for restart, layer in layers.items():
        job = make_job(restart, "crashed", restart=restart)
        job = replace(job, spec=replace(job.spec, layers=(layer,)), ended_at=clock.now_s())
        harness.jobs.records.append(JobRecord(job=job, creation_index=1))
    harness.backdate(*layers.values())
    await harness.collector.gc()
    assert list(harness.storage.layers.digests()) == [layers["always"].digest]


async def test_images_are_removed_above_the_high_watermark_until_below_the_low_one(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "ab":
        harness.add_image(name, await harness.add_layer(name))
    # 800 blocks are used and 200 available. The other 100 are reserved for root.
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 4096, 1100, 300, 200, 0, 0, 0, 0, 255)))
    assert excess_bytes(harness.config.state_dir, 75) == 50 * 4096
    for high_percent, image_count in ((80, 2), (79, 0)):
        harness.configure(gc_disk_high_percent=high_percent, gc_disk_low_percent=10)
        await harness.collector.run_once()
        assert len(harness.storage.images.images()) == image_count


async def test_df_separates_app_data_from_slugs_and_build_caches(harness: GcHarness) -> None:
    for name in ("a", "b", "c", "blobstore", "gitreceive", "shop.build-cache+" + "0" * 16):
        (harness.storage.volumes.path / name).mkdir()
    harness.jobs.logs.write_message("web", "text")
    usage = await harness.collector.df()
    assert {item.kind: item.count for item in usage if item.count} == {
        "volumes": 3,
        "slugs and git": 2,
        "build caches": 1,
        "logs": 1,
    }


def fake_disk(monkeypatch: pytest.MonkeyPatch, used_percent: int) -> None:
    """Pretend that the disk has 100 MiB."""
    free_count = 100 - used_percent
    stats = os.statvfs_result((MIB, MIB, 100, free_count, free_count, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: stats)


async def test_build_caches_beyond_the_budget_are_emptied_unless_they_are_needed(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_disk(monkeypatch, 50)
    harness.configure(gc_build_cache_percent=7)
    volumes = harness.storage.volumes
    harness.add_volume("shop.data", 8, age_s=9000)
    mounted = harness.add_volume("mounted.build-cache", 2, age_s=9000)
    oldest = harness.add_volume("oldest.build-cache", 2, age_s=3000)
    harness.add_volume("older.build-cache", 2, age_s=2000)
    oversized = harness.add_volume("oversized.build-cache", 8, age_s=1000)
    harness.add_volume("fresh.build-cache", 2, age_s=0)
    volumes.acquire("build", [VolumeMount(name=mounted, path="/cache")])
    for expected, removed in (((5, 16, 10), {oldest, oversized}), ((3, 6, 0), set())):
        (row,) = [row for row in await harness.collector.df() if row.kind == "build caches"]
        assert (row.count, row.size_bytes // MIB, row.reclaimable_bytes // MIB) == expected
        assert {item.name for item in await harness.collector.gc()} == removed
    assert len(list(volumes.path.iterdir())) == 6
    assert volumes.ensure(oldest).is_dir(), "a build that was already placed must start with an empty cache"
    harness.configure(gc_build_cache_percent=1)
    assert [item.name.partition(".")[0] for item in await harness.collector.gc()] == ["older"]


@pytest.mark.parametrize("has_ended", [False, True])
async def test_build_cache_is_kept_if_a_build_uses_it_during_the_collection(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch, has_ended: bool
) -> None:
    fake_disk(monkeypatch, 50)
    harness.configure(gc_build_cache_percent=1)
    volumes = harness.storage.volumes
    names = [harness.add_volume(f"{app}.build-cache", 2, age_s=9000) for app in "ab"]

    def start_builds_and_remove(path: Path, *_: object) -> None:
        for name in names:
            if has_ended:
                os.utime(volumes.path_of(name))
            else:
                volumes.acquire(name, [VolumeMount(name=name, path="/cache")])
        remove_tree(path)

    monkeypatch.setattr(gc, "remove_tree", start_builds_and_remove)
    assert len(await harness.collector.gc()) == 1
    assert sorted(volumes.path_of(name).is_file() for name in names) == [False, True]


async def test_build_caches_give_way_first_under_disk_pressure(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.add_image("unused", await harness.add_layer("a"))
    oldest = harness.add_volume("oldest.build-cache", 4, age_s=3000)
    harness.add_volume("newer.build-cache", 4, age_s=2000)
    fake_disk(monkeypatch, 78)
    harness.configure(gc_disk_high_percent=77, gc_disk_low_percent=75)
    assert [item.name for item in await harness.collector.run_once()] == [oldest]


async def test_image_below_a_job_is_neither_removed_nor_pruned(harness: GcHarness) -> None:
    base, slug, other = [await harness.add_layer(name) for name in "abc"]
    harness.add_image("used", base)
    harness.add_image("unused", base, other)
    harness.add_running_job("job", base, slug)
    images = ImageService(harness.config, harness.storage, cast(Any, harness.jobs.records))
    with pytest.raises(Conflict, match="in use by job"):
        await images.remove("used")
    await images.remove("unused")
    result = await images.prune()
    assert (result.freed_bytes // other.size_bytes, result.layer_count) == (1, 1)
    assert images.blob(slug.digest).stat().st_size == slug.size_bytes
    with pytest.raises(ImageNotFound):
        images.blob(other.digest)
    for name, error in (("used", ImageNotFound), ("postgres", Unavailable)):
        with pytest.raises(error):
            await anext(images.build(name, is_fresh=False))


async def test_missing_platform_images_are_copied_from_a_peer_that_responds(
    stand_in: StandInNode, harness: GcHarness
) -> None:
    archive = tar_of(file("a", b"content"))
    layer = LayerRef(digest=harness.storage.images.add_blob(archive), size_bytes=len(archive))
    harness.add_image("base", layer)
    defaults = ImageDefaults(user="copied")
    stand_in.api.responses["GET /images"] = [
        HostImage(name=name, digest="", layers=(layer,), config=defaults) for name in (*PLATFORM_IMAGES, "private")
    ]
    images = ImageService(harness.config, harness.storage, cast(Any, None))
    rounds = [["unix:///nonexistent", f"unix://{stand_in.config.api_socket}"]]
    await images.copy_from(rounds.pop)
    assert {image.name: image.config.user for image in await images.list()} == dict.fromkeys(
        PLATFORM_IMAGES, "copied"
    ) | {"base": ""}
    assert harness.storage.layers.has(layer.digest)


@pytest.mark.parametrize(
    ("major", "minor", "can_replace"), [(22, 20, True), (22, 100, True), (22, 9, False), (24, 20, False)]
)
async def test_node_of_a_stack_moves_only_forward_within_its_major_version(
    harness: GcHarness, major: int, minor: int, can_replace: bool
) -> None:
    header = f"#define NODE_MAJOR_VERSION {major}\n#define NODE_MINOR_VERSION {minor}\n#define NODE_PATCH_VERSION 0\n"
    content = tar_of(
        file("usr/lib/os-release", b"VERSION_CODENAME=trixie\n"),
        file("usr/local/include/node/node_version.h", header.encode()),
    )
    layer = LayerRef(digest=harness.storage.images.add_blob(content), size_bytes=len(content))
    runtime = await ImageService(harness.config, harness.storage, cast(Any, None)).runtime((layer,))
    assert str(runtime) == f"Debian trixie with Node.js {major}.{minor}.0"
    assert runtime.can_replace(StackRuntime(debian_release="trixie", node_version=(22, 20, 0))) == can_replace


async def test_periodic_collection_continues_after_a_disk_error(
    task_bugs: list[BaseException], stand_in: StandInNode, harness: GcHarness, tmp_path: Path
) -> None:
    harness.configure(state_dir=tmp_path / "missing", ended_job_retention_count=0)
    harness.jobs.records.append(ended_record("old", 1))
    stand_in.supervise(harness.collector.start)
    await asyncio.sleep(61)
    assert harness.jobs.records
    harness.config.state_dir.mkdir()
    await asyncio.sleep(60)
    assert not harness.jobs.records
    assert task_bugs, "the error reached the supervisor"
    task_bugs.clear()
