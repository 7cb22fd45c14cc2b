"""Size-limited volumes: ext4 with a journal in a sparse file.

Jobs see the subdirectory `data`, because the root contains `lost+found` and databases require an empty directory. Each
job gets its own mount of the same file system. Before the first mount, the file system is checked as at boot and grown
if a larger size is requested. `grow` also enlarges a mounted one. It never shrinks. Deleted files free space on the
host.

Sparse files overcommit the host's disk. When that disk is full, a write into a hole fails and the job gets an error. If
metadata cannot be written, the volume is read-only until all jobs have unmounted it. The image is then in the same
state as after a power failure, and the latest synced changes are only in its journal. Two rules preserve them:

- A journal that is in use has no holes. If a commit fails, fsync can still report success for another file in that
  transaction.
- e2fsck never replays the journal on a full disk. A replay also writes into holes, and after a failed write e2fsck
  leaves a superblock with a wrong checksum. The kernel fails the mount instead, and can repeat the replay later.

All functions block. The caller must serialize the operations on each volume.

Source: ext4(5), mke2fs(8), e2fsck(8), resize2fs(8), debugfs(8), Documentation/filesystems/ext4/super.rst,
ioctl_fsfreeze in Documentation/filesystems/locking.rst.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hostd.errors import VolumeCorrupt, VolumeInUse
from hostd.runtime.storage import loopdev
from hostd.types.volumes import VolumeUsage, is_volume_smaller
from netns import syscalls
from netns.errors import KernelError
from netns.syscalls import closing, kernel_version
from rootfs import commands

DATA_DIR = "data"
_MKFS_COMMAND = (
    "mkfs.ext4", "-q", "-F", "-b", str(loopdev.BLOCK_BYTES), "-I", "256", "-i", "8192", "-m", "0",
    "-E", "assume_storage_prezeroed=1,nodiscard",
)  # fmt: skip
_ABORTS_ON_DATA_ERROR = kernel_version() >= (7, 3)
"""Whether a failed write of file data also makes a volume read-only. Without that, reads of the file can fail until the
next mount. 7.3 is the oldest kernel on which this was found to be safe. On 6.1, an abort can erase a replaced
file (findings/ext4-discards-blocks-of-an-aborted-transaction.sh)."""
_MOUNT_OPTIONS = (
    ("discard", None),
    ("errors", "remount-ro"),
    ("data_err", "abort" if _ABORTS_ON_DATA_ERROR else "ignore"),
)
_FSCK_REPAIRED, _FSCK_CORRUPT = 3, 4
_DETACH_TIMEOUT_S, _POLL_INTERVAL_S = 10.0, 0.02
_SUPERBLOCK_BYTES = 1024  # Both the size and the offset of the superblock.
_BLOCKS_LOW_OFFSET_BYTES, _BLOCKS_HIGH_OFFSET_BYTES = 0x4, 0x150  # in the superblock
_INCOMPAT_FEATURES_OFFSET_BYTES, _ERROR_COUNT_OFFSET_BYTES = 0x60, 0x194
_FREE_BLOCKS_LOW_OFFSET_BYTES, _FREE_BLOCKS_HIGH_OFFSET_BYTES, _OVERHEAD_OFFSET_BYTES = 0xC, 0x158, 0x248
_INODES_OFFSET_BYTES, _FREE_INODES_OFFSET_BYTES = 0x0, 0x10
_RESERVED_BLOCKS_MAX = 4096  # The kernel keeps 2 % of the blocks for itself, up to this number.
_INCOMPAT_RECOVER = 0x4
_REPAIR_FREE_MIN_BYTES = 64 * 2**20
_ALLOCATION_STEP_BYTES = 2**20  # XFS needs this much free space even if the range is already allocated.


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
    return (
        _superblock_field(path, _BLOCKS_HIGH_OFFSET_BYTES) << 32 | _superblock_field(path, _BLOCKS_LOW_OFFSET_BYTES)
    ) * loopdev.BLOCK_BYTES


def _superblock_field(path: Path, offset_bytes: int) -> int:
    with path.open("rb") as file:
        file.seek(_SUPERBLOCK_BYTES + offset_bytes)
        return int.from_bytes(file.read(4), "little")


def _needs_replay(path: Path) -> bool:
    return bool(_superblock_field(path, _INCOMPAT_FEATURES_OFFSET_BYTES) & _INCOMPAT_RECOVER)


def has_space_for_repair(path: Path) -> bool:
    """Return whether the disk that holds `path` has enough free space to repair a volume."""
    disk = os.statvfs(path)  # On a full Btrfs, `f_bfree` can still be large.
    return disk.f_bavail * disk.f_frsize >= _REPAIR_FREE_MIN_BYTES


def mount(path: Path, size_bytes: int = 0) -> VolumeDisk:
    """Return a new mount of a volume. If it is not mounted yet, grow it to `size_bytes` first.

    Raises:
        VolumeCorrupt: `e2fsck -p` cannot repair the file system.
        VolumeInUse: The volume is still mounted after an error has made it read-only.
        OSError: The mount failed. ENOSPC means that the host's disk is too full to recover the volume.
    """
    attached = _find_mounted(path)
    if attached is None:
        _restore_recovery_flag(path)
    if attached is None and _needs_replay(path):
        _replay_journal(path)
        attached = _find_mounted(path)
    if attached is None:
        _check_and_grow(path, size_bytes)
        _allocate_journal(path)
    loop_fd, number = attached or _attach(path)
    with closing(loop_fd):  # Afterwards the mount keeps the device attached.
        if loopdev.has_errors(number):  # Another mount would share the error, and would delay the repair.
            raise VolumeInUse(
                f"volume {path.name} is read-only after an I/O error, and is still mounted", hint="run `hostd doctor`"
            )
        return VolumeDisk(loopdev.mount(number, _MOUNT_OPTIONS), loopdev.device_number(number))


def grow(path: Path, size_bytes: int) -> None:
    """Grow a volume to `size_bytes`, whether it is mounted or not.

    Raises `VolumeInUse` if it is mounted and the kernel refuses, and the errors of `mount`.
    """
    with contextlib.closing(mount(path, size_bytes)) as disk, closing(open_root(disk.fd)) as root_fd:
        old_bytes = file_system_size_bytes(path)
        if not is_volume_smaller(old_bytes, size_bytes):
            return
        try:
            syscalls.ext4_resize(root_fd, old_bytes // loopdev.BLOCK_BYTES)  # A refusal then leaves the file as it is.
        except KernelError as error:
            reason = "hostd lacks CAP_SYS_RESOURCE" if error.errno == errno.EPERM else os.strerror(error.errno or 0)
            raise VolumeInUse(
                f"the kernel refuses to enlarge a mounted file system ({reason})", hint="stop the volume's jobs first"
            ) from error
        os.truncate(path, max(size_bytes, path.stat().st_size))
        with path.open("rb") as file:
            os.fsync(file.fileno())  # After a power failure, the file system must not be larger than its file.
        with closing(loopdev.open_device(os.minor(os.fstat(root_fd).st_dev))) as loop_fd:
            syscalls.loop_set_capacity(loop_fd)
        syscalls.ext4_resize(root_fd, size_bytes // loopdev.BLOCK_BYTES)


def usage(path: Path, loop_number: int | None) -> VolumeUsage:
    """Measure a volume, given its loop device if it has one. Raises `OSError`.

    The superblock's counters are current only after an unmount, so the kernel is asked about a mounted volume.
    """
    if loop_number is not None and loopdev.is_mounted(loop_number):
        with closing(loopdev.open_device(loop_number)):  # While it is open, no other file can get this device.
            if not loopdev.is_attached_to(loop_number, path):
                raise OSError(errno.ENXIO, f"volume {path.name} has just been unmounted")
            with closing(loopdev.mount(loop_number, _MOUNT_OPTIONS)) as fd:
                stats = os.fstatvfs(fd)
        return _usage(stats.f_blocks - stats.f_bfree, stats.f_bavail, stats.f_files, stats.f_ffree)
    field, block_count = partial(_superblock_field, path), file_system_size_bytes(path) // loopdev.BLOCK_BYTES
    free_count = field(_FREE_BLOCKS_HIGH_OFFSET_BYTES) << 32 | field(_FREE_BLOCKS_LOW_OFFSET_BYTES)
    return _usage(
        max(0, block_count - field(_OVERHEAD_OFFSET_BYTES) - free_count),
        max(0, free_count - min(block_count // 50, _RESERVED_BLOCKS_MAX)),
        field(_INODES_OFFSET_BYTES),
        field(_FREE_INODES_OFFSET_BYTES),
    )


def _usage(used_blocks: int, available_blocks: int, inode_count: int, free_inode_count: int) -> VolumeUsage:
    return VolumeUsage(
        used_bytes=used_blocks * loopdev.BLOCK_BYTES,
        available_bytes=available_blocks * loopdev.BLOCK_BYTES,
        used_percent=100 * used_blocks // max(1, used_blocks + available_blocks),
        inodes_used_percent=100 * (inode_count - free_inode_count) // max(1, inode_count),
    )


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


def _restore_recovery_flag(path: Path) -> None:
    """Set `needs_recovery` if the journal still has transactions.

    Linux 6.1 clears the flag if the journal aborts during the unmount. It also records an error. Without the flag,
    `e2fsck -p` gives up and a mount would discard the journal.
    """
    if _needs_replay(path) or not _superblock_field(path, _ERROR_COUNT_OFFSET_BYTES) or not has_space_for_repair(path):
        return
    header = commands.run("dumpe2fs", "-h", str(path)).stdout
    if re.search(r"^Journal start: +[1-9]", header, re.MULTILINE):
        # Until the replay, the bitmaps may not match their checksums. `-n` ignores that.
        _run_e2fsprogs("debugfs", "-w", "-n", "-R", "feature needs_recovery", str(path))


def _replay_journal(path: Path) -> None:
    """Let the kernel replay the journal. After a failure, the image still `_needs_replay`."""
    loop_fd, number = _attach(path)
    with closing(loop_fd), contextlib.suppress(KernelError):  # The errno does not reliably identify a full disk.
        os.close(loopdev.mount(number, _MOUNT_OPTIONS))


def _check_and_grow(path: Path, size_bytes: int) -> None:
    needs_repair = _needs_replay(path) or _superblock_field(path, _ERROR_COUNT_OFFSET_BYTES) > 0
    if needs_repair and not has_space_for_repair(path):
        raise OSError(errno.ENOSPC, f"volume {path.name} cannot be recovered while the host's disk is full")
    _fsck(path, is_full_check=needs_repair)  # A full check resets the error count.
    if is_volume_smaller(file_system_size_bytes(path), size_bytes):
        _fsck(path, is_full_check=True)  # resize2fs requires a full check.
        os.truncate(path, max(size_bytes, path.stat().st_size))
        _run_e2fsprogs("resize2fs", str(path))


def _journal_extents(path: Path) -> list[tuple[int, int]]:
    """Return the start and the end in bytes of each part of the journal (inode 8) in an image, in journal order."""
    inode = _run_e2fsprogs("debugfs", "-R", "stat <8>", str(path))
    return [
        (int(first) * loopdev.BLOCK_BYTES, (int(last or first) + 1) * loopdev.BLOCK_BYTES)
        for first, last in re.findall(r"\([\d-]+\):(\d+)(?:-(\d+))?", inode)  # (LOGICAL BLOCKS):FIRST-LAST
    ]


def _allocate_journal(path: Path) -> None:
    """Allocate the journal on the host's disk. It has holes in a new image, a sparse copy or after a release."""
    with closing(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as fd:
        for start_bytes, end_bytes in _journal_extents(path):
            for offset_bytes in range(start_bytes, end_bytes, _ALLOCATION_STEP_BYTES):
                os.posix_fallocate(fd, offset_bytes, min(_ALLOCATION_STEP_BYTES, end_bytes - offset_bytes))


def release_journal(path: Path) -> None:
    """Free the journal's space on the host's disk until the next mount. Raises `OSError`.

    After a clean unmount, the journal has no transactions, and only its first block has a meaning. This does nothing
    if the volume is mounted or was not unmounted cleanly, because the journal may then hold its latest changes.
    """
    with closing(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as fd:
        if attached := _find_mounted(path):
            os.close(attached[0])
            return
        image = Path(f"/proc/{os.getpid()}/fd/{fd}")  # A restore can put another file at `path` in the meantime.
        if _needs_replay(image) or _superblock_field(image, _ERROR_COUNT_OFFSET_BYTES):
            return
        os.fsync(fd)  # The clean unmount must reach the disk before the holes do.
        for index, (start_bytes, end_bytes) in enumerate(_journal_extents(image)):
            if index == 0:
                start_bytes += loopdev.BLOCK_BYTES  # The first block is the journal's superblock.
            if start_bytes < end_bytes:
                syscalls.punch_hole(fd, start_bytes, end_bytes - start_bytes)


def _attach(path: Path) -> tuple[int, int]:
    with closing(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as file:
        loop_fd, number = loopdev.attach(file)
    with contextlib.suppress(KernelError):  # The host's file system may not support direct I/O.
        syscalls.loop_set_direct_io(loop_fd)
    return loop_fd, number


def _fsck(path: Path, *, is_full_check: bool) -> None:
    """Make the repairs that are safe without an operator. `e2fsck -y` would also delete damaged files."""
    _run_e2fsprogs("e2fsck", "-pf" if is_full_check else "-p", str(path), max_ok_status=_FSCK_REPAIRED)


def mount_snapshot(path: Path) -> VolumeDisk:
    """Return a read-only mount of a copy of a frozen image, which needs no check."""
    loop_fd, number = _attach(path)
    with closing(loop_fd):
        return VolumeDisk(loopdev.mount(number, (("ro", None),)), loopdev.device_number(number))


def thaw(path: Path) -> None:
    """Thaw a volume that was left frozen, because hostd and its watchdog were both killed."""
    attached = loopdev.find_attached(path)
    if attached is None:
        return
    loop_fd, number = attached
    os.close(loop_fd)
    with closing(loopdev.mount(number, _MOUNT_OPTIONS)) as fd, closing(open_root(fd)) as root_fd:
        try:
            syscalls.thaw(root_fd)
        except KernelError as error:
            if error.errno != errno.EINVAL:  # EINVAL means that it was not frozen.
                raise


def open_root(mount_fd: int) -> int:
    """Open the root directory of a mount, because the mount fd itself does not support ioctl."""
    return os.open(f"/proc/self/fd/{mount_fd}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _run_e2fsprogs(*command: str, max_ok_status: int = 0) -> str:
    """Run an e2fsprogs command and return its output. Exit codes up to `max_ok_status` count as success."""
    result = commands.run(*loopdev.WITHOUT_MOUNT_TABLE, *command)
    if 0 <= result.returncode <= max_ok_status:
        return result.stdout
    output = " ".join((result.stderr or result.stdout).split())[-300:]
    if os.strerror(errno.ENOSPC) in result.stdout + result.stderr:
        raise OSError(errno.ENOSPC, f"{command[0]}: {output}")
    if command[0] == "e2fsck" and result.returncode >= _FSCK_CORRUPT:
        if not has_space_for_repair(Path(command[-1])):  # e2fsck reports a short write without an errno.
            raise OSError(errno.ENOSPC, f"e2fsck: {output}")
        raise VolumeCorrupt(
            f"volume {Path(command[-1]).name} is corrupt and cannot be repaired automatically: {output}",
            hint=f"restore a backup or a snapshot, or copy the file and run `e2fsck -f {command[-1]}`, "
            "which may delete damaged files",
            step="storage",
        )
    raise OSError(errno.EIO, f"{command[0]}: {output}")
