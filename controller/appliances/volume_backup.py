"""The job that backs up, tests and restores volumes. It reads a `VolumeJobRequest` and prints a `VolumeJobResult`.

A snapshot holds the mount point itself, as the directory `NAME`, so that the owner and mode of the volume's root are
restored too. For a backup, hostd mounts an instant copy of the volume if it can, and otherwise the volume itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, run_program
from controller.appliances.providers.restic import ResticRepository, ResticSnapshot, expired_snapshots
from controller.model.errors import EngineFailed
from controller.model.volume_backups import MOUNTS_DIR, REQUEST_PATH, VolumeJobItem, VolumeJobRequest, VolumeJobResult
from discovery import clock
from discovery.wire.fields import decode_strict
from hostd.types.volumes import SNAPSHOT_OUTCOMES_FILE, SnapshotOutcome

RECENT_SNAPSHOT_COUNT = 24
_FILE_CLOCK_LAG_S = 0.05
"""File times come from a clock that advances only once per tick."""
_ST_NOSYMFOLLOW = 0x2000  # statfs(2)


def surplus_snapshots(snapshots: Sequence[ResticSnapshot], listed_ids: Collection[str]) -> list[ResticSnapshot]:
    """Return the snapshots to delete, given all of them, oldest first, and the IDs of those that users can restore.

    The others come from failed runs, or from a history that a cluster restore discarded. They never displace a listed
    backup. They are not deleted at once, because another version of the recovery kit may list them.
    """
    listed = [snapshot for snapshot in snapshots if snapshot.backup.id in listed_ids]
    retained = set(listed) - set(_beyond_retention(listed))
    return [snapshot for snapshot in _beyond_retention(snapshots) if snapshot not in retained]


def _beyond_retention(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the expired snapshots, and all but one per hour of those before the newest `RECENT_SNAPSHOT_COUNT`."""
    older, expired = snapshots[:-RECENT_SNAPSHOT_COUNT], expired_snapshots(snapshots)
    last_by_hour = {snapshot.time.timestamp() // 3600: snapshot for snapshot in older}
    thinned = set(older) - set(last_by_hour.values())
    return [snapshot for snapshot in snapshots if snapshot in thinned or snapshot in expired]


async def _forbid_symlinks(path: Path) -> None:
    """Stop the kernel from following symlinks on a mount (MS_NOSYMFOLLOW in mount(2)). They can still be read.

    The app may keep writing to the volume. It could otherwise replace a directory with a symlink while restic reads it,
    and so get this job's credentials into the backup. A restore would then expose them to the app.
    """
    options = "remount,bind,ro,nosuid,nodev,nosymfollow"
    await run_program(["mount", "--no-mtab", "-o", options, path], env={"LIBMOUNT_FORCE_MOUNT2": "always"})
    if not os.statvfs(path).f_flag & _ST_NOSYMFOLLOW:
        raise EngineFailed("the node's kernel lacks the mount option nosymfollow, which was added in Linux 5.10")


def _snapshot_outcome(path: Path) -> SnapshotOutcome:
    """Return what hostd has mounted at `path`. Without the file, it is the volume itself."""
    file = Path("/etc", SNAPSHOT_OUTCOMES_FILE)
    if not file.exists():
        return SnapshotOutcome()
    return msgspec.json.decode(file.read_bytes(), type=dict[str, SnapshotOutcome])[str(path)]


def _may_have_hidden_changes(path: Path, snapshots: Sequence[ResticSnapshot]) -> bool:
    """Return whether a file may differ from restic's parent snapshot although its times and size are the same.

    A write through mmap(2) updates the times only if the page is clean. A freeze cleans all pages, so any write after
    an instant is visible. A backup of a volume in use cleans them when it starts. A page that is dirtied during that
    backup can change again after restic has read it, and its file's last change then lies within that backup.
    """
    earlier = [snapshot for snapshot in snapshots if snapshot.time.timestamp() <= clock.now_s()]
    parent = max(earlier, key=lambda snapshot: snapshot.time, default=None)
    if parent is None or parent.backup.kind == "instant":
        return False
    started_at, finished_at = float(parent.tag("synced_at") or 0), parent.backup.finished_at
    for directory, _, names in os.walk(path):
        for name in names:
            with contextlib.suppress(OSError):
                if started_at <= Path(directory, name).lstat().st_ctime <= finished_at:
                    return True
    return False


async def _store_files(repository: ResticRepository, item: VolumeJobItem, outcome: SnapshotOutcome) -> str:
    """Create a restic snapshot, and return its ID."""
    path, snapshots = Path(MOUNTS_DIR, item.name), await repository.snapshots()
    if outcome.is_instant:
        tags = {"kind": "instant", "instant_at": str(outcome.started_at or clock.now_s())}
    else:
        tags = {"synced_at": str(clock.now_s() - _FILE_CLOCK_LAG_S)}
        await run_program(["sync", "--file-system", path], timeout_s=TRANSFER_TIMEOUT_S)
    must_read_all = item.needs_repair or _may_have_hidden_changes(path, snapshots)
    return await repository.back_up_directory(Path(MOUNTS_DIR), tags=tags, options=["--force"] if must_read_all else [])


async def _back_up(repository: ResticRepository, item: VolumeJobItem) -> VolumeJobResult:
    await _forbid_symlinks(Path(MOUNTS_DIR, item.name))
    error = ""
    try:
        if item.needs_repair:
            await repository.repair()
    except EngineFailed as failure:  # Only a new backup resets `needs_repair`, so raising would stop all backups.
        error = f"the backup was stored, but the repository was not repaired: {failure.message}"
    outcome = _snapshot_outcome(Path(MOUNTS_DIR, item.name))
    snapshot_id = await _store_files(repository, item, outcome)
    try:
        # The new snapshot does not count yet, because the leader may still abandon this run.
        await repository.expire(lambda snapshots: surplus_snapshots(snapshots, item.listed_ids or ()))
    except EngineFailed as failure:
        error = f"the backup was stored, but old ones were not deleted: {failure.message}"
    backups = await repository.backups()
    new_backup = next(backup for backup in backups if snapshot_id.startswith(backup.id))
    new_backup = msgspec.structs.replace(
        new_backup, pause_s=outcome.pause_s or msgspec.UNSET, snapshot_error=outcome.error or msgspec.UNSET
    )
    return VolumeJobResult(error=error, new_backup=new_backup, remaining_ids=tuple(backup.id for backup in backups))


async def _restore(repository: ResticRepository, item: VolumeJobItem) -> None:
    """Restore a backup, compare the files with it, and make them durable."""
    try:
        await repository.restore(item.backup_id, Path(MOUNTS_DIR), options=["--sparse", "--verify"])
    except EngineFailed as error:
        if os.strerror(errno.ENOSPC).lower() not in error.message:  # restic has no exit status for this
            raise
        raise EngineFailed(
            f"backup {item.backup_id} does not fit into volume {item.name}. "
            "Enlarge the volume with `flynn volume resize`"
        ) from error
    await run_program(["sync", "--file-system", Path(MOUNTS_DIR, item.name)], timeout_s=TRANSFER_TIMEOUT_S)


async def perform(request: VolumeJobRequest) -> VolumeJobResult:
    """Execute a request. Failures are reported in the result."""
    try:
        for item in request.items:
            with TemporaryDirectory() as directory:
                repository = ResticRepository(item.repository, Path(directory))
                if request.kind == "backup":
                    return await _back_up(repository, item)
                await _restore(repository, item)
                if request.kind == "verify":
                    await repository.check(reads_data=True)
    except EngineFailed as error:
        return VolumeJobResult(error=f"{error.message} ({error.hint})" if error.hint else error.message)
    return VolumeJobResult()


async def _perform_until_stopped(request: VolumeJobRequest) -> VolumeJobResult:
    task = asyncio.ensure_future(perform(request))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # lets restic remove its lock
    try:
        return await task
    except asyncio.CancelledError:
        return VolumeJobResult(error="its job was stopped")


def main() -> None:
    """Run the request in `REQUEST_PATH`."""
    request = decode_strict(Path(REQUEST_PATH).read_bytes(), VolumeJobRequest)
    result = asyncio.run(_perform_until_stopped(request))
    # Indentation gives short lines, which the log does not split.
    sys.stdout.buffer.write(msgspec.json.format(msgspec.json.encode(result)) + b"\n")
    sys.exit(1 if result.error else 0)


if __name__ == "__main__":
    main()
