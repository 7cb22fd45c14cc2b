"""Tests for the cache of unpacked layers: concurrency, crashes and garbage collection."""

import asyncio
import errno
import os
import tarfile
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from netns import syscalls
from rootfs.errors import BlobMismatch, BlobMissing, LayerInvalid, NameInvalid, OutOfSpace
from rootfs.layers.cache import LayerCache, lower_dirs
from rootfs.layers.stream import UnpackLimits
from tests.rootfs.tars import file, link, save_blob, tar_of
from tests.support.disks import mount_real_disk
from vagrant.lab.sandbox import sh

pytestmark = pytest.mark.needs_root
MIB = 2**20


@pytest.fixture
def layers(tmp_path: Path) -> Iterator[LayerCache]:
    cache = LayerCache(tmp_path / "layers", boot_id="this-boot")
    cache.open()
    yield cache
    cache.close()


def blob_getter(path: Path) -> tuple[Callable[[], Awaitable[Path]], list[None]]:
    calls: list[None] = []

    async def get_blob() -> Path:
        calls.append(None)
        await asyncio.sleep(0)
        return path

    return get_blob, calls


def cache_entry_names(layers: LayerCache) -> list[str]:
    return sorted(path.name for path in layers.path.iterdir())


async def test_concurrent_callers_unpack_once(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(file("x", b"hello")))
    get_blob, calls = blob_getter(path)
    paths = await asyncio.gather(*(layers.ensure(digest, get_blob) for _ in range(20)))
    assert len(calls) == 1
    assert set(paths) == {layers.path_of(digest)}
    assert (paths[0] / "x").read_bytes() == b"hello"
    assert paths[0].stat().st_mode & 0o777 == 0o755
    assert layers.digests() == (digest,)


async def test_rejected_layer_leaves_nothing_and_can_be_retried(layers: LayerCache, tmp_path: Path) -> None:
    bad_blob, digest = save_blob(tmp_path, tar_of(file("ok", b"x"), link("h", "../x", is_hard=True)))
    for _ in range(2):
        with pytest.raises(LayerInvalid):
            await layers.ensure(digest, blob_getter(bad_blob)[0])
        assert cache_entry_names(layers) == []
    assert not layers.has(digest)


async def test_unpacking_keeps_a_reserve_of_disk_space_and_inodes(tmp_path: Path) -> None:
    disk_dir = tmp_path / "disk"
    disk_dir.mkdir()
    with mount_real_disk(disk_dir, 64 * MIB):
        layers = LayerCache(disk_dir / "layers")
        layers.open()
        usage = os.statvfs(disk_dir)
        free_bytes = usage.f_bavail * usage.f_frsize

        async def can_unpack(*members: tuple[tarfile.TarInfo, bytes]) -> bool:
            path, digest = save_blob(tmp_path, tar_of(*members))
            try:
                await layers.ensure(digest, blob_getter(path)[0])
            except OutOfSpace:
                assert cache_entry_names(layers) == []
                return False
            await layers.remove_unused(())
            return True

        # The rejected layers would fit on the disk, but only by using the reserve.
        assert await can_unpack(file("x", bytes(free_bytes - 20 * MIB)))
        assert not await can_unpack(file("x", bytes(free_bytes - 2 * MIB)))
        assert not await can_unpack(*(file(f"{number}") for number in range(usage.f_ffree - 100)))
        layers.close()


async def test_layer_stays_cached_after_a_restart(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(file("x")))
    await layers.ensure(digest, blob_getter(path)[0])
    reopened_cache = LayerCache(layers.path, boot_id="this-boot")
    reopened_cache.open()
    assert reopened_cache.has(digest)
    reopened_cache.close()


async def test_only_synced_layers_survive_a_power_failure(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(file("x")))
    await layers.ensure(digest, blob_getter(path)[0])
    layers.close()
    assert (layers.path / f"{digest[7:]}.ready").read_text() == "synced"
    rebooted_cache = LayerCache(layers.path, boot_id="next-boot")
    rebooted_cache.open()
    assert rebooted_cache.has(digest)
    (layers.path / f"{digest[7:]}.ready").write_text("this-boot")  # Simulate a power failure before the sync.
    rebooted_cache.open()
    recovered_cache = LayerCache(layers.path, boot_id="next-boot")
    recovered_cache.open()
    assert not recovered_cache.has(digest)
    assert cache_entry_names(recovered_cache) == []
    rebooted_cache.close()
    recovered_cache.close()


@pytest.mark.parametrize("leftover", ["new-abc", "old-abc", "a" * 64])
def test_open_removes_leftovers_of_a_crash(tmp_path: Path, leftover: str) -> None:
    (tmp_path / "layers" / leftover / "etc").mkdir(parents=True)
    (tmp_path / "layers" / ("b" * 64 + ".ready")).write_text("this-boot")
    layers = LayerCache(tmp_path / "layers", boot_id="this-boot")
    layers.open()
    assert cache_entry_names(layers) == []
    layers.close()


async def test_only_unused_layers_are_removed(layers: LayerCache, tmp_path: Path) -> None:
    first_blob, first_digest = save_blob(tmp_path, tar_of(file("x", b"1")))
    second_blob, second_digest = save_blob(tmp_path, tar_of(file("x", b"2")))
    await layers.ensure(first_digest, blob_getter(first_blob)[0])
    await layers.ensure(second_digest, blob_getter(second_blob)[0])
    assert await layers.remove_unused([second_digest]) == 1
    assert layers.digests() == (second_digest,)
    assert not layers.path_of(first_digest).exists()
    assert await layers.ensure(first_digest, blob_getter(first_blob)[0])
    assert (layers.path_of(first_digest) / "x").read_bytes() == b"1"


