"""Gives a job a file system of its own for all that it writes, whose size bounds it: ext4 without a journal in a file.

The file has no name, its loop device frees itself, and its mount hangs nowhere until the job's own mount
namespace takes it: when the last process of the job and the last fd of ours are gone, the kernel frees all three.
So a crash leaves nothing behind, and a job that outlives hostd keeps its disk. Made ready ahead (a disk takes 2 ms) by
threads of this file; refilled behind the starts. Called by `hostd.runtime.storage.manager`.

A disk begins in the host's page cache, so a short job never waits for the host's disk. One whose job lives on goes
without (`Disk.go_direct`): the kernel would copy all that is written once more, in threads as important as any process
of the host and in turns of tens of milliseconds, and hold it twice.

Where the kernel has no loop devices or no ext4 there are no disks, `refusal` says why, and jobs write into
a plain directory without a bound. The file is sparse: disks promise more than there is, and a job whose host has
no room left reads EIO, not ENOSPC.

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
from hostd.types import MIB
from netns import syscalls
from netns.syscalls import closing

POOL_SIZE = 4
UPPER, WORK, ROOT, SECRETS = "upper", "work", "root", "secrets"
_TEMPLATES_MAX = 16
# No journal: what a crash tears dies with the job. `uninit_bg` lets mkfs leave the bitmaps of empty groups unwritten.
_FEATURES = (
    "none,64bit,dir_index,dir_nlink,ext_attr,extent,extra_isize,filetype,flex_bg,huge_file,large_file,sparse_super2,"
    "uninit_bg"
)
_MKFS = (
    "mkfs.ext4", "-q", "-F", "-t", "ext4", "-b", str(BLOCK_BYTES), "-I", "256", "-i", "16384", "-m", "0",
    "-O", _FEATURES, "-E", "lazy_itable_init=1,nodiscard,num_backup_sb=0",
)  # fmt: skip
# nobarrier: nobody needs these bytes after a power cut. discard: what a job deletes goes back to the host.
_OPTIONS = (("noinit_itable", None), ("nobarrier", None), ("discard", None), ("errors", "continue"))
_log = logging.getLogger(__name__)

Extent = tuple[int, bytes]


class DiskUsage(NamedTuple):
    """How much of a disk is used, in bytes; `free_bytes` is what a job can still write."""

    used_bytes: int
    free_bytes: int

    @property
    def is_full(self) -> bool:
        """Say whether the next larger write fails: less than 1 MiB is left."""
        return self.free_bytes < MIB


class Disk:
    """One mounted file system, held by `fd`, which is its top directory (or, adopted, an overlay on top of it)."""

    def __init__(self, fd: int, size_bytes: int, device: str = "") -> None:
        self.fd = fd
        self.size_bytes = size_bytes
        self.device = device
        """Its loop device, as `MAJOR:MINOR`; nothing if it is adopted and nobody remembers."""

    @property
    def path(self) -> Path:
        """Where this process finds it."""
        return Path(f"/proc/self/fd/{self.fd}")

    @property
    def source(self) -> str:
        """Where another process of this machine finds it."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    def usage(self) -> DiskUsage:
        """Return how full it is now."""
        found = os.fstatvfs(self.fd)
        return DiskUsage((found.f_blocks - found.f_bfree) * found.f_frsize, found.f_bavail * found.f_frsize)

    def go_direct(self) -> None:
        """Have it written past the host's page cache, after what is there; takes as long as writing that.

        Where the host's file system cannot do that, and if nobody remembers the device, all stays as it is.
        """
        with contextlib.suppress(OSError, ValueError):
            number = int(self.device.partition(":")[2])
            with closing(loopdev.open_device(number, os.O_RDONLY)) as loop:
                syscalls.loop_set_direct_io(loop)

    def is_own(self) -> bool:
        """Say whether `fd` lies on a file system of `size_bytes`, and not on the host's."""
        found = os.fstatvfs(self.fd)
        return found.f_blocks * found.f_frsize <= -(-self.size_bytes // MIB) * MIB

    def close(self) -> None:
        """Let go of it; takes milliseconds when nobody else has it, for it is unmounted."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)


class Disks:
    """Makes the disks of one state directory, on which their files lie."""

    def __init__(self, folder: Path, *, size_bytes: int, pool_size: int = POOL_SIZE) -> None:
        self.refusal = "not opened yet"
        self._folder = folder
        self._size_bytes = size_bytes
        self._pool_size = pool_size
        self._ready: deque[Disk] = deque()
        self._making = 0
        self._counting = threading.Lock()
        self._templates: dict[int, list[Extent]] = {}
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="hostd-disks")
        self._is_closed = False

    def __str__(self) -> str:
        """Say it as `hostd status` shows it."""
        return f"not bounded: {self.refusal}" if self.refusal else "ext4 on loop"

    def open(self) -> None:
        """Find out, by making one, whether this kernel can; blocking."""
        if not self._pool_size:
            self.refusal = "turned off"
            return
        try:
            self._ready.append(self._make(self._size_bytes))
            self.refusal = ""
        except OSError as error:
            self.refusal = str(error)
            _log.warning("jobs' temp disks are plain directories without a bound: %s", error)
            return
        self._threads.submit(self._refill)

    async def take(self, size_bytes: int) -> Disk:
        """Return a disk of this size, rounded up to whole MiB; it is the caller's to close. Raises `OSError`."""
        size_bytes = -(-size_bytes // MIB) * MIB
        if size_bytes == self._size_bytes and self._ready:
            disk = self._ready.popleft()
            asyncio.get_running_loop().call_soon(self._refill_later)  # not in the way of the start that wants this one
            return disk
        made = asyncio.get_running_loop().run_in_executor(self._threads, self._make, size_bytes)
        try:
            return await asyncio.shield(made)
        except asyncio.CancelledError:
            made.add_done_callback(_close_unwanted)
            raise

    def _refill_later(self) -> None:
        if not self._is_closed:
            self._threads.submit(self._refill)

    def _refill(self) -> None:
        while self._has_room():
            try:
                self._ready.append(self._make(self._size_bytes))
            except OSError as error:  # the start that needs one will say so, too
                _log.warning("no temp disk could be made ahead: %s", error)
                return
            finally:
                with self._counting:
                    self._making -= 1

    def _has_room(self) -> bool:
        """Say whether the caller has to make one more, and count it: there are two threads."""
        with self._counting:
            has_room = len(self._ready) + self._making < self._pool_size and not self._is_closed
            self._making += has_room
            return has_room

    def _make(self, size_bytes: int) -> Disk:
        with tempfile.TemporaryFile(dir=self._folder) as file:
            file.truncate(size_bytes)
            for offset, content in self._template(size_bytes):
                os.pwrite(file.fileno(), content, offset)
            loop, number = loopdev.attach(file.fileno())
        with closing(loop):  # after that the mount alone keeps it
            fd = loopdev.mount(number, _OPTIONS)
        disk = Disk(fd, size_bytes, loopdev.device(number))
        try:
            for name, mode in ((UPPER, 0o755), (WORK, 0o700), (ROOT, 0o700), (SECRETS, 0o700)):
                os.mkdir(name, dir_fd=fd)
                os.chmod(name, mode, dir_fd=fd)
        except BaseException:
            disk.close()
            raise
        return disk

    def _template(self, size_bytes: int) -> list[Extent]:
        """Return what mkfs writes for this size: some ten pages."""
        if size_bytes not in self._templates:
            if len(self._templates) >= _TEMPLATES_MAX:
                self._templates.clear()
            self._templates[size_bytes] = _make_template(self._folder, size_bytes)
        return self._templates[size_bytes]

    def close(self) -> None:
        """Let go of the disks that nobody took, and wait for the threads."""
        self._is_closed = True
        self._threads.shutdown()
        while self._ready:
            self._ready.pop().close()


def _close_unwanted(made: asyncio.Future[Disk]) -> None:
    if not made.cancelled() and made.exception() is None:
        made.result().close()


def _make_template(folder: Path, size_bytes: int) -> list[Extent]:
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(size_bytes)
        fd = file.fileno()
        command = [*_MKFS, f"/proc/self/fd/{fd}"]
        made = subprocess.run(command, pass_fds=(fd,), stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if made.returncode != 0:
            raise OSError(errno.EIO, f"mkfs.ext4: {made.stderr.decode(errors='replace').strip()[-200:]}")
        return list(_content(fd))


def _content(file: int) -> Iterator[Extent]:
    """Yield the runs of blocks that are not all zero."""
    offset = 0
    while True:
        try:
            begin = os.lseek(file, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole is left
                return
            raise
        offset = os.lseek(file, begin, os.SEEK_HOLE)
        run = bytearray()
        for at in range(begin, offset, BLOCK_BYTES):
            block = os.pread(file, min(BLOCK_BYTES, offset - at), at)
            if block.count(0) != len(block):
                run += block
            elif run:
                yield at - len(run), bytes(run)
                run.clear()
        if run:
            yield offset - len(run), bytes(run)
