"""Store the host's volumes and their snapshots, and track which jobs use them.

A volume created with a size is an image file `volumes/NAME` (see `volume_disks`). One created without a size is a
directory, limited only by the host's disk. A snapshot is a copy at `snapshots/NAME/SNAP/data`, which shares blocks with
the original if the file system supports reflinks. Copies are staged, synced and then renamed, so they appear
atomically. `open` cleans up after a crash.

A *reader* is a backup job, an export or a clone in progress. Its snapshots are at
`volumes/.snapshot-READER/NAME/data`, and end with it.

An exclusive volume serves one job at a time, and a volume that is in use cannot be restored or removed. Methods that
access the disk are blocking.

A volume whose name contains an ID (`VolumeName`) is never created by a mount. `reserve` creates it as a
placeholder, an empty directory of mode 0, which the first mount replaces with the real volume. That mount knows the
size and the image's initial content.

Source: cp(1) of coreutils (`--reflink`, sparse files, xattrs, hard links), ioctl_ficlone(2).
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import logging
import os
import secrets
import shutil
import stat
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from discovery import clock
from discovery.kit.files import stat_existing
from discovery.wire.errors import AlreadyExists, Conflict, NotFound
from hostd.admission import check_volume_name, is_volume_name
from hostd.errors import HostFull, PauseTooLong, ReflinkUnsupported, VolumeInUse, VolumeMissing
from hostd.runtime.storage import cloning, loopdev, snapshots, volume_disks
from hostd.runtime.storage.pause import FileSystemPause, JobFreezer, JobPause, VolumePause
from hostd.runtime.storage.volume_disks import VolumeDisk
from hostd.types.limits import MIB
from hostd.types.volumes import (
    CloneSpace,
    NewVolumeClone,
    SnapshotOutcome,
    VolumeMount,
    VolumeSnapshot,
    VolumeUsage,
    is_build_cache,
    parse_volume_name,
)
from netns.syscalls import closing
from rootfs.files import sync_dir
from rootfs.layers.removal import log_removal_failure, remove_tree

DATA_DIR, _STAGING_PREFIX, _BACKUP_PREFIX = "data", ".new-", ".old-"
EXPORT_PREFIX = "tmp-export-"
"""The name prefix of the temporary snapshots of release 0.3.0. `open` deletes them."""
_READER_PREFIX = ".snapshot-"
UNLIMITED_PAUSE_S = 86400
_DIGEST_BLOCK_BYTES = 65536
_USAGE_LOCK_TIMEOUT_S = 0.5
_log = logging.getLogger(__name__)


class VolumeStore:
    """The volumes of one state directory."""

    def __init__(self, state_dir: Path, freezer: JobFreezer | None = None) -> None:
        """`freezer` is needed for snapshots of directories that jobs use."""
        self._freezer = freezer
        self._reader_ids: set[str] = set()
        self.snapshot_owners: set[str] = set()
        """The readers that have snapshots."""
        self._last_pauses: dict[str, VolumePause] = {}
        self.path = state_dir / "volumes"
        self._snapshots_dir = state_dir / "snapshots"
        self._users: dict[str, dict[str, bool]] = {}
        self._loop_numbers: dict[str, int] = {}
        self._busy_volumes: set[str] = set()
        self._operation_lock = threading.Lock()
        self._usage_lock = threading.Lock()
        self._mount_locks: dict[str, threading.Lock] = {}

    def open(self, job_ids: Collection[str] = ()) -> None:
        """Create the directories, and roll back or finish operations that a crash interrupted.

        The jobs `job_ids` may still be reading their snapshots, which are kept.
        """
        for directory in (self.path, self._snapshots_dir):
            directory.mkdir(parents=True, exist_ok=True)
        for backup_path in self.path.glob(f"{_BACKUP_PREFIX}*"):
            name = backup_path.name.removeprefix(_BACKUP_PREFIX)
            if not (self.path / name).exists():
                backup_path.rename(self.path / name)  # Roll back an interrupted restore.
            else:
                remove_tree(backup_path)
        copied_names = {copy.parent.name for copy in self._snapshots_dir.glob(f"*/{_STAGING_PREFIX}*")}
        for name in copied_names | {copy.name for copy in self.path.glob(f"{_READER_PREFIX}*/*")}:
            if (path := self.path / name).is_file():
                try:
                    volume_disks.thaw(path)
                except OSError as error:
                    _log.error("volume %s may still be frozen; restart the jobs that use it: %s", path.name, error)
        copies = (*self._snapshots_dir.glob(f"*/{_STAGING_PREFIX}*"), *self._snapshots_dir.glob(f"*/{EXPORT_PREFIX}*"))
        for leftover in (*self.path.glob(f"{_STAGING_PREFIX}*"), *copies):
            remove_tree(leftover, log_removal_failure)
        for subvolume in self.path.glob(f"{snapshots.SUBVOLUME_PREFIX}*"):
            try:
                cloning.delete_subvolume(subvolume)
            except OSError as error:
                _log.warning("cannot remove %s, will retry at the next start: %s", subvolume, error)
        self.snapshot_owners = {path.name.removeprefix(_READER_PREFIX) for path in self.path.glob(f"{_READER_PREFIX}*")}
        for reader_id in self.snapshot_owners.difference(job_ids):
            self.remove_snapshots_of(reader_id)

    # Usage tracking

    def acquire(self, job_id: str, mounts: Iterable[VolumeMount], *, is_reader: bool = False) -> None:
        """Record that a job uses these volumes. A reader conflicts with no job. Raises `VolumeInUse`."""
        requested_mounts = tuple(mounts)
        with self._usage_lock:
            for mount in requested_mounts:
                other_users = {
                    user: is_exclusive
                    for user, is_exclusive in self._users.get(mount.name, {}).items()
                    if user != job_id and user not in self._reader_ids and not is_reader
                }
                self._check_not_busy(mount.name)
                if other_users and (mount.is_exclusive or any(other_users.values())):
                    raise VolumeInUse(
                        f"volume {mount.name} is in use by {', '.join(sorted(other_users))}",
                        hint="an exclusive volume can be mounted by only one job at a time",
                    )
            for mount in requested_mounts:
                self._users.setdefault(mount.name, {})[job_id] = mount.is_exclusive
            if is_reader:
                self._reader_ids.add(job_id)

    def _check_not_busy(self, name: str) -> None:
        if name in self._busy_volumes:
            raise VolumeInUse(f"volume {name} is being copied, restored or removed", hint="try again later")

    def release(self, job_id: str) -> None:
        """Record that a job no longer uses any volume."""
        with self._usage_lock:
            self._reader_ids.discard(job_id)
            for name in [name for name, users in self._users.items() if users.pop(job_id, None) is not None]:
                if not self._users[name]:
                    del self._users[name]

    def used_by(self, job_id: str) -> set[str]:
        """Return the volumes that a job has acquired."""
        with self._usage_lock:
            return {name for name, users in self._users.items() if job_id in users}

    def users(self, name: str) -> tuple[str, ...]:
        """Return the jobs that have the volume mounted."""
        return tuple(sorted(self._users.get(name, ())))

    @contextlib.contextmanager
    def _block_new_jobs(self, name: str, *, must_be_unused: bool = True) -> Iterator[None]:
        with self._usage_lock:
            if must_be_unused and (users := self.users(name)):
                raise VolumeInUse(f"volume {name} is in use by {', '.join(users)}", hint="stop these jobs first")
            self._check_not_busy(name)
            self._busy_volumes.add(name)
        try:
            yield
        finally:
            with self._usage_lock:
                self._busy_volumes.discard(name)

    # Volumes

    def names(self) -> tuple[str, ...]:
        """Return the names of all volumes, sorted."""
        return tuple(sorted(path.name for path in self.path.iterdir() if is_volume_name(path.name)))

    def ensure(self, name: str, size_bytes: int = 0, fill: Callable[[Path], None] | None = None) -> Path:
        """Return a volume's path, creating it if necessary: as an image file with a size, otherwise as a directory.

        `fill` writes the initial content of a new volume. Raises `HostFull`, or `VolumeMissing` for a name with an ID.
        """
        path = self.path / check_volume_name(name)
        with self._mount_locks.setdefault(name, threading.Lock()):
            if path.exists() and not _is_placeholder(path):
                return path
            if not path.exists() and (parsed := parse_volume_name(name)):
                raise VolumeMissing(
                    f"volume {parsed.name} of app {parsed.app} (ID {parsed.id}) is not on this node",
                    hint=f"check its state with `flynn -a {parsed.app} volume`",
                )
            staging = self.path / f"{_STAGING_PREFIX}{secrets.token_hex(6)}"
            try:
                self._create(staging, size_bytes, fill)
                self._replace(name, staging)
            except BaseException:
                remove_tree(staging)
                raise
        return path

    def reserve(self, name: str) -> None:
        """Durably create a volume that its first mount will format and fill. Does nothing if the volume exists."""
        with self._mount_locks.setdefault(check_volume_name(name), threading.Lock()):
            with contextlib.suppress(FileExistsError):
                (self.path / name).mkdir(mode=0)
            sync_dir(self.path)

    def rename(self, name: str, new_name: str) -> None:
        """Durably rename an unused volume. The call is idempotent. The volume's snapshots keep the old name.

        Raises `NotFound`, `AlreadyExists` or `VolumeInUse`.
        """
        target = self.path / check_volume_name(new_name)
        with self._operation_lock:
            if target.exists() and (self.path / check_volume_name(name)).exists():
                raise AlreadyExists(f"volume {new_name} exists", hint="hostd volume list")
            if not target.exists():
                with self.lock_unused(name) as path:
                    path.rename(target)
            sync_dir(self.path)

    @contextlib.contextmanager
    def lock_unused(self, name: str) -> Iterator[Path]:
        """Yield a volume's path and prevent changes to the volume in the block. Raises `NotFound` or `VolumeInUse`."""
        path = self._existing_volume(name)
        with self._block_new_jobs(name):
            # A file system is unmounted in the background after its last job has exited, and writes until then.
            if path.is_file() and (attached := loopdev.find_attached(path)):
                os.close(attached[0])
                raise VolumeInUse(f"volume {name} is still mounted", hint="try again in a moment")
            yield path

    @staticmethod
    def _create(path: Path, size_bytes: int, fill: Callable[[Path], None] | None) -> None:
        if not size_bytes:
            path.mkdir()
            path.chmod(0o755)  # Non-root users in jobs need access, regardless of the daemon's umask.
            if fill is not None:
                fill(path)
                snapshots.sync(path)
            return
        volume_disks.create_image(path, size_bytes)
        if fill is not None:
            with contextlib.closing(volume_disks.mount(path)) as disk:  # Closing waits until all data is written.
                fill(Path(disk.source, volume_disks.DATA_DIR))

    def mount(self, name: str, size_bytes: int = 0, fill: Callable[[Path], None] | None = None) -> VolumeDisk | None:
        """Return a new mount of a volume, which the caller must close, or None if the volume is a directory.

        A volume that is not mounted yet is grown to `size_bytes` first. Volumes never shrink. Raises the errors of
        `ensure` and `volume_disks.mount`.
        """
        path = self.ensure(name, size_bytes, fill)
        if path.is_dir():
            if is_build_cache(name):
                path.touch()  # The garbage collector reads the time of the last use. Mounting an image updates it too.
            return None
        with self._mount_locks[name]:
            return volume_disks.mount(path, size_bytes)

    def shrink_idle_caches(self, names: Iterable[str]) -> None:
        """Free the journals of the build caches among these volumes, unless they are mounted.

        A journal takes 64 MiB or more, which is far more than the files of a small app's cache. Other volumes keep
        theirs, because their jobs must be able to start on a full disk.
        """
        for name in filter(is_build_cache, names):
            # The cache may be a directory or have been removed, and not every file system can punch holes.
            with self._mount_locks.setdefault(name, threading.Lock()), contextlib.suppress(OSError):
                volume_disks.release_journal(self.path / name)

    def failed_names(self) -> tuple[str, ...]:
        """Return the volumes that jobs use and that an I/O error has made read-only, sorted."""
        numbers = {name: self._loop_number(name) for name in sorted(self._users)}
        self._loop_numbers = {name: number for name, number in numbers.items() if number is not None}
        return tuple(name for name, number in self._loop_numbers.items() if loopdev.has_errors(number))

    def _loop_number(self, name: str) -> int | None:
        """Return a volume's loop device, if any. The last result is tried first, because a search visits every job."""
        path, number = self.path / name, self._loop_numbers.get(name)
        if number is not None and loopdev.is_attached_to(number, path):
            return number
        with contextlib.suppress(OSError):  # The volume may just have been deleted.
            if path.is_file() and (attached := loopdev.find_attached(path)):
                loop_fd, number = attached
                os.close(loop_fd)
                return number
        return None

    def resize(self, name: str, size_bytes: int) -> int:
        """Grow a volume to `size_bytes` and return its new size. No snapshot may be taken meanwhile.

        An unused directory volume is converted to an image file. Raises `NotFound`, `VolumeInUse`, `Conflict` if the
        volume has never been mounted, or `HostFull`, in which case nothing has changed.
        """
        path = self._existing_volume(name)
        if _is_placeholder(path):
            raise Conflict(f"volume {name} has never been mounted", hint="its first job sets its size")
        if path.is_file():
            reader_id = f"resize-{secrets.token_hex(8)}"  # A reader prevents a removal, but lets jobs start.
            self.acquire(reader_id, [VolumeMount(name=name, path="")], is_reader=True)
            try:
                with self._mount_locks.setdefault(name, threading.Lock()):
                    volume_disks.grow(path, size_bytes)
                    return volume_disks.file_system_size_bytes(path)
            finally:
                self.release(reader_id)
        with self._operation_lock, self._block_new_jobs(name):
            staging = self.path / f"{_STAGING_PREFIX}{secrets.token_hex(6)}"
            try:
                volume_disks.create_image(staging, size_bytes)
                disk = volume_disks.mount(staging)
                try:
                    _copy(path, Path(disk.source, volume_disks.DATA_DIR))
                except HostFull as error:
                    text = f"volume {name} holds more than {size_bytes // MIB} MiB, or the host's disk is full"
                    raise HostFull(text, hint="check its usage with `hostd volume df`") from error
                finally:
                    disk.close()
                self._replace(name, staging)
            finally:
                staging.unlink(missing_ok=True)
        return size_bytes

    def size_bytes(self, name: str) -> int:
        """Return a volume's size limit, or 0 if it has none."""
        path = self._existing_volume(name)
        return 0 if path.is_dir() else volume_disks.file_system_size_bytes(path)

    def usage(self, name: str) -> VolumeUsage | None:
        """Return a volume's usage, or `None` if it has no size limit, is being checked or enlarged, or has failed."""
        path, lock = self.path / name, self._mount_locks.setdefault(name, threading.Lock())
        if not path.is_file() or not lock.acquire(timeout=_USAGE_LOCK_TIMEOUT_S):
            return None
        try:
            return volume_disks.usage(path, self._loop_number(name) if self.users(name) else None)
        except OSError:
            return None
        finally:
            lock.release()

    def is_placeholder(self, name: str) -> bool:
        """Return whether a volume is reserved and has never been mounted."""
        return _is_placeholder(self._existing_volume(name))

    def remove(self, name: str) -> None:
        """Remove a volume and its content, but not its snapshots. Raises `NotFound` or `VolumeInUse`."""
        path = self._existing_volume(name)
        with self._operation_lock, self._block_new_jobs(name):
            trash = self.path / f"{_STAGING_PREFIX}{secrets.token_hex(6)}"
            self._last_pauses.pop(name, None)
            path.rename(trash)
            sync_dir(self.path)
            remove_tree(trash)

    def empty_if_unused(self, name: str) -> Path | None:
        """Replace a volume with a placeholder, and return its former content, which the caller must delete.

        Returns None if the volume is in use or does not exist. A job that starts afterwards finds the placeholder and
        gets an empty volume, whereas after `remove` it would fail. A crash or a full disk can leave no placeholder.
        This does not wait for any data to be written, so the event loop may call it.
        """
        path = self.path / check_volume_name(name)
        trash = self.path / f"{_STAGING_PREFIX}{secrets.token_hex(6)}"
        with self._usage_lock:
            if self.users(name) or name in self._busy_volumes or not path.exists():
                return None
            path.rename(trash)
            with contextlib.suppress(OSError):
                path.mkdir(mode=0)
        return trash

    def _existing_volume(self, name: str) -> Path:
        path = self.path / check_volume_name(name)
        if not path.exists():
            raise NotFound(f"no volume {name[:80]!r}", hint="hostd volume list")
        return path

    # Snapshots

    def snapshots(self, name: str = "") -> tuple[VolumeSnapshot, ...]:
        """Return the snapshots of one volume, or of all volumes, oldest first."""
        paths = self._snapshots_dir.glob(f"{check_volume_name(name) if name else '*'}/*")
        snapshots = [
            VolumeSnapshot(volume=path.parent.name, name=path.name, created_at=status.st_mtime)
            for path, status in stat_existing(paths).items()
            if not path.name.startswith(".")
        ]
        return tuple(sorted(snapshots, key=lambda snapshot: (snapshot.created_at, snapshot.name)))

    def snapshot(self, name: str, snapshot: str) -> VolumeSnapshot:
        """Take a snapshot of a volume, pausing writes to it for as long as that takes.

        Raises `NotFound`, `AlreadyExists` if the snapshot name is in use, or `HostFull`. A failure leaves nothing
        behind.
        """
        self._existing_volume(name)
        target = self._snapshots_dir / name / check_volume_name(snapshot)
        with self._operation_lock, self._block_new_jobs(name, must_be_unused=False):
            if target.exists():
                raise AlreadyExists(f"volume {name} has a snapshot {snapshot}", hint="choose another name")
            target.parent.mkdir(exist_ok=True)
            sync_dir(self._snapshots_dir)
            staging = Path(tempfile.mkdtemp(dir=target.parent, prefix=_STAGING_PREFIX))
            try:
                with self._prepare_pause(name, UNLIMITED_PAUSE_S) as pause:
                    snapshots.copy_instant(self.path / name, staging / DATA_DIR, pause, 0)
                snapshots.sync(staging)
                staging.rename(target)
                sync_dir(target.parent)
            except BaseException:
                remove_tree(staging)
                raise
        return VolumeSnapshot(volume=name, name=snapshot, created_at=target.stat().st_mtime)

    @contextlib.contextmanager
    def _prepare_pause(self, name: str, max_s: float) -> Iterator[VolumePause]:
        path, mount_lock = self._existing_volume(name), self._mount_locks.setdefault(name, threading.Lock())
        if path.is_dir():
            with mount_lock:  # A job that starts later waits for this lock before it can write.
                writers = [user for user in self.users(name) if user not in self._reader_ids]
                self._last_pauses[name] = JobPause(self._freezer, writers, max_s)
                yield self._last_pauses[name]
            return
        with mount_lock:
            disk = volume_disks.mount(path)
        with contextlib.closing(disk), closing(volume_disks.open_root(disk.fd)) as root_fd:
            self._last_pauses[name] = FileSystemPause(root_fd, max_s)
            yield self._last_pauses[name]

    def was_paused(self, job_id: str, since_s: float) -> bool:
        """Return whether a snapshot has paused one of a job's volumes after a time on the monotonic clock."""
        return any(pause and pause.ended_s >= since_s for pause in map(self._last_pauses.get, self.used_by(job_id)))

    def snapshot_for(self, reader_id: str, name: str, pause_max_s: float) -> SnapshotOutcome:
        """Try to take a snapshot at `reader_path`, for a reader that has acquired the volume.

        The caller must take one snapshot at a time, and call `remove_snapshots_of` in the end. Raises `NotFound` and
        the errors of `volume_disks.mount`.
        """
        if not pause_max_s:
            return SnapshotOutcome()
        target = self.reader_path(reader_id, name)
        with self._prepare_pause(name, pause_max_s) as pause:
            try:
                self.snapshot_owners.add(reader_id)
                target.parent.mkdir(mode=0o700, parents=True)
                started_at = clock.now_s()
                snapshots.copy_instant(self.path / name, target, pause, snapshots.disk_reserve_bytes(self.path))
                return SnapshotOutcome(is_instant=True, started_at=started_at, pause_s=round(pause.duration_s, 3))
            except TimeoutError:
                error = f"a snapshot needs a pause of more than {pause_max_s:g} s"
            except HostFull as failure:
                error = failure.message
            except OSError as failure:
                error = f"the snapshot failed: {failure}"
        remove_tree(target.parent)
        if not any(target.parent.parent.glob("*")):
            self.remove_snapshots_of(reader_id)
        return SnapshotOutcome(pause_s=round(min(pause.duration_s, pause_max_s), 3), error=error[:200])

    def clone(self, name: str, new: NewVolumeClone) -> SnapshotOutcome:
        """Replace the placeholder `new.name` with one instant of a volume. A failure removes the placeholder.

        The caller must take one snapshot at a time. See `HostClient.clone_volume` for the errors.
        """
        if not self.is_placeholder(new.name):
            sync_dir(self.path)  # The call that created it may have been killed before this.
            return SnapshotOutcome(is_instant=True)
        reader_id = f"clone-{secrets.token_hex(8)}"
        with self._block_new_jobs(new.name):
            placeholder = self._existing_volume(new.name)
            try:
                self.acquire(reader_id, [VolumeMount(name=name, path="")], is_reader=True)
                pause_s = 0 if self.is_placeholder(name) else self._clone_for(reader_id, name, new)
            except BaseException:
                remove_tree(placeholder)
                raise
            finally:
                self.release(reader_id)
                self.remove_snapshots_of(reader_id)
        return SnapshotOutcome(is_instant=True, pause_s=round(pause_s, 3))

    def _clone_for(self, reader_id: str, name: str, new: NewVolumeClone) -> float:
        """Copy a volume by way of a reader's snapshot, which `open` thaws and removes. Return the pause in seconds."""
        if new.requires_reflink and not cloning.can_share_blocks(self.path):
            raise ReflinkUnsupported(f"volume {name} is on a file system without reflinks", hint="use XFS or Btrfs")
        too_long = PauseTooLong(f"a copy of volume {name} needs a pause of more than {new.pause_max_s:g} s")
        if not new.pause_max_s:
            raise too_long
        copy = self.reader_path(reader_id, name)
        copy.parent.mkdir(mode=0o700, parents=True)
        with self._prepare_pause(name, new.pause_max_s) as pause:
            try:
                snapshots.copy_instant(self.path / name, copy, pause, snapshots.disk_reserve_bytes(self.path))
            except TimeoutError:
                raise too_long from None
        _sync_volume(copy)
        self._replace(new.name, copy)
        return pause.duration_s

    def clone_space(self, name: str) -> CloneSpace:
        """Return the disk space that a clone of a volume needs and may use. Raises `NotFound`."""
        path = self._existing_volume(name)
        is_shared = path.is_file() and cloning.can_share_blocks(self.path)
        return CloneSpace(
            needed_bytes=0 if is_shared else snapshots.allocated_bytes(path),
            available_bytes=shutil.disk_usage(self.path).free - snapshots.disk_reserve_bytes(self.path),
        )

    def reader_path(self, reader_id: str, name: str) -> Path:
        """Return the path of a reader's snapshot of a volume."""
        return self.path / f"{_READER_PREFIX}{reader_id}" / name / DATA_DIR

    def remove_snapshots_of(self, reader_id: str) -> None:
        """Remove the snapshots of a reader, if it has any."""
        remove_tree(self.path / f"{_READER_PREFIX}{reader_id}")
        self.snapshot_owners.discard(reader_id)

    def readers_to_evict(self) -> list[str]:
        """Return the readers with snapshots if the disk is about to fill up. A clone grows as its volume changes."""
        if self.snapshot_owners and shutil.disk_usage(self.path).free < snapshots.disk_reserve_bytes(self.path) // 2:
            return sorted(self.snapshot_owners)
        return []

    def restore(self, name: str, snapshot: str) -> None:
        """Restore a volume from a snapshot, which is kept. Raises `NotFound`, `VolumeInUse` or `HostFull`."""
        source = self._existing_snapshot(name, snapshot) / DATA_DIR
        with self._operation_lock, self._block_new_jobs(name):
            staging = self.stage()
            try:
                _copy(source, staging / DATA_DIR)
                self._replace(name, staging / DATA_DIR)
            finally:
                remove_tree(staging)

    def stage(self) -> Path:
        """Create a staging directory for `put`."""
        return Path(tempfile.mkdtemp(dir=self.path, prefix=_STAGING_PREFIX))

    def convert_staged(self, staging: Path, size_bytes: int) -> None:
        """Replace the directory `data` in a staging directory with an image of its files. Raises `HostFull`."""
        files = (staging / DATA_DIR).rename(staging / "files")
        self._create(staging / DATA_DIR, size_bytes, lambda data: _copy(files, data))

    def put(self, name: str, staging: Path) -> None:
        """Create or replace a volume from `data` in the staging directory. Raises `VolumeInUse`."""
        check_volume_name(name)
        with self._operation_lock, self._block_new_jobs(name):
            _sync_volume(staging / DATA_DIR)
            self._replace(name, staging / DATA_DIR)

    def _replace(self, name: str, new_path: Path) -> None:
        path, backup_path = self.path / name, self.path / f"{_BACKUP_PREFIX}{name}"
        try:
            if path.exists():
                path.rename(backup_path)
            new_path.rename(path)  # A crash before this leaves `backup_path`, which `open` restores.
            sync_dir(self.path)
        finally:
            if backup_path.exists() and not path.exists():
                backup_path.rename(path)
            remove_tree(backup_path)

    def remove_snapshot(self, name: str, snapshot: str) -> None:
        """Remove a snapshot. Raises `NotFound`."""
        path = self._existing_snapshot(name, snapshot)
        with self._operation_lock:
            trash = path.with_name(f"{_STAGING_PREFIX}{secrets.token_hex(6)}")
            path.rename(trash)
            remove_tree(trash)
            with contextlib.suppress(OSError):
                path.parent.rmdir()

    def _existing_snapshot(self, name: str, snapshot: str) -> Path:
        path = self._snapshots_dir / check_volume_name(name) / check_volume_name(snapshot)
        if not path.is_dir():
            raise NotFound(f"volume {name} has no snapshot {snapshot[:80]!r}", hint=f"hostd volume snapshots {name}")
        return path

    def path_of(self, name: str, snapshot: str = "") -> Path:
        """Return the path of a volume or of one of its snapshots."""
        return self._snapshots_dir / name / snapshot / DATA_DIR if snapshot else self.path / name