async def test_layer_can_be_unpacked_while_it_is_being_removed(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(*(file(f"f{i}", b"x") for i in range(500))))
    for _ in range(5):
        await layers.ensure(digest, blob_getter(path)[0])
        async with asyncio.TaskGroup() as group:
            group.create_task(layers.remove_unused([]))
            await asyncio.sleep(0)
            group.create_task(layers.ensure(digest, blob_getter(path)[0]))
        assert len(list(layers.path_of(digest).iterdir())) == 500


async def test_cancelled_caller_does_not_break_the_layer_for_others(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(*(file(f"f{i}", b"x") for i in range(2000))))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await layers.ensure(digest, blob_getter(path)[0])
    assert len(list((await layers.ensure(digest, blob_getter(path)[0])).iterdir())) == 2000


async def test_invalid_digest_is_rejected(layers: LayerCache, tmp_path: Path) -> None:
    with pytest.raises(NameInvalid):
        await layers.ensure("sha256:../../../etc", blob_getter(tmp_path)[0])


async def test_blob_must_exist_and_match_its_digest_and_limits(layers: LayerCache, tmp_path: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(file("a"), file("b")))
    with pytest.raises(BlobMissing):
        await layers.ensure(digest, blob_getter(tmp_path / "missing")[0])
    with pytest.raises(BlobMismatch):
        await layers.ensure("sha256:" + "0" * 64, blob_getter(path)[0])
    with pytest.raises(LayerInvalid):
        await layers.ensure(digest, blob_getter(path)[0], UnpackLimits(entries_max=1))
    assert cache_entry_names(layers) == []


async def test_layer_whose_sync_failed_is_valid_only_until_a_reboot(
    layers: LayerCache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: str) -> None:
        raise OSError(errno.EIO, path)

    monkeypatch.setattr(syscalls, "syncfs", fail)
    path, digest = save_blob(tmp_path, tar_of(file("x")))
    await layers.ensure(digest, blob_getter(path)[0])
    layers.close()
    for boot_id, is_cached in (("this-boot", True), ("next-boot", False)):
        cache = LayerCache(layers.path, boot_id=boot_id)
        cache.open()
        cache.close()
        assert cache.has(digest) == cache.path_of(digest).exists() == is_cached


async def test_use_is_recorded_once_and_removal_leaves_no_trace(layers: LayerCache) -> None:
    digest = "sha256:" + "a" * 64
    for _ in range(2):
        layers.path_of(digest).mkdir()
        (marker := layers.path_of(digest).with_suffix(".ready")).write_text("synced")
        layers.open()
        for is_first_use in (True, False):
            os.utime(marker, (9, 5))
            layers.touch(digest)
            assert (layers.last_used_at(digest) > 5) == is_first_use
        await layers.remove_unused(())
        assert (layers.last_used_at(digest), cache_entry_names(layers)) == (0, [])


def test_lower_directories_omit_duplicates_and_layers_below_an_opaque_root(tmp_path: Path) -> None:
    hidden, opaque, repeated, other = paths = [tmp_path / name for name in "abcd"]
    for path in paths:
        path.mkdir()
    os.setxattr(opaque, "trusted.overlay.opaque", b"y")
    assert lower_dirs([hidden, opaque, repeated, other, repeated]) == [opaque, other, repeated]


async def test_large_layer_is_unpacked_outside_this_process_with_the_same_errors(
    layers: LayerCache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("rootfs.layers.cache.unpack")
    content = os.urandom(MIB)
    path, digest = save_blob(tmp_path, tar_of(file("x", content)))
    get_blob, _ = blob_getter(path)
    with pytest.raises(LayerInvalid):
        await layers.ensure(digest, get_blob, UnpackLimits(max_bytes=1000))
    assert cache_entry_names(layers) == []
    assert (await layers.ensure(digest, get_blob) / "x").read_bytes() == content


@pytest.mark.parametrize("has_marker", [True, False])
async def test_layer_that_cannot_be_removed_affects_no_other(
    layers: LayerCache, tmp_path: Path, has_marker: bool
) -> None:
    blobs = {digest: path for path, digest in (save_blob(tmp_path, tar_of(file(name, b"1"))) for name in "xy")}
    for digest, path in blobs.items():
        await layers.ensure(digest, blob_getter(path)[0])
    layers.close()
    stuck = min(blobs)
    if not has_marker:
        layers.path_of(stuck).with_suffix(".ready").unlink()
    with closing(LayerCache(layers.path, boot_id="this-boot")) as restarted:
        sh("chattr", "+i", str(layers.path_of(stuck)))
        try:
            restarted.open()
            assert await restarted.remove_unused(()) == 1
        finally:
            sh("chattr", "-i", str(layers.path_of(stuck)))
        assert restarted.digests() == ((stuck,) if has_marker else ())
        (layers.path_of(stuck) / "leftover").touch()
        path = await restarted.ensure(stuck, blob_getter(blobs[stuck])[0])
        assert (path / "leftover").exists() == has_marker  # A directory without a marker may be incomplete.


async def test_sync_does_not_bring_back_the_marker_of_a_removed_layer(
    layers: LayerCache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_writing = threading.Event()
    is_removed = threading.Event()
    write_marker = layers._write_marker

    def write_late(name: str, content: str) -> None:
        if content == "synced":
            is_writing.set()
            is_removed.wait(0.5)  # This times out if the removal waits for the write, as it should.
        write_marker(name, content)

    monkeypatch.setattr(layers, "_write_marker", write_late)
    path, digest = save_blob(tmp_path, tar_of(file("x", b"hello")))
    await layers.ensure(digest, blob_getter(path)[0])
    assert await asyncio.to_thread(is_writing.wait, 240)
    await layers.remove_unused(())
    is_removed.set()
    layers.close()
    assert cache_entry_names(layers) == []
