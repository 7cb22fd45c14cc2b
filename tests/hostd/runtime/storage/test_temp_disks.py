"""Temp disks enforce their size and are freed with their last user."""

import asyncio
import contextlib
import errno
import os
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from hostd.runtime.storage import loopdev, temp_disks
from hostd.runtime.storage.temp_disks import TempDisk, TempDiskPool
from hostd.types.limits import MIB
from netns import syscalls
from netns.errors import KernelError
from tests.hostd.runtime.storage.support import loop_devices_in
from tests.support import machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4)]

SIZE_BYTES = 32 * MIB


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[TempDiskPool]:
    disk_pool = TempDiskPool(tmp_path, size_bytes=SIZE_BYTES, pool_size=2)
    await asyncio.to_thread(disk_pool.open)
    assert disk_pool.unavailable_reason == ""
    yield disk_pool
    await asyncio.to_thread(disk_pool.close)
    wait_until("the loop devices are freed", lambda: not loop_devices_in(tmp_path))


def fill_disk(directory: Path) -> int:
    """Write until the disk is full and return the number of bytes written."""
    path = directory / "big"
    with path.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(b"x" * 65536):
            pass
    return path.stat().st_size


async def test_disk_size_is_enforced(pool: TempDiskPool) -> None:
    disk = await pool.take(SIZE_BYTES)
    before = disk.usage()
    assert before.free_bytes <= SIZE_BYTES
    written_bytes = await asyncio.to_thread(fill_disk, disk.path / temp_disks.UPPER_DIR)
    assert SIZE_BYTES * 0.8 < written_bytes <= SIZE_BYTES
    after = disk.usage()
    assert after.is_full
    assert not before.is_full
    assert after.used_bytes >= written_bytes
    (disk.path / temp_disks.UPPER_DIR / "big").unlink()
    assert not disk.usage().is_full
    disk.close()
    disk.close()


async def test_concurrent_requests_get_distinct_disks_of_the_requested_sizes(
    pool: TempDiskPool, tmp_path: Path
) -> None:
    sizes_bytes = [SIZE_BYTES] * 40 + [8 * MIB, 100 * MIB, 4096 * MIB, 65536 * MIB] + [9 * MIB + 1] * 4
    disks = await asyncio.gather(*(pool.take(size_bytes) for size_bytes in sizes_bytes))
    assert [disk.size_bytes for disk in disks[-5:]] == [65536 * MIB] + [10 * MIB] * 4
    assert len({os.fstat(disk.fd).st_dev for disk in disks}) == len(sizes_bytes)
    assert len(loop_devices_in(tmp_path)) >= len(sizes_bytes)
    for disk in disks:
        disk.close()


async def test_refill_threads_do_not_exceed_pool_size(pool: TempDiskPool, tmp_path: Path) -> None:
    for _ in range(20):
        for disk in [await pool.take(SIZE_BYTES) for _ in range(4)]:
            disk.close()
    (await pool.take(8 * MIB)).close()  # By now, every queued refill has started.
    await asyncio.to_thread(wait_until, "only the pooled disks remain", lambda: len(loop_devices_in(tmp_path)) <= 2)


async def test_disk_has_no_path_on_host(pool: TempDiskPool, tmp_path: Path) -> None:
    disk = await pool.take(SIZE_BYTES)
    assert list(tmp_path.iterdir()) == []
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()
    assert sorted(path.name for path in disk.path.iterdir()) == ["lost+found", "root", "secrets", "upper", "work"]
    disk.close()


async def test_short_lived_disk_allocates_no_blocks_on_the_host(pool: TempDiskPool) -> None:
    def discard_count() -> str:  # The host's disk is a temp disk too, so it discards each block that is freed.
        return Path(f"/sys/dev/block/{host.device}/stat").read_text().split()[11]

    with (
        contextlib.closing(await pool.take(SIZE_BYTES)) as host,
        contextlib.closing(TempDiskPool(host.path, size_bytes=SIZE_BYTES)) as nested_pool,
    ):
        for _ in range(10):  # The first attempt runs mkfs, and other tests may sync all file systems.
            before = discard_count()
            (await nested_pool.take(SIZE_BYTES)).close()
            if discard_count() == before:
                return
    pytest.fail("every temp disk was written to the host's disk")


def test_deleted_file_frees_host_space(tmp_path: Path) -> None:
    # Isolate the host's disk usage from other tests.
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "none", str(tmp_path)], check=True)
    pool = TempDiskPool(tmp_path, size_bytes=SIZE_BYTES, pool_size=1)
    try:
        pool.open()
        assert pool.unavailable_reason == ""

        def host_used_bytes() -> int:
            usage = os.statvfs(tmp_path)
            return (usage.f_blocks - usage.f_bfree) * usage.f_frsize

        disk = asyncio.run(pool.take(SIZE_BYTES))
        (disk.path / "x").write_bytes(os.urandom(16 * MIB))
        with (disk.path / "x").open("rb") as file:
            os.fsync(file.fileno())
        assert host_used_bytes() > 16 * MIB
        (disk.path / "x").unlink()
        root_fd = os.open(disk.path, os.O_RDONLY)
        os.fsync(root_fd)
        os.close(root_fd)
        wait_until("the host's space is freed", lambda: host_used_bytes() < 4 * MIB)
        disk.close()
    finally:
        pool.close()
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


