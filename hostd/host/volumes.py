"""List, resize, snapshot and transfer the volumes of this host."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import secrets
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import msgspec
from starlette.responses import Response

from discovery.wire.errors import Internal, Invalid, NotFound, Unavailable
from discovery.wire.http.server import RequestContext, iter_body
from discovery.wire.keepalive import limit_retransmission
from hostd.admission import check_volume_name
from hostd.client import HostClient
from hostd.errors import HostFull, VolumeInUse
from hostd.node import tarstream
from hostd.runtime.storage.manager import StorageStep, run_to_completion
from hostd.runtime.storage.volumes import DATA_DIR, EXPORT_PREFIX, UNLIMITED_PAUSE_S, digest
from hostd.types.volumes import (
    SNAPSHOT_OUTCOME_HEADER,
    VOLUME_MAX_BYTES,
    VOLUME_MIN_BYTES,
    CloneSpace,
    NewVolumeClone,
    SnapshotOutcome,
    Volume,
    VolumeMount,
    VolumeSnapshot,
    parse_volume_name,
)
from rootfs.commands import LOW_PRIORITY
from rootfs.files import sync_dir
from rootfs.layers.removal import remove_tree

_TAR_OPTIONS = ("--sparse", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")
_RENAME_OPTION = f"--transform=s,^[^/]*,{DATA_DIR},S"
MOVE_STALL_TIMEOUT_S = 30
"""The transfer of a volume is aborted if the receiving node accepts no data for this long."""
_SIZE_MEMBER = f"{DATA_DIR}.size"
"""In an archive of the files of an image, the member that holds the image's size in bytes."""