def _is_placeholder(path: Path) -> bool:
    return path.stat().st_mode == stat.S_IFDIR and not any(path.iterdir())


def _sync_volume(path: Path) -> None:
    if path.is_file():  # An image need not wait for other files' data.
        snapshots.sync(path, is_single_file=True)
    else:
        snapshots.sync(path.parent)


def digest(root: Path) -> str:
    """Return a SHA-256 (hex) of a volume's names, modes, owners, link targets and file contents.

    The digest does not depend on the holes in sparse files. Sockets are omitted, because tar(1) skips them.
    """
    hasher, pending_paths = hashlib.sha256(), [root]
    while pending_paths:
        path = pending_paths.pop()
        info = path.lstat()
        content = ""
        if stat.S_ISSOCK(info.st_mode):
            continue
        if stat.S_ISDIR(info.st_mode):
            pending_paths += sorted(path.iterdir())
        elif stat.S_ISLNK(info.st_mode):
            content = str(path.readlink())
        elif stat.S_ISREG(info.st_mode):
            content = f"{info.st_size} {_file_digest(path)}"
        hasher.update(ascii((str(path.relative_to(root)), info.st_mode, info.st_uid, info.st_gid, content)).encode())
    return hasher.hexdigest()


def _file_digest(path: Path) -> str:
    """Hash the blocks that are not all zeros, with their offsets. SEEK_DATA (lseek(2)) avoids reading holes."""
    hasher, offset_bytes = hashlib.sha256(), 0
    with path.open("rb", buffering=0) as file:
        while True:
            try:
                offset_bytes = file.seek(offset_bytes, os.SEEK_DATA) // _DIGEST_BLOCK_BYTES * _DIGEST_BLOCK_BYTES
            except OSError as error:
                if error.errno != errno.ENXIO:  # ENXIO: no data follows
                    raise
                return hasher.hexdigest()
            block = os.pread(file.fileno(), _DIGEST_BLOCK_BYTES, offset_bytes)
            if block != bytes(len(block)):
                hasher.update(offset_bytes.to_bytes(8) + block)
            offset_bytes += _DIGEST_BLOCK_BYTES


def _copy(source: Path, target: Path) -> None:
    snapshots.copy(source, target)
    snapshots.sync(target)
