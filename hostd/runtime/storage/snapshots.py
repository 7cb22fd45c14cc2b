"""Copy a volume as of one instant, with the shortest pause that the host's file system allows.

- Btrfs: snapshot the subvolume that contains the volume. After the pause, clone the volume out of that snapshot and
  delete the rest. Volumes therefore need no subvolumes of their own.
- XFS: clone the image while it is in use. During the pause, clone only the ranges that it no longer shares. A write to
  a shared block always goes to a new block, so a block that is still shared has not changed.
- Otherwise: copy everything during the pause. A trial first shows whether that can finish in time.

The copy is not synced. All functions block.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import subprocess
from pathlib import Path

from hostd.errors import HostFull
from hostd.runtime.storage import cloning
from hostd.runtime.storage.pause import VolumePause
from hostd.types.limits import MIB
from hostd.types.volumes import snapshot_reserve_bytes
from netns.syscalls import closing, syncfs
from rootfs import commands
from rootfs.layers.removal import remove_tree

SUBVOLUME_PREFIX = ".subvolume-"
"""The name prefix of a Btrfs snapshot, which is created next to the volume."""
_CLONE_ROUNDS_MAX = 8
_FEW_RANGES_COUNT = 64
_TRIAL_S = 1.0
_SLOW_DISK_BYTES_PER_S = 32 * MIB
"""A volume that could be copied in time even at this rate needs no trial."""
_UNSUPPORTED_ERRNOS = (errno.EOPNOTSUPP, errno.EXDEV, errno.ETXTBSY)
"""XFS without reflinks, a target on another file system, and a Btrfs subvolume that has a swap file."""


def disk_reserve_bytes(path: Path) -> int:
    """Return the space that a snapshot must leave free on the disk that holds `path`."""
    return snapshot_reserve_bytes(shutil.disk_usage(path).total)


def copy_instant(source: Path, target: Path, pause: VolumePause, reserve_bytes: int) -> None:
    """Copy an image file or a directory. After a failure, the caller must remove `target`.

    Raises:
        TimeoutError: The pause would be too long.
        HostFull: Less than `reserve_bytes` would be left on the disk.
        OSError: Any other failure.
    """
    _require_space(target, reserve_bytes)
    file_system, source = cloning.file_system_type(source), source.resolve()
    try:
        if file_system == "btrfs" and (subvolume := cloning.containing_subvolume(source)):
            _snapshot_on_btrfs(subvolume, source, target, pause)
            return
        if file_system == "xfs" and source.is_file():
            _clone_on_xfs(source, target, pause)
            return
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        remove_tree(target)
    _copy_during_pause(source, target, pause, reserve_bytes)


def _require_space(target: Path, size_bytes: int) -> None:
    free_bytes = shutil.disk_usage(target.parent).free
    if free_bytes < size_bytes:
        raise HostFull(
            f"a snapshot needs {size_bytes // MIB} MiB of free disk space, and the node has {free_bytes // MIB} MiB",
            hint="free some disk space",
        )


def _snapshot_on_btrfs(subvolume: Path, source: Path, target: Path, pause: VolumePause) -> None:
    snapshot = source.with_name(f"{SUBVOLUME_PREFIX}{secrets.token_hex(6)}")
    sync(subvolume)  # A snapshot waits for the cached writes of the whole subvolume.
    pause.flush()
    try:
        with pause.hold():
            cloning.snapshot_subvolume(subvolume, snapshot)
        copy(snapshot / source.relative_to(subvolume), target)
    finally:
        if snapshot.exists():
            cloning.delete_subvolume(snapshot)


def _clone_on_xfs(source: Path, target: Path, pause: VolumePause) -> None:
    with (
        closing(os.open(source, os.O_RDONLY)) as source_fd,
        closing(os.open(target, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)) as target_fd,
    ):
        os.ftruncate(target_fd, os.fstat(source_fd).st_size)
        cloned: set[cloning.DiskExtent] = set()
        for _ in range(_CLONE_ROUNDS_MAX):
            pause.flush()
            ranges = cloning.unshared_ranges(cloning.extents(source_fd), cloned)
            if cloned and len(ranges) <= _FEW_RANGES_COUNT:
                break
            cloning.clone_ranges(source_fd, target_fd, ranges)
            cloned = cloning.extents(target_fd)
        with pause.hold():
            cloning.clone_ranges(source_fd, target_fd, cloning.unshared_ranges(cloning.extents(source_fd), cloned))


def _copy_during_pause(source: Path, target: Path, pause: VolumePause, reserve_bytes: int) -> None:
    pause.flush()
    size_bytes = allocated_bytes(source)
    _require_space(target, size_bytes + reserve_bytes)
    if size_bytes > pause.max_s * _SLOW_DISK_BYTES_PER_S:
        try:
            copy(source, target, _TRIAL_S)
        except TimeoutError:
            if size_bytes > pause.max_s * allocated_bytes(target) / _TRIAL_S:
                raise
        remove_tree(target)
        pause.flush()
    _drop_cache(source)
    with pause.hold():
        copy(source, target, pause.max_s)


def _drop_cache(path: Path) -> None:
    """Discard a file's cached pages. A loop device bypasses them, so those read during its writes may be stale."""
    with closing(os.open(path, os.O_RDONLY)) as fd:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def allocated_bytes(path: Path) -> int:
    """Return the disk space of a file or a tree."""
    total, _, _ = commands.run("du", "--summarize", "--block-size=1", path).stdout.partition("\t")
    return int(total or 0)


def copy(source: Path, target: Path, timeout_s: float | None = None) -> None:
    """Copy a tree with all its metadata, sharing blocks where possible. The copy is killed if hostd dies."""
    run_write_command("cp", "-a", "--reflink=auto", "-T", source, target, timeout_s=timeout_s)


def sync(path: Path, *, is_single_file: bool = False) -> None:
    """Write the cached data of the file system that holds `path`, or of that file. Raises `HostFull` or `OSError`.

    sync(1) is no substitute: that of uutils does not report a failed write of a file.
    """
    try:
        if is_single_file:
            with closing(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as fd:
                os.fsync(fd)
        else:
            syncfs(str(path))
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise HostFull(f"no space left to write {path}", hint="free some disk space") from error
        raise


def run_write_command(*command: str | Path, timeout_s: float | None = None) -> None:
    """Run a command that writes files, such as cp. Raises `HostFull` on ENOSPC, `TimeoutError` or `OSError`."""
    try:
        result = commands.run(*command, timeout_s=timeout_s)
    except subprocess.TimeoutExpired:
        raise TimeoutError from None
    if result.returncode != 0:
        first_line = result.stderr.strip().partition("\n")[0][:300]
        if os.strerror(errno.ENOSPC) in result.stderr:
            raise HostFull(f"no space left for the copy: {first_line}", hint="free some disk space")
        raise OSError(errno.EIO, first_line)