class VolumeService:
    """The volume operations of the host API. `store` has the blocking operations that do not involve jobs."""

    def __init__(self, storage: StorageStep) -> None:
        self.store = storage.volumes
        self._storage = storage

    def list(self) -> list[Volume]:
        """Return all volumes."""
        volumes = []
        for name in self.store.names():
            with contextlib.suppress(NotFound, FileNotFoundError):  # removed meanwhile
                volumes.append(self.get(name))
        return volumes

    def get(self, name: str) -> Volume:
        """Return one volume. Raises `NotFound`."""
        size_bytes, parsed_name = self.store.size_bytes(name), parse_volume_name(name)
        path, app = str(self.store.path_of(name)), parsed_name.app if parsed_name else ""
        users, is_placeholder = self.store.users(name), self.store.is_placeholder(name)
        return Volume(
            name=name, path=path, used_by=users, size_bytes=size_bytes, app=app, is_placeholder=is_placeholder
        )

    async def with_usage(self, volume: Volume) -> Volume:
        """Return a volume with its usage, if that can be measured."""
        usage = await asyncio.to_thread(self.store.usage, volume.name) if volume.size_bytes else None
        return msgspec.structs.replace(volume, usage=usage or msgspec.UNSET)

    async def resize(self, name: str, size_bytes: int) -> Volume:
        """Grow a volume. Raises `Unavailable` if this host cannot mount file system images."""
        if self._storage.disks.unavailable_reason:
            raise Unavailable(f"this host cannot limit volume sizes: {self._storage.disks.unavailable_reason}")
        try:
            async with self._storage.snapshot_lock:
                await run_to_completion(self.store.resize, name, size_bytes)
        except OSError as error:
            error_class = HostFull if error.errno == errno.ENOSPC else Internal
            raise error_class(f"cannot enlarge volume {name}: {error.strerror}", hint="run `hostd doctor`") from error
        return self.get(name)

    async def snapshot(self, name: str, snapshot: str, *, may_freeze: bool) -> VolumeSnapshot:
        """Snapshot a volume, pausing the writes of the jobs that use it.

        Raises `Invalid` if the name is reserved, or `VolumeInUse` if jobs use the volume and `may_freeze` is false.
        """
        if snapshot.startswith(EXPORT_PREFIX):
            raise Invalid(
                f"snapshot names that start with {EXPORT_PREFIX} are reserved for temporary snapshots",
                hint="choose another name",
            )
        job_ids = self.store.users(name)
        if job_ids and not may_freeze:
            raise VolumeInUse(
                f"volume {name} is in use by {', '.join(job_ids)}",
                hint="stop these jobs, or pass --freeze to pause them during the copy",
            )
        async with self._storage.snapshot_lock:
            new_snapshot = await run_to_completion(self.store.snapshot, name, snapshot)
        return msgspec.structs.replace(new_snapshot, frozen_job_ids=job_ids)

    async def clone(self, name: str, new: NewVolumeClone) -> SnapshotOutcome:
        """Copy one instant of a volume to a new volume. See `HostClient.clone_volume`."""
        if name == new.name:
            raise Invalid(f"volume {name} cannot be its own copy", hint="choose another name")
        if check_volume_name(new.name) not in self.store.names():
            self.get(name)
        try:
            # Garbage collection must see the new volume while this waits for other snapshots.
            await run_to_completion(self.store.reserve, new.name)
            async with self._storage.snapshot_lock:
                return await run_to_completion(self.store.clone, name, new)
        except OSError as error:
            error_class = HostFull if error.errno == errno.ENOSPC else Internal
            raise error_class(f"cannot copy volume {name}: {error.strerror}", hint="run `hostd doctor`") from error

    async def clone_space(self, name: str) -> CloneSpace:
        """Return the disk space that a clone of a volume needs and may use. Raises `NotFound`."""
        return await asyncio.to_thread(self.store.clone_space, name)

    async def send(self, request: RequestContext, name: str) -> Response:
        """Respond with a tar archive that has the volume's contents under `data`.

        It is read from a snapshot. If the request limits the pause and that is not enough, or if the disk is too full,
        the files are read while they are in use. The header `SNAPSHOT_OUTCOME_HEADER` says which.
        """
        if request.query_flag("unused"):  # needs no snapshot, so a volume can leave a full disk
            # The app is stopped during the transfer. Without this timeout, a receiver that loses power would keep it
            # stopped for 15 minutes.
            limit_retransmission(request.transport.get_extra_info("socket"), MOVE_STALL_TIMEOUT_S)
            with self.store.lock_unused(name) as path:
                return await tarstream.send(request, path.parent, name, *_TAR_OPTIONS, _RENAME_OPTION)
        pause_max_s = request.query_int("pause_max_s", UNLIMITED_PAUSE_S, high=UNLIMITED_PAUSE_S)
        reader_id = f"export-{secrets.token_hex(8)}"
        self.store.acquire(reader_id, [VolumeMount(name=name, path="")], is_reader=True)
        try:
            outcome = await self._storage.take_snapshot(reader_id, name, pause_max_s)
            headers = {SNAPSHOT_OUTCOME_HEADER: msgspec.json.encode(outcome).decode()}
            if outcome.is_instant:
                self.store.release(reader_id)
                directory = self.store.reader_path(reader_id, name).parent
                return await tarstream.send(request, directory, DATA_DIR, *_TAR_OPTIONS, headers=headers)
            if "pause_max_s" not in request.query:  # This caller takes every archive for a snapshot.
                raise Unavailable(f"volume {name}: {outcome.error}")
            return await self._send_files_in_use(request, name, headers)
        finally:
            self.store.release(reader_id)
            await run_to_completion(self.store.remove_snapshots_of, reader_id)

    async def _send_files_in_use(self, request: RequestContext, name: str, headers: dict[str, str]) -> Response:
        """Send a volume's files, which needs no disk space. An image that changes while it is read would be corrupt."""
        send = partial(tarstream.send, request, headers=headers, allows_changes=True)
        size_bytes = self.store.size_bytes(name)
        if not size_bytes:
            return await send(self.store.path, name, *_TAR_OPTIONS, _RENAME_OPTION)
        cleanup = contextlib.ExitStack()

        def mount() -> Path:
            disk = self.store.mount(name)
            assert disk is not None
            return Path(cleanup.enter_context(contextlib.closing(disk)).source)

        try:
            root = await run_to_completion(mount)
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/run")))
            (directory / _SIZE_MEMBER).write_text(str(size_bytes))
            return await send(directory, DATA_DIR, *_TAR_OPTIONS, _SIZE_MEMBER, f"--directory={root}")
        finally:
            await run_to_completion(cleanup.close)

    async def receive(self, request: RequestContext, name: str) -> None:
        """Store an archive from `send` as the volume `name`.

        Raises `Invalid` if the archive is malformed or truncated, or `VolumeInUse`.
        """
        staging_dir = self.store.stage()
        try:
            await _extract(name, iter_body(request), staging_dir)
            if (size_bytes := _recorded_size_bytes(name, staging_dir)) and not self._storage.disks.unavailable_reason:
                await run_to_completion(self.store.convert_staged, staging_dir, size_bytes)
            await run_to_completion(self.store.put, name, staging_dir)
        finally:
            await run_to_completion(remove_tree, staging_dir)

    async def digest(self, name: str) -> str:
        """Return the digest of an unused volume. Raises `NotFound` or `VolumeInUse`."""
        with self.store.lock_unused(name) as path:
            return await run_to_completion(digest, path)

    async def pull(self, name: str, source: HostClient, source_name: str) -> None:
        """Copy an unused volume from another host. It appears as `name` only once it is verified and on disk.

        Does nothing if `name` exists. Raises `Internal` if the copy differs, or the other host's error.
        """
        if check_volume_name(name) in self.store.names():
            # The call that created the volume may have been killed before it synced the directory.
            await run_to_completion(sync_dir, self.store.path)
            return
        staging_dir = self.store.stage()
        try:
            expected_digest = await source.volume_digest(source_name)
            async with source.export_volume(source_name, require_unused=True) as content:
                await _extract(name, content, staging_dir)
            if await run_to_completion(digest, staging_dir / DATA_DIR) != expected_digest:
                raise Internal(f"the copy of volume {source_name} differs from the original", hint="try again")
            await run_to_completion(self.store.put, name, staging_dir)
        finally:
            await run_to_completion(remove_tree, staging_dir)


