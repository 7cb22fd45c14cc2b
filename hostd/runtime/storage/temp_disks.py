"""Temp disks: a size-limited file system for each job's writes, as ext4 without a journal in a sparse file.

The file is unlinked. Its loop device detaches automatically. Its mount is attached only in the job's mount
namespace. The kernel frees all three once the job's last process has exited and hostd's fd is closed. A crash therefore
leaks nothing, and a job that outlives hostd keeps its disk. Creating a disk takes 2 ms, so background threads keep a
pool of them.

A disk starts out in the host's page cache, so a short job never waits for the host's disk. For a longer job it switches
to direct I/O (`TempDisk.enable_direct_io`). Otherwise the kernel would cache all data twice, and would copy it in
threads that compete with the host's processes for tens of milliseconds at a time.

If the kernel lacks loop devices or ext4, `TempDiskPool.unavailable_reason` is set, and jobs write to a plain directory
without a limit. Sparse files overcommit the host's disk. When that disk is full, a job gets EIO instead of ENOSPC.

Source: Documentation/admin-guide/ext4.rst, mke2fs(8).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import subprocess
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from hostd.runtime.storage import loopdev
from hostd.runtime.storage.loopdev import BLOCK_BYTES
from hostd.types.limits import MIB
from netns import syscalls
from netns.syscalls import closing

DEFAULT_POOL_SIZE = 4
UPPER_DIR, WORK_DIR, ROOT_DIR, SECRETS_MOUNT_DIR = "upper", "work", "root", "secrets"
_TEMPLATES_MAX = 16
# No journal, because the data does not outlive the job. With `uninit_bg`, mkfs skips the bitmaps of empty groups.
_EXT4_FEATURES = (
    "none,64bit,dir_index,dir_nlink,ext_attr,extent,extra_isize,filetype,flex_bg,huge_file,large_file,sparse_super2,"
    "uninit_bg"
)
_MKFS_COMMAND = (
    "mkfs.ext4", "-q", "-F", "-t", "ext4", "-b", str(BLOCK_BYTES), "-I", "256", "-i", "16384", "-m", "0",
    "-O", _EXT4_FEATURES, "-E", "lazy_itable_init=1,nodiscard,num_backup_sb=0",
)  # fmt: skip
# nobarrier: the data is not needed after a power failure. discard: deleted files free space on the host.
_MOUNT_OPTIONS = (("noinit_itable", None), ("nobarrier", None), ("discard", None), ("errors", "continue"))
_log = logging.getLogger(__name__)

Extent = tuple[int, bytes]


class DiskUsage(NamedTuple):
    """The usage of a disk. `free_bytes` is how much a job can still write."""

    used_bytes: int
    free_bytes: int

    @property
    def is_full(self) -> bool:
        """Whether less than 1 MiB is left, so that the next large write will fail."""
        return self.free_bytes < MIB


class TempDisk:
    """A mounted temp disk. `fd` is its root directory or, with `is_overlay`, the root of the job on top of it."""

    def __init__(self, fd: int, size_bytes: int, device: str = "", *, is_overlay: bool = False) -> None:
        self.fd = fd
        self.is_overlay = is_overlay
        self.size_bytes = size_bytes
        self.device = device
        """The loop device as `MAJOR:MINOR`. May be empty for an adopted disk."""

    @property
    def path(self) -> Path:
        """The path of the disk for this process."""
        return Path(f"/proc/self/fd/{self.fd}")

    @property
    def source(self) -> str:
        """The path of the disk for other processes on this host."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    def usage(self) -> DiskUsage:
        """Return the current usage."""
        stats = os.fstatvfs(self.fd)
        return DiskUsage((stats.f_blocks - stats.f_bfree) * stats.f_frsize, stats.f_bavail * stats.f_frsize)

    def enable_direct_io(self) -> None:
        """Switch the loop device to direct I/O, blocking until the cached data has been written.

        Does nothing if the host's file system does not support direct I/O or if the device is unknown.
        """
        with contextlib.suppress(OSError, ValueError):
            number = int(self.device.partition(":")[2])
            with closing(loopdev.open_device(number, os.O_RDONLY)) as loop_fd:
                syscalls.loop_set_direct_io(loop_fd)

    def mount_again(self) -> TempDisk:
        """Return another mount of the disk itself. Raises `OSError`, or `ValueError` if the device is unknown."""
        number = int(self.device.partition(":")[2])
        return TempDisk(loopdev.mount(number, _MOUNT_OPTIONS), self.size_bytes, self.device)

    def is_dedicated(self) -> bool:
        """Return whether `fd` is on a file system no larger than `size_bytes`, and so not on the host's."""
        stats = os.fstatvfs(self.fd)
        return stats.f_blocks * stats.f_frsize <= -(-self.size_bytes // MIB) * MIB

    def close(self) -> None:
        """Close the fd. For the last user this unmounts the disk, which takes milliseconds."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)


class TempDiskPool:
    """Creates temp disks in a state directory, and keeps a pool of disks of the default size."""

    def __init__(self, directory: Path, *, size_bytes: int, pool_size: int = DEFAULT_POOL_SIZE) -> None:
        self.unavailable_reason = "not opened yet"
        self._directory = directory
        self._size_bytes = size_bytes
        self._pool_size = pool_size
        self._ready_disks: deque[TempDisk] = deque()
        self._pending_count = 0
        self._pending_lock = threading.Lock()
        self._templates: dict[int, list[Extent]] = {}
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="hostd-disks")
        self._is_closed = False

    def __str__(self) -> str:
        """Describe the pool for `hostd status`."""
        return f"no size limit: {self.unavailable_reason}" if self.unavailable_reason else "ext4 on loop"

    def open(self) -> None:
        """Create a first disk to check that the kernel supports temp disks. Blocks."""
        if not self._pool_size:
            self.unavailable_reason = "disabled"
            return
        try:
            self._ready_disks.append(self._create_disk(self._size_bytes))
            self.unavailable_reason = ""
        except OSError as error:
            self.unavailable_reason = str(error)
            _log.warning("temp disks are unavailable, so jobs use directories without a size limit: %s", error)
            return
        self._threads.submit(self._refill)

    async def take(self, size_bytes: int) -> TempDisk:
        """Return a disk of this size, rounded up to whole MiB. The caller must close it. Raises `OSError`."""
        size_bytes = -(-size_bytes // MIB) * MIB
        if size_bytes == self._size_bytes and self._ready_disks:
            disk = self._ready_disks.popleft()
            asyncio.get_running_loop().call_soon(self._refill_later)  # Deferred so that it does not delay this launch.
            return disk
        future = asyncio.get_running_loop().run_in_executor(self._threads, self._create_disk, size_bytes)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            future.add_done_callback(_close_abandoned)
            raise

    def _refill_later(self) -> None:
        if not self._is_closed:
            self._threads.submit(self._refill)

    def _refill(self) -> None:
        while self._claim_refill():
            try:
                self._ready_disks.append(self._create_disk(self._size_bytes))
            except OSError as error:  # A launch that needs a disk will report the error too.
                _log.warning("failed to refill the temp disk pool: %s", error)
                return
            finally:
                with self._pending_lock:
                    self._pending_count -= 1

    def _claim_refill(self) -> bool:
        """Return whether the pool needs another disk, and count it as pending so that only one thread creates it."""
        with self._pending_lock:
            is_needed = len(self._ready_disks) + self._pending_count < self._pool_size and not self._is_closed
            self._pending_count += is_needed
            return is_needed

    def _create_disk(self, size_bytes: int) -> TempDisk:
        template = self._template(size_bytes)
        with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
            file.truncate(size_bytes)
            # Attach the file while it is empty, because recent kernels sync it to the host's disk at this point.
            loop_fd, number = loopdev.attach(file.fileno())
            with closing(loop_fd):  # Afterwards the mount keeps the device attached.
                for offset_bytes, content in template:
                    os.pwrite(file.fileno(), content, offset_bytes)  # Only this write reports a full host.
                    os.pwrite(loop_fd, content, offset_bytes)  # udev's probe may have left zeros in the device's cache.
                fd = loopdev.mount(number, _MOUNT_OPTIONS)
        disk = TempDisk(fd, size_bytes, loopdev.device_number(number))
        try:
            for name, mode in ((UPPER_DIR, 0o755), (WORK_DIR, 0o700), (ROOT_DIR, 0o700), (SECRETS_MOUNT_DIR, 0o700)):
                os.mkdir(name, dir_fd=fd)
                os.chmod(name, mode, dir_fd=fd)
        except BaseException:
            disk.close()
            raise
        return disk

    def _template(self, size_bytes: int) -> list[Extent]:
        """Return the extents that mkfs writes for this size, about ten pages."""
        if size_bytes not in self._templates:
            if len(self._templates) >= _TEMPLATES_MAX:
                self._templates.clear()
            self._templates[size_bytes] = _create_template(self._directory, size_bytes)
        return self._templates[size_bytes]

    def close(self) -> None:
        """Wait for the threads and close the unused disks."""
        self._is_closed = True
        self._threads.shutdown()
        while self._ready_disks:
            self._ready_disks.pop().close()


def _close_abandoned(future: asyncio.Future[TempDisk]) -> None:
    if not future.cancelled() and future.exception() is None:
        future.result().close()


def _create_template(directory: Path, size_bytes: int) -> list[Extent]:
    with tempfile.TemporaryFile(dir=directory) as file:
        file.truncate(size_bytes)
        fd = file.fileno()
        command = [*loopdev.WITHOUT_MOUNT_TABLE, *_MKFS_COMMAND, f"/proc/self/fd/{fd}"]
        result = subprocess.run(command, pass_fds=(fd,), stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if result.returncode != 0:
            raise OSError(errno.EIO, f"mkfs.ext4: {result.stderr.decode(errors='replace').strip()[-200:]}")
        return list(_nonzero_extents(fd))


def _nonzero_extents(fd: int) -> Iterator[Extent]:
    """Yield the runs of blocks that are not all zero."""
    offset_bytes = 0
    while True:
        try:
            data_offset_bytes = os.lseek(fd, offset_bytes, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole is left
                return
            raise
        offset_bytes = os.lseek(fd, data_offset_bytes, os.SEEK_HOLE)
        run = bytearray()
        for block_offset_bytes in range(data_offset_bytes, offset_bytes, BLOCK_BYTES):
            block = os.pread(fd, min(BLOCK_BYTES, offset_bytes - block_offset_bytes), block_offset_bytes)
            if block.count(0) != len(block):
                run += block
            elif run:
                yield block_offset_bytes - len(run), bytes(run)
                run.clear()
        if run:
            yield offset_bytes - len(run), bytes(run)