async def test_cancelled_take_leaks_no_disk(pool: TempDiskPool, tmp_path: Path) -> None:
    take_task = asyncio.ensure_future(pool.take(77 * MIB))
    await asyncio.sleep(0)
    take_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await take_task


def test_killing_the_owner_frees_loop_device_and_file(tmp_path: Path) -> None:
    program = textwrap.dedent(
        f"""
        import asyncio, sys
        from pathlib import Path
        from hostd.runtime.storage.temp_disks import TempDiskPool
        pool = TempDiskPool(Path({str(tmp_path)!r}), size_bytes={SIZE_BYTES})
        pool.open()
        disk = asyncio.run(pool.take({SIZE_BYTES}))
        (disk.path / "upper/file").write_bytes(b"x" * 1000000)
        print(pool.unavailable_reason, flush=True)
        while True:
            asyncio.run(pool.take({SIZE_BYTES})).close()
        """
    )
    owner = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[4]
    )
    assert owner.stdout is not None
    assert owner.stdout.readline() == "\n"
    assert loop_devices_in(tmp_path)
    owner.kill()
    owner.wait()
    owner.stdout.close()
    wait_until("the loop devices are freed", lambda: not loop_devices_in(tmp_path))
    assert list(tmp_path.iterdir()) == []


def uses_direct_io(disk: TempDisk) -> bool:
    return Path(f"/sys/dev/block/{disk.device}/loop/dio").read_text().strip() == "1"


async def test_direct_io_preserves_content(pool: TempDiskPool) -> None:
    disk = await pool.take(SIZE_BYTES)
    before, after = os.urandom(MIB), os.urandom(MIB)
    (disk.path / "before").write_bytes(before)
    assert not uses_direct_io(disk)
    disk.enable_direct_io()
    disk.enable_direct_io()
    assert uses_direct_io(disk)
    (disk.path / "after").write_bytes(after)
    os.sync()
    for name, content in (("before", before), ("after", after)):
        with (disk.path / name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert file.read() == content
    assert fill_disk(disk.path / temp_disks.UPPER_DIR) > 0
    disk.close()


async def test_disk_is_usable_without_direct_io_support(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_: int) -> None:
        raise KernelError(errno.EINVAL, "ioctl", "LOOP_SET_DIRECT_IO")

    monkeypatch.setattr(syscalls, "loop_set_direct_io", reject)
    pool = TempDiskPool(tmp_path, size_bytes=SIZE_BYTES, pool_size=1)
    await asyncio.to_thread(pool.open)
    try:
        assert pool.unavailable_reason == ""
        disk = await pool.take(SIZE_BYTES)
        disk.enable_direct_io()
        assert not uses_direct_io(disk)
        disk.close()
    finally:
        await asyncio.to_thread(pool.close)


async def test_missing_loop_devices_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loopdev, "_LOOP_CONTROL_PATH", str(tmp_path / "none"))
    pool = TempDiskPool(tmp_path, size_bytes=SIZE_BYTES)
    await asyncio.to_thread(pool.open)
    assert "none" in pool.unavailable_reason
    await asyncio.to_thread(pool.close)
    assert loop_devices_in(tmp_path) == []


async def test_new_disk_is_dedicated_and_allows_no_devices_or_setuid(pool: TempDiskPool) -> None:
    assert str(pool) == "ext4 on loop"
    with contextlib.closing(await pool.take(SIZE_BYTES - 1)) as disk:
        assert disk.size_bytes == SIZE_BYTES
        assert TempDisk(disk.fd, SIZE_BYTES - 1).is_dedicated()
        assert not TempDisk(disk.fd, SIZE_BYTES // 2).is_dedicated()
        flags = os.ST_NOSUID | os.ST_NODEV
        assert os.fstatvfs(disk.fd).f_flag & flags == flags
        modes = {"upper": 0o755, "work": 0o700, "root": 0o700, "secrets": 0o700}
        assert {name: (disk.path / name).stat().st_mode & 0o777 for name in modes} == modes


@pytest.mark.parametrize(("pool_size", "reason"), [(0, "disabled"), (1, "mkfs.ext4")])
def test_unusable_pool_reports_why(tmp_path: Path, pool_size: int, reason: str) -> None:
    with contextlib.closing(TempDiskPool(tmp_path, size_bytes=4096, pool_size=pool_size)) as pool:
        pool.open()
        assert str(pool).startswith("no size limit: ")
        assert reason in str(pool)