def _recorded_size_bytes(name: str, staging_dir: Path) -> int:
    """Return the size limit in an extracted archive, or 0 if it has none. Raises `Invalid`."""
    path = staging_dir / _SIZE_MEMBER
    if not path.is_file():
        return 0
    with path.open("rb") as file:
        text = file.read(20)
    if not text.isdigit() or not VOLUME_MIN_BYTES <= int(text) <= VOLUME_MAX_BYTES:
        raise Invalid(f"volume {name}: the archive has an invalid size limit")
    return int(text)


async def _extract(name: str, content: AsyncIterator[bytes], staging_dir: Path) -> None:
    """Unpack a volume's tar into `staging_dir`. Raises `Invalid`."""
    tar = await asyncio.create_subprocess_exec(
        *LOW_PRIORITY, "tar", "-C", str(staging_dir), *_TAR_OPTIONS, "-xpf", "-", "--wildcards", f"{DATA_DIR}*",
        stdin=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert tar.stdin is not None
    assert tar.stderr is not None
    # Read while writing: on a full disk tar reports every file, and would block on a full pipe.
    stderr_task = asyncio.ensure_future(tar.stderr.read())
    try:
        async for part in content:
            try:
                tar.stdin.write(part)
                await tar.stdin.drain()
            except ConnectionError:  # tar has exited, and reports the reason on stderr
                break
        tar.stdin.close()
        stderr = await stderr_task
        await tar.wait()
    finally:
        stderr_task.cancel()
        if tar.returncode is None:
            tar.kill()
            await tar.wait()
    if tar.returncode:
        raise Invalid(f"volume {name}: tar: {stderr[-300:].decode(errors='replace').strip()}")
