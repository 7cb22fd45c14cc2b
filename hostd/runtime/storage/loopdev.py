"""Mount ext4 image files through loop devices, without a mount point.

A loop device is freed when its last user closes it. A detached mount is freed with its last fd, unless a job has
attached it in its own mount namespace. A crash therefore leaks neither. All functions block.

Source: loop(4), fsopen(2), move_mount(2).
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from netns import syscalls
from netns.errors import KernelError
from netns.syscalls import closing

BLOCK_BYTES = 4096
"""The block size. No disk has larger sectors, so a loop device can always use direct I/O."""
WITHOUT_MOUNT_TABLE = ("unshare", "--mount", "sh", "-c", 'mount --bind /dev/null /proc/$$/mounts; exec "$@"', "sh")
"""The prefix for a command of e2fsprogs, which then sees no mounts.

To find out whether an image file is mounted, mke2fs, e2fsck and resize2fs query every mounted loop device. They would
hang on one whose storage is stalled. Our own mounts are in no mount table, so `find_attached` does that check instead.
"""
_LOOP_CONTROL_PATH = "/dev/loop-control"
_LOOP_MAJOR = 7
_ATTACH_ATTEMPTS = 100


def device_number(number: int) -> str:
    """Return a loop device as `MAJOR:MINOR`."""
    return f"{_LOOP_MAJOR}:{number}"


def attach(file_fd: int) -> tuple[int, int]:
    """Attach a file to a free loop device, and return the device's fd and number. It detaches on last close."""
    with closing(os.open(_LOOP_CONTROL_PATH, os.O_RDWR | os.O_CLOEXEC)) as control_fd:
        for _ in range(_ATTACH_ATTEMPTS):
            number = syscalls.loop_get_free(control_fd)
            loop_fd = open_device(number)
            try:
                syscalls.loop_configure(loop_fd, file_fd, syscalls.LO_FLAGS_AUTOCLEAR, BLOCK_BYTES)
                return loop_fd, number
            except KernelError as error:
                os.close(loop_fd)
                if error.errno != errno.EBUSY:  # EBUSY means that another process claimed this device first.
                    raise
    raise KernelError(errno.EBUSY, "ioctl", "LOOP_CONFIGURE")


def find_attached(path: Path) -> tuple[int, int] | None:
    """Return an open fd and the number of the loop device attached to `path`, or None if there is none."""
    path = path.resolve()
    file_stat = path.stat()
    for directory in Path("/sys/block").glob("loop*/loop"):
        number = int(directory.parent.name.removeprefix("loop"))
        if not _may_be_attached_to(number, path):
            continue
        try:
            loop_fd = open_device(number)
        except OSError:  # The device has just been freed.
            continue
        try:
            if syscalls.loop_file(loop_fd) == (file_stat.st_dev, file_stat.st_ino):
                return loop_fd, number
        except KernelError as error:
            # The query fails if the kernel cannot stat the device's backing file. The stat of `path` has just
            # succeeded, so a backing file in another directory is a different file. If the backing file is `path`
            # itself, the device may be attached to it, and we must not conclude that the file is unused.
            if error.errno != errno.ENXIO and _backing_path(number) == path:
                os.close(loop_fd)
                raise
        os.close(loop_fd)
    return None


def _may_be_attached_to(number: int, path: Path) -> bool:
    """Return whether a loop device's backing file has the same name as `path`, without accessing that file.

    The exact query, LOOP_GET_STATUS64, calls stat on the backing file. It hangs if that file belongs to another program
    and is on stalled storage, such as NFS or FUSE, so we query only the devices that pass this test. The directory is
    not compared, because the kernel shows another one for a file that was opened through a different mount.
    """
    backing_path = _backing_path(number)
    return backing_path is not None and backing_path.name == path.name


def _backing_path(number: int) -> Path | None:
    """Return the path that the kernel shows for a loop device's backing file, or None if the device is free."""
    try:
        return Path(os.fsdecode(Path(f"/sys/block/loop{number}/loop/backing_file").read_bytes().removesuffix(b"\n")))
    except OSError:
        return None


def is_attached(number: int) -> bool:
    """Return whether a loop device has a backing file. Does not open the device, which would keep it attached."""
    return Path(f"/sys/block/loop{number}/loop").exists()


def is_mounted(number: int) -> bool:
    """Return whether the ext4 on a loop device is mounted in any namespace, or by a detached mount."""
    return Path(f"/sys/fs/ext4/loop{number}").exists()


def has_errors(number: int) -> bool:
    """Return whether a mounted ext4 is on a loop device and has recorded an error since its last full check."""
    try:
        return int(Path(f"/sys/fs/ext4/loop{number}/errors_count").read_text()) > 0
    except OSError:  # It is not mounted.
        return False


def is_attached_to(number: int, path: Path) -> bool:
    """Return whether `path` is the backing file of a loop device."""
    if not _may_be_attached_to(number, path.resolve()):
        return False
    with contextlib.suppress(OSError), closing(open_device(number, os.O_RDONLY)) as loop_fd:
        file_stat = path.stat()
        return syscalls.loop_file(loop_fd) == (file_stat.st_dev, file_stat.st_ino)
    return False


def open_device(number: int, access: int = os.O_RDWR) -> int:
    """Open a loop device by its number."""
    path = f"/dev/loop{number}"
    try:
        return os.open(path, access | os.O_CLOEXEC)
    except FileNotFoundError:  # /dev is not a devtmpfs, for example in a container.
        os.mknod(path, stat.S_IFBLK | 0o600, os.makedev(_LOOP_MAJOR, number))
        return os.open(path, access | os.O_CLOEXEC)


def mount(number: int, options: Iterable[tuple[str, str | None]]) -> int:
    """Return a new detached mount of the ext4 on a loop device. All its mounts share one superblock."""
    attributes = syscalls.MOUNT_ATTR_NOSUID | syscalls.MOUNT_ATTR_NODEV
    return syscalls.fsmount("ext4", [("source", f"/dev/loop{number}"), *options], attributes)
