"""Gives a volume a file system of its own, whose size bounds it: ext4 with a journal in a sparse file.

Jobs see its directory `data`: beside it lies ext4's `lost+found`, and a database wants to begin in an empty place. Each
job gets a mount of its own, and all mounts are one file system. Before the first mount the file is checked, as a boot
does it, and grown if more is asked for; it never shrinks. What a job deletes goes back to the host's disk. Blocking;
called by `hostd.runtime.storage.volumes`, which sees to it that no two do this to one volume at the same time.

The file is sparse, so volumes may promise more than there is. On a host without any space left a job reads EIO, not
ENOSPC, and once the journal cannot be written the volume is read-only until no job has it mounted.

Source: ext4(5), mke2fs(8), e2fsck(8), resize2fs(8), Documentation/filesystems/ext4/super.rst,
ioctl_fsfreeze in Documentation/filesystems/locking.rst.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hostd.errors import LaunchFailed
from hostd.runtime.storage import loopdev
from netns import syscalls
from netns.errors import KernelError
from netns.syscalls import closing
from rootfs import commands

DATA = "data"
_MKFS = (
    "mkfs.ext4", "-q", "-F", "-b", str(loopdev.BLOCK_BYTES), "-I", "256", "-i", "8192", "-m", "0",
    "-E", "assume_storage_prezeroed=1,nodiscard",
)  # fmt: skip
_OPTIONS = (("discard", None), ("errors", "remount-ro"))
_FSCK_MENDED, _FSCK_DAMAGED = 3, 4
_SUPERBLOCK_BYTES = 1024  # its size, and where it begins


class VolumeDisk(NamedTuple):
    """One more mount of a volume: `fd` is its top directory, `device` is `MAJOR:MINOR`."""

    fd: int
    device: str

    @property
    def source(self) -> str:
        """Where another process of this machine finds it."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    def close(self) -> None:
        """Let go of it; when nobody else has the volume mounted, that waits until all is written."""
        os.close(self.fd)


def make(path: Path, size_bytes: int) -> None:
    """Make the file of a new volume and bring it to the disk. Raises `OSError`: ENOSPC if the host's disk is full."""
    with closing(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)) as fd:
        os.ftruncate(fd, size_bytes)
        with tempfile.TemporaryDirectory() as content:
            data = Path(content, DATA)
            data.mkdir()
            data.chmod(0o755)  # whatever the daemon's umask: users of jobs who are not root pass through here
            _run(*_MKFS, "-d", content, str(path))
        os.fsync(fd)


def size_of(path: Path) -> int:
    """Return the size of the file system in a file; after a crash the file may be larger."""
    with path.open("rb") as file:
        file.seek(_SUPERBLOCK_BYTES)
        superblock = file.read(_SUPERBLOCK_BYTES)
    low, high = (int.from_bytes(superblock[at : at + 4], "little") for at in (0x4, 0x150))
    return (high << 32 | low) * loopdev.BLOCK_BYTES


def mount(path: Path, size_bytes: int = 0) -> VolumeDisk:
    """Mount a volume's file once more; one that nobody has mounted is grown to `size_bytes` first.

    Raises `LaunchFailed` (the file system is damaged beyond what a boot would mend) or `OSError` (the kernel cannot).
    """
    loop, number = loopdev.find(path) or _attach(path, size_bytes)
    with closing(loop):  # after that the mount alone keeps it
        return VolumeDisk(loopdev.mount(number, _OPTIONS), loopdev.device(number))


def _attach(path: Path, size_bytes: int) -> tuple[int, int]:
    _check(path, is_thorough=False)
    if size_bytes > size_of(path):
        _check(path, is_thorough=True)  # resize2fs insists on it
        os.truncate(path, max(size_bytes, path.stat().st_size))
        _run("resize2fs", str(path))
    with closing(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as file:
        loop, number = loopdev.attach(file)
    with contextlib.suppress(KernelError):  # a host's file system that takes no direct writes
        syscalls.loop_set_direct_io(loop)
    return loop, number


def _check(path: Path, *, is_thorough: bool) -> None:
    """Replay the journal and mend what a boot would mend."""
    _run("e2fsck", "-pf" if is_thorough else "-p", str(path), accept=_FSCK_MENDED)


@contextlib.contextmanager
def frozen(path: Path) -> Iterator[None]:
    """Keep a volume's file complete and unchanged; jobs that write to the volume wait."""
    with closing(mount(path).fd) as fd, closing(_open_top(fd)) as folder:
        syscalls.freeze(folder)
        try:
            yield
        finally:
            syscalls.thaw(folder)


def thaw(path: Path) -> None:
    """Let writes go on that a hostd held which was killed meanwhile."""
    found = loopdev.find(path)
    if found is None:
        return
    loop, number = found
    os.close(loop)
    with closing(loopdev.mount(number, _OPTIONS)) as fd, closing(_open_top(fd)) as folder:
        try:
            syscalls.thaw(folder)
        except KernelError as error:
            if error.errno != errno.EINVAL:  # EINVAL: nobody held it
                raise


def _open_top(mount_fd: int) -> int:
    """Open the top directory of a mount, whose own fd takes no ioctl."""
    return os.open(f"/proc/self/fd/{mount_fd}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _run(*command: str, accept: int = 0) -> None:
    """Run a program of e2fsprogs."""
    done = commands.run(*command)
    if 0 <= done.returncode <= accept:
        return
    said = " ".join((done.stderr or done.stdout).split())[-300:]
    if os.strerror(errno.ENOSPC) in said:
        raise OSError(errno.ENOSPC, f"{command[0]}: {said}")
    if command[0] == "e2fsck" and done.returncode >= _FSCK_DAMAGED:
        raise LaunchFailed(
            f"volume {Path(command[-1]).name} is damaged: {said}",
            hint=f"e2fsck -f {command[-1]} mends it, hostd volume restore brings a snapshot back",
            step="files",
        )
    raise OSError(errno.EIO, f"{command[0]}: {said}")
