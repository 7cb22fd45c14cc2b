"""Size-limited volumes: ext4 with a journal in a sparse file.

Jobs see the subdirectory `data`, because the root contains `lost+found` and databases require an empty directory. Each
job gets its own mount of the same file system. Before the first mount, the file system is checked as at boot and grown
if a larger size is requested. It never shrinks. Deleted files free space on the host.

Sparse files overcommit the host's disk. When that disk is full, a job gets EIO instead of ENOSPC. If the journal cannot
be written, the volume stays read-only until all jobs have unmounted it.

All functions block. The caller must serialize the operations on each volume.

Source: ext4(5), mke2fs(8), e2fsck(8), resize2fs(8), Documentation/filesystems/ext4/super.rst,
ioctl_fsfreeze in Documentation/filesystems/locking.rst.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hostd.errors import VolumeCorrupt
from hostd.runtime.storage import loopdev
from netns import syscalls
from netns.errors import KernelError
from netns.syscalls import closing
from rootfs import commands

DATA_DIR = "data"
_MKFS_COMMAND = (
    "mkfs.ext4", "-q", "-F", "-b", str(loopdev.BLOCK_BYTES), "-I", "256", "-i", "8192", "-m", "0",
    "-E", "assume_storage_prezeroed=1,nodiscard",
)  # fmt: skip
_MOUNT_OPTIONS = (("discard", None), ("errors", "remount-ro"))
_FSCK_REPAIRED, _FSCK_CORRUPT = 3, 4
_DETACH_TIMEOUT_S, _POLL_INTERVAL_S = 10.0, 0.02
_SUPERBLOCK_BYTES = 1024  # Both the size and the offset of the superblock.


class VolumeDisk(NamedTuple):
    """One mount of a volume. `fd` is its root directory and `device` is `MAJOR:MINOR`."""

    fd: int
    device: str

    @property
    def source(self) -> str:
        """The path of the mount for other processes on this host."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    def close(self) -> None:
        """Close the mount. Closing the last one blocks until all data is written."""
        os.close(self.fd)


def create_image(path: Path, size_bytes: int) -> None:
    """Durably create the image file of a new volume. Raises `OSError`, with ENOSPC if the host's disk is full."""
    with closing(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)) as fd:
        os.ftruncate(fd, size_bytes)
        with tempfile.TemporaryDirectory() as content:
            data = Path(content, DATA_DIR)
            data.mkdir()
            data.chmod(0o755)  # Non-root users in jobs need access, regardless of the daemon's umask.
            _run_e2fsprogs(*_MKFS_COMMAND, "-d", content, str(path))
        os.fsync(fd)


def file_system_size_bytes(path: Path) -> int:
    """Return the size in bytes of the file system in an image file. After a crash the file may be larger."""
    with path.open("rb") as file:
        file.seek(_SUPERBLOCK_BYTES)
        superblock = file.read(_SUPERBLOCK_BYTES)
    low, high = (int.from_bytes(superblock[offset : offset + 4], "little") for offset in (0x4, 0x150))
    return (high << 32 | low) * loopdev.BLOCK_BYTES


def mount(path: Path, size_bytes: int = 0) -> VolumeDisk:
    """Return a new mount of a volume. If it is not mounted yet, grow it to `size_bytes` first.

    Raises `LaunchFailed` if `e2fsck -p` cannot repair the file system, and `OSError` if the mount fails.
    """
    loop_fd, number = _find_mounted(path) or _attach(path, size_bytes)
    with closing(loop_fd):  # Afterwards the mount keeps the device attached.
        return VolumeDisk(loopdev.mount(number, _MOUNT_OPTIONS), loopdev.device_number(number))


def _find_mounted(path: Path) -> tuple[int, int] | None:
    """Like `loopdev.find_attached`, but first let a device that is no longer mounted detach.

    udev opens every loop device to probe it, which can keep the device attached after the last unmount. Reusing that
    device would skip the file system check and the resize.
    """
    attached = loopdev.find_attached(path)
    if attached is None or loopdev.is_mounted(attached[1]):
        return attached
    loop_fd, number = attached
    os.close(loop_fd)
    deadline_s = time.monotonic() + _DETACH_TIMEOUT_S
    while loopdev.is_attached(number) and not loopdev.is_mounted(number) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
    return loopdev.find_attached(path)


def _attach(path: Path, size_bytes: int) -> tuple[int, int]:
    _fsck(path, is_full_check=False)
    if size_bytes > file_system_size_bytes(path):
        _fsck(path, is_full_check=True)  # resize2fs requires a full check.
        os.truncate(path, max(size_bytes, path.stat().st_size))
        _run_e2fsprogs("resize2fs", str(path))
    with closing(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as file:
        loop_fd, number = loopdev.attach(file)
    with contextlib.suppress(KernelError):  # The host's file system may not support direct I/O.
        syscalls.loop_set_direct_io(loop_fd)
    return loop_fd, number


def _fsck(path: Path, *, is_full_check: bool) -> None:
    """Replay the journal and make the repairs that are safe without an operator."""
    _run_e2fsprogs("e2fsck", "-pf" if is_full_check else "-p", str(path), max_ok_status=_FSCK_REPAIRED)


@contextlib.contextmanager
def frozen(path: Path) -> Iterator[None]:
    """Freeze a volume so that its image file is consistent. Writes by jobs block until the context exits."""
    with closing(mount(path).fd) as fd, closing(_open_root(fd)) as root_fd:
        syscalls.freeze(root_fd)
        try:
            yield
        finally:
            syscalls.thaw(root_fd)


def thaw(path: Path) -> None:
    """Thaw a volume that was left frozen by a killed hostd."""
    attached = loopdev.find_attached(path)
    if attached is None:
        return
    loop_fd, number = attached
    os.close(loop_fd)
    with closing(loopdev.mount(number, _MOUNT_OPTIONS)) as fd, closing(_open_root(fd)) as root_fd:
        try:
            syscalls.thaw(root_fd)
        except KernelError as error:
            if error.errno != errno.EINVAL:  # EINVAL means that it was not frozen.
                raise


def _open_root(mount_fd: int) -> int:
    """Open the root directory of a mount, because the mount fd itself does not support ioctl."""
    return os.open(f"/proc/self/fd/{mount_fd}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _run_e2fsprogs(*command: str, max_ok_status: int = 0) -> None:
    """Run an e2fsprogs command. Exit codes up to `max_ok_status` count as success."""
    result = commands.run(*command)
    if 0 <= result.returncode <= max_ok_status:
        return
    output = " ".join((result.stderr or result.stdout).split())[-300:]
    if os.strerror(errno.ENOSPC) in output:
        raise OSError(errno.ENOSPC, f"{command[0]}: {output}")
    if command[0] == "e2fsck" and result.returncode >= _FSCK_CORRUPT:
        raise VolumeCorrupt(
            f"volume {Path(command[-1]).name} is corrupt: {output}",
            hint=f"repair it with `e2fsck -f {command[-1]}`, or restore a snapshot with `hostd volume restore`",
            step="files",
        )
    raise OSError(errno.EIO, f"{command[0]}: {output}")
