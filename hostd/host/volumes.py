"""List, resize, snapshot and transfer the volumes of this host."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import ParamSpec, TypeVar

import msgspec
from starlette.responses import Response

from discovery.wire.errors import Internal, Invalid, NotFound, Unavailable
from discovery.wire.http.server import RequestContext, iter_body
from discovery.wire.keepalive import limit_retransmission
from hostd.admission import check_volume_name
from hostd.client import HostClient
from hostd.errors import VolumeInUse
from hostd.node import tarstream
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.storage.manager import StorageStep
from hostd.runtime.storage.volumes import DATA_DIR, EXPORT_PREFIX, digest
from hostd.types import Volume, VolumeSnapshot, parse_volume_name
from rootfs.commands import LOW_PRIORITY
from rootfs.files import sync_dir
from rootfs.layers.removal import remove_tree

_TAR_OPTIONS = ("--sparse", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")
MOVE_STALL_TIMEOUT_S = 30
"""The transfer of a volume is aborted if the receiving node accepts no data for this long."""
P = ParamSpec("P")
T = TypeVar("T")


class VolumeService:
    """The volume operations of the host API. `store` has the blocking operations that do not involve jobs."""

    def __init__(self, storage: StorageStep, cgroups: CgroupStep) -> None:
        self.store = storage.volumes
        self._storage = storage
        self._cgroups = cgroups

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

    async def resize(self, name: str, size_bytes: int) -> Volume:
        """Grow an unused volume. Raises `Unavailable` if this host cannot mount file system images."""
        if self._storage.disks.unavailable_reason:
            raise Unavailable(f"this host cannot limit volume sizes: {self._storage.disks.unavailable_reason}")
        await asyncio.to_thread(self.store.resize, name, size_bytes)
        return self.get(name)

    async def snapshot(self, name: str, snapshot: str, *, may_freeze: bool) -> VolumeSnapshot:
        """Snapshot a volume, freezing the jobs that use it during the copy.

        Raises `Invalid` if the name is reserved, or `VolumeInUse` if jobs use the volume and `may_freeze` is false.
        """
        if snapshot.startswith(EXPORT_PREFIX):
            raise Invalid(
                f"snapshot names that start with {EXPORT_PREFIX} are reserved for temporary snapshots",
                hint="choose another name",
            )
        return await self._snapshot(name, snapshot, may_freeze=may_freeze)

    async def _snapshot(self, name: str, snapshot: str, *, may_freeze: bool) -> VolumeSnapshot:
        job_ids = self.store.users(name)
        if job_ids and not may_freeze:
            raise VolumeInUse(
                f"volume {name} is in use by {', '.join(job_ids)}",
                hint="stop these jobs, or pass --freeze to pause them during the copy",
            )
        try:
            for job_id in job_ids:
                await self._cgroups.freeze(job_id)
            new_snapshot = await _run_to_completion(self.store.snapshot, name, snapshot)
        finally:
            for job_id in job_ids:
                self._cgroups.thaw(job_id)
        return msgspec.structs.replace(new_snapshot, frozen_job_ids=job_ids)

    async def send(self, request: RequestContext, name: str) -> Response:
        """Respond with a tar archive that has the volume's contents under `data`.

        Jobs that use the volume are frozen while a temporary snapshot is taken.
        """
        if request.query_flag("unused"):  # needs no snapshot, so a volume can leave a full disk
            # The app is stopped during the transfer. Without this timeout, a receiver that loses power would keep it
            # stopped for 15 minutes.
            limit_retransmission(request.transport.get_extra_info("socket"), MOVE_STALL_TIMEOUT_S)
            with self.store.lock_unused(name) as path:
                return await tarstream.send(
                    request, path.parent, name, *_TAR_OPTIONS, f"--transform=s,^[^/]*,{DATA_DIR},S"
                )
        snapshot_name = f"{EXPORT_PREFIX}{secrets.token_hex(4)}"
        try:
            await self._snapshot(name, snapshot_name, may_freeze=True)
            return await tarstream.send(
                request, self.store.path_of(name, snapshot_name).parent, DATA_DIR, *_TAR_OPTIONS
            )
        finally:
            with contextlib.suppress(NotFound):  # The snapshot was never created.
                await _run_to_completion(self.store.remove_snapshot, name, snapshot_name)

    async def receive(self, request: RequestContext, name: str) -> None:
        """Store an archive from `send` as the volume `name`.

        Raises `Invalid` if the archive is malformed or truncated, or `VolumeInUse`.
        """
        staging_dir = self.store.stage()
        try:
            await _extract(name, iter_body(request), staging_dir)
            await _run_to_completion(self.store.put, name, staging_dir)
        finally:
            await _run_to_completion(remove_tree, staging_dir)

    async def digest(self, name: str) -> str:
        """Return the digest of an unused volume. Raises `NotFound` or `VolumeInUse`."""
        with self.store.lock_unused(name) as path:
            return await _run_to_completion(digest, path)

    async def pull(self, name: str, source: HostClient, source_name: str) -> None:
        """Copy an unused volume from another host. It appears as `name` only once it is verified and on disk.

        Does nothing if `name` exists. Raises `Internal` if the copy differs, or the other host's error.
        """
        if check_volume_name(name) in self.store.names():
            # The call that created the volume may have been killed before it synced the directory.
            await _run_to_completion(sync_dir, self.store.path)
            return
        staging_dir = self.store.stage()
        try:
            expected_digest = await source.volume_digest(source_name)
            async with source.export_volume(source_name, require_unused=True) as content:
                await _extract(name, content, staging_dir)
            if await _run_to_completion(digest, staging_dir / DATA_DIR) != expected_digest:
                raise Internal(f"the copy of volume {source_name} differs from the original", hint="try again")
            await _run_to_completion(self.store.put, name, staging_dir)
        finally:
            await _run_to_completion(remove_tree, staging_dir)


async def _extract(name: str, content: AsyncIterator[bytes], staging_dir: Path) -> None:
    """Unpack a volume's tar into `staging_dir`. Raises `Invalid`."""
    tar = await asyncio.create_subprocess_exec(
        *LOW_PRIORITY, "tar", "-C", str(staging_dir), *_TAR_OPTIONS, "-xpf", "-", DATA_DIR,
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


async def _run_to_completion(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in a thread. If the caller is cancelled, wait for the function before propagating that."""
    task = asyncio.ensure_future(asyncio.to_thread(function, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait({task})
        raise
