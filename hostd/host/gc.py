"""Measure the host's disk usage and collect garbage.

A regular collection removes, once they are old enough:

- the records and logs of ended jobs (`hostd.jobs.retention`),
- the retained files of ended jobs (`hostd.files.retained`),
- unpacked layers that no job or stored image needs,
- blobs that no image references,
- the content of the build caches that exceed the node's budget for them.

Above the high watermark, build caches and then retained files give way, until usage is below the low watermark. If that
is not enough, layers are removed regardless of age, and the logs of ended jobs get less space. Then unused images are
removed, least recently used first, until usage is below the low watermark. Platform images, snapshots and all other
volumes are never removed. The watermarks follow kubelet's image garbage collection (85 %).

A dry run uses the same selection. The layers of launches in progress are checked last, on the event loop, immediately
before removal. Each removal begins with a rename or an index update, so a crash leaves no partial object in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from discovery import clock
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import NotFound
from hostd.config import HostdConfig
from hostd.files.retained import RetainedFileStore, by_value
from hostd.jobs.jobs import JobManager, needs_restart
from hostd.jobs.retention import RetentionPolicy, expired_job_ids
from hostd.node import self_update
from hostd.runtime.storage.manager import StorageStep
from hostd.types.disk_usage import DiskUsageEntry, RemovedObject
from hostd.types.jobs import TERMINAL_JOB_STATUSES
from hostd.types.volumes import is_build_cache
from rootfs.errors import StoreBusy
from rootfs.layers.removal import log_removal_failure, remove_tree
from rootfs.types import RESERVED_IMAGES, StoredImage

log = logging.getLogger(__name__)

GC_INTERVAL_S = 60.0
BLOB_RETENTION_S = 3600.0
"""The retention time of a blob after it was uploaded or requested. The image that references it may arrive later."""
_SLUG_AND_GIT_VOLUMES = ("blobstore", "gitreceive")
PRESSURE_RETENTION_S = 600.0
"""The minimum age of an ended job under disk pressure, when an operator most needs its log."""
PRESSURE_LOG_DIVISOR = 8
BUILD_CACHE_RETENTION_S = 600.0
"""The time for which a build cache is kept after its use. A user who is fixing a build pushes again soon."""
_BLOCK_BYTES = 512


class _BuildCacheUsage(NamedTuple):
    name: str
    size_bytes: int
    used_at: float


class DiskCollector:
    """Reports and reclaims the disk space of one node."""

    def __init__(
        self, config: HostdConfig, storage: StorageStep, jobs: JobManager, retained_files: RetainedFileStore
    ) -> None:
        self._retained_files = retained_files
        self._config = config
        self._storage = storage
        self._jobs = jobs
        self._lock = asyncio.Lock()

    # Disk usage

    async def df(self) -> list[DiskUsageEntry]:
        """Return disk usage by category. `reclaimable_bytes` is the space that `gc` would free now."""
        reclaimable_bytes: dict[str, int] = {}
        for removed_object in await self.gc(is_dry_run=True):
            reclaimable_bytes[removed_object.kind] = (
                reclaimable_bytes.get(removed_object.kind, 0) + removed_object.size_bytes
            )
        state_dir, volumes = self._config.state_dir, self._storage.volumes
        rows = []
        for kind, directory, count in (
            ("images", self._storage.images.path, len(await asyncio.to_thread(self._storage.images.images))),
            ("layers", self._storage.layers.path, len(self._storage.layers.digests())),
            ("snapshots", state_dir / "snapshots", len(volumes.snapshots())),
            ("logs", self._config.logs_dir, len(self._jobs.logs.job_ids())),
            ("retained files", self._retained_files.path, len(self._retained_files.records())),
            ("downloads", state_dir / "downloads", 0),
            ("image cache", self._config.cache_dir, 0),
        ):
            size_bytes = await asyncio.to_thread(tree_bytes, directory)
            rows.append(
                DiskUsageEntry(
                    kind=kind, count=count, size_bytes=size_bytes, reclaimable_bytes=reclaimable_bytes.get(kind, 0)
                )
            )
        active_records = self._jobs.records.active()
        usages = [usage for record in active_records if (usage := self._storage.usage(record.job.spec.id)) is not None]
        used_bytes = sum(usage.used_bytes for usage in usages)
        caches = await asyncio.to_thread(self._build_caches)
        rows[2:2] = [
            DiskUsageEntry(kind="temp disks", count=len(usages), size_bytes=used_bytes),
            *await self._volumes_by_kind(),
            DiskUsageEntry(
                kind="build caches",
                count=len(caches),
                size_bytes=sum(cache.size_bytes for cache in caches),
                reclaimable_bytes=reclaimable_bytes.get("build caches", 0),
            ),
        ]
        return rows

    async def _volumes_by_kind(self) -> list[DiskUsageEntry]:
        """Measure volumes, separating app data from slugs and git repositories. Build caches are left out."""
        store = self._storage.volumes
        sizes_bytes: dict[str, list[int]] = {"volumes": [], "slugs and git": []}
        for name in store.names():
            if not is_build_cache(name):
                kind = "slugs and git" if name in _SLUG_AND_GIT_VOLUMES else "volumes"
                sizes_bytes[kind].append(await asyncio.to_thread(tree_bytes, store.path / name))
        return [
            DiskUsageEntry(kind=kind, count=len(values), size_bytes=sum(values)) for kind, values in sizes_bytes.items()
        ]

    def _build_caches(self) -> list[_BuildCacheUsage]:
        """Measure the build caches that have content, and return them with the most recently used first."""
        store = self._storage.volumes
        caches = []
        for name in filter(is_build_cache, store.names()):
            path = store.path_of(name)
            with contextlib.suppress(NotFound, FileNotFoundError):  # It was removed in the meantime.
                if not store.is_placeholder(name):
                    caches.append(_BuildCacheUsage(name, tree_bytes(path), path.stat().st_mtime))
        return sorted(caches, key=lambda cache: cache.used_at, reverse=True)

    async def df_volumes(self) -> list[DiskUsageEntry]:
        """Return the disk usage of each volume and snapshot. A snapshot may share blocks with its volume."""
        store = self._storage.volumes
        paths = [(name, store.path_of(name)) for name in store.names()]
        paths += [
            (f"{snapshot.volume}@{snapshot.name}", store.path_of(snapshot.volume, snapshot.name))
            for snapshot in store.snapshots()
        ]
        return [
            DiskUsageEntry(kind=kind, count=1, size_bytes=await asyncio.to_thread(tree_bytes, path))
            for kind, path in paths
        ]

    # Collection

    async def gc(self, *, is_dry_run: bool = False, has_disk_pressure: bool = False) -> list[RemovedObject]:
        """Remove garbage and return the removed objects. `is_dry_run` returns them without removing them.

        `has_disk_pressure` applies the rules for a disk above the high watermark.
        """
        async with self._lock:
            config = self._config
            needed_bytes = excess_bytes(config.state_dir, config.gc_disk_low_percent) if has_disk_pressure else 0
            removed_objects = await self._gc_build_caches(needed_bytes, is_dry_run=is_dry_run)
            freed_bytes = sum(item.size_bytes for item in removed_objects)
            removed_objects += await self._gc_retained_files(needed_bytes - freed_bytes, is_dry_run=is_dry_run)
            if 0 < needed_bytes <= sum(item.size_bytes for item in removed_objects):
                has_disk_pressure = False
            removed_objects += await self._gc_ended_jobs(is_dry_run=is_dry_run, has_disk_pressure=has_disk_pressure)
            removed_objects += await self._gc_layers(is_dry_run=is_dry_run, has_disk_pressure=has_disk_pressure)
            removed_objects += await self._gc_blobs(is_dry_run=is_dry_run)
            if has_disk_pressure:
                removed_objects += await self._gc_images(is_dry_run=is_dry_run)
        return removed_objects

    async def _gc_build_caches(self, needed_bytes: int, *, is_dry_run: bool) -> list[RemovedObject]:
        """Keep the most recently used caches that fit into the budget and leave `needed_bytes` free. Empty the rest."""
        caches = await asyncio.to_thread(self._build_caches)
        budget_bytes = shutil.disk_usage(self._config.state_dir).total * self._config.gc_build_cache_percent // 100
        spare_bytes = min(budget_bytes, sum(cache.size_bytes for cache in caches) - needed_bytes)
        idle_caches = [cache for cache in caches if self._is_idle(cache.name)]
        spare_bytes -= sum(cache.size_bytes for cache in set(caches).difference(idle_caches))
        removed_objects = []
        for cache in idle_caches:
            if cache.size_bytes <= spare_bytes:
                spare_bytes -= cache.size_bytes
            elif is_dry_run or await self._empty_build_cache(cache.name):
                removed_objects.append(RemovedObject(kind="build caches", name=cache.name, size_bytes=cache.size_bytes))
        return removed_objects

    def _is_idle(self, cache_name: str) -> bool:
        store = self._storage.volumes
        try:
            age_s = clock.now_s() - store.path_of(cache_name).stat().st_mtime
        except FileNotFoundError:
            return False
        # The age is negative if the clock was set back. Such a cache must not be kept until the clock catches up.
        return abs(age_s) >= BUILD_CACHE_RETENTION_S and not store.users(cache_name)

    async def _empty_build_cache(self, name: str) -> bool:
        """Delete a cache's content. Return False if a build has used the cache since it was selected."""
        # Jobs acquire their volumes on the event loop, so no build can start between the check and the replacement.
        content = self._storage.volumes.empty_if_unused(name) if self._is_idle(name) else None
        if content is None:
            return False
        await asyncio.to_thread(remove_tree, content, log_removal_failure)
        return True

    async def _gc_retained_files(self, needed_bytes: int, *, is_dry_run: bool) -> list[RemovedObject]:
        """Remove the retained files that have expired, and then the least valuable until `needed_bytes` are free."""
        records = by_value(self._retained_files.records())
        oldest_at = clock.now_s() - self._config.retained_files_max_age_s
        removed = [record for record in records if record.ended_at < oldest_at]
        remaining = [record for record in records if record.ended_at >= oldest_at]
        freed_bytes = sum(record.size_bytes for record in removed)
        while remaining and freed_bytes < needed_bytes:
            removed.append(remaining.pop())
            freed_bytes += removed[-1].size_bytes
        if not is_dry_run:
            await asyncio.to_thread(self._retained_files.remove, removed)
        return [RemovedObject(kind="retained files", name=item.job_id, size_bytes=item.size_bytes) for item in removed]

    async def _gc_ended_jobs(self, *, is_dry_run: bool, has_disk_pressure: bool) -> list[RemovedObject]:
        config = self._config
        policy = RetentionPolicy(
            min_age_s=PRESSURE_RETENTION_S if has_disk_pressure else config.ended_job_retention_s,
            max_age_s=config.ended_job_max_age_s,
            job_count=config.ended_job_retention_count,
            log_bytes=config.ended_job_log_bytes // (PRESSURE_LOG_DIVISOR if has_disk_pressure else 1),
        )
        jobs = [
            record.job
            for record in self._jobs.records
            if record.job.status in TERMINAL_JOB_STATUSES and not needs_restart(record)
        ]
        log_bytes = await asyncio.to_thread(
            lambda: {job.spec.id: tree_bytes(self._jobs.logs.directory(job.spec.id)) for job in jobs}
        )
        # Measuring took time, in which a job may have been removed and its ID reused.
        current_jobs = {record.job.spec.id: record.job for record in self._jobs.records}
        jobs = [job for job in jobs if current_jobs.get(job.spec.id) is job]
        expired_ids = sorted(expired_job_ids(jobs, log_bytes, policy, now_s=clock.now_s()))
        if not is_dry_run:
            await self._jobs.remove_ended(expired_ids)
        return [RemovedObject(kind="logs", name=job_id, size_bytes=log_bytes[job_id]) for job_id in expired_ids]

    def _needed_layers(self) -> set[str]:
        """Return the layer digests of all jobs that are active or due for a restart, and of installed releases."""
        records = [
            record
            for record in self._jobs.records
            if record.job.status not in TERMINAL_JOB_STATUSES or needs_restart(record)
        ]
        job_digests = {layer.digest for record in records for layer in record.job.spec.all_layers}
        return job_digests | self._storage.layers_in_use() | self_update.prebuilt_digests()

    async def _gc_layers(self, *, is_dry_run: bool, has_disk_pressure: bool) -> list[RemovedObject]:
        layers, images = self._storage.layers, await asyncio.to_thread(self._storage.images.images)
        keep_s = 0.0 if has_disk_pressure else self._config.gc_layer_keep_s
        image_digests = {layer.digest for image in images if not image.is_replaced for layer in image.layers}
        unneeded_digests = set(layers.digests()) - image_digests - self._needed_layers()
        expired_digests = [
            digest for digest in sorted(unneeded_digests) if clock.now_s() - layers.last_used_at(digest) >= keep_s
        ]
        sizes_bytes = {
            digest: await asyncio.to_thread(tree_bytes, layers.path_of(digest)) for digest in expired_digests
        }
        if not is_dry_run:  # Measuring took time, so check again which layers are in use.
            keep_digests = {digest for digest in layers.digests() if digest not in sizes_bytes} | self._needed_layers()
            sizes_bytes = {
                digest: size_bytes for digest, size_bytes in sizes_bytes.items() if digest not in keep_digests
            }
            await layers.remove_unused(keep_digests)
        return [
            RemovedObject(kind="layers", name=digest, size_bytes=size_bytes)
            for digest, size_bytes in sizes_bytes.items()
            if is_dry_run or not layers.has(digest)
        ]

    async def _gc_blobs(self, *, is_dry_run: bool) -> list[RemovedObject]:
        store = self._storage.images
        try:
            freed_bytes = await asyncio.to_thread(
                store.remove_unused_blobs, self._needed_layers(), unused_for_s=BLOB_RETENTION_S, is_dry_run=is_dry_run
            )
        except StoreBusy:  # An image is being imported. The next collection tries again.
            return []
        return [RemovedObject(kind="images", name="unreferenced blobs", size_bytes=freed_bytes)] if freed_bytes else []

    async def _gc_images(self, *, is_dry_run: bool) -> list[RemovedObject]:
        """Remove unused images, least recently used first, until usage is below the low watermark."""
        removed_objects: list[RemovedObject] = []
        required_bytes = excess_bytes(self._config.state_dir, self._config.gc_disk_low_percent)
        for image in self._unused_images(await asyncio.to_thread(self._storage.images.images)):
            if sum(item.size_bytes for item in removed_objects) >= required_bytes:
                break
            if image.layers[-1].digest in self._needed_layers():  # A job has started using it in the meantime.
                continue
            removed_objects.append(await self._remove_image(image, is_dry_run=is_dry_run))
        return removed_objects

    def _unused_images(self, images: Iterable[StoredImage]) -> list[StoredImage]:
        needed_digests = self._needed_layers()
        unused_images = [
            image
            for image in images
            if image.name not in RESERVED_IMAGES and image.layers and image.layers[-1].digest not in needed_digests
        ]
        return sorted(unused_images, key=lambda image: self._storage.layers.last_used_at(image.layers[-1].digest))

    async def _remove_image(self, image: StoredImage, *, is_dry_run: bool) -> RemovedObject:
        store, layers = self._storage.images, self._storage.layers
        shared_digests = {
            layer.digest
            for other_image in await asyncio.to_thread(store.images)
            if other_image.name != image.name
            for layer in other_image.layers
        }
        exclusive_layers = [layer for layer in image.layers if layer.digest not in shared_digests]
        size_bytes = sum(layer.size_bytes for layer in exclusive_layers)
        for layer in exclusive_layers:
            if layers.has(layer.digest):
                size_bytes += await asyncio.to_thread(tree_bytes, layers.path_of(layer.digest))
        if not is_dry_run:
            log.info("removing unused image %s to free disk space", image.name)
            await asyncio.to_thread(store.remove_image, image.name)
            needed_digests = self._needed_layers()
            unneeded_digests = {layer.digest for layer in exclusive_layers} - needed_digests
            await layers.remove_unused({*layers.digests()} - unneeded_digests)
            for digest in unneeded_digests:
                await asyncio.to_thread(store.remove_blob, digest)
        return RemovedObject(kind="images", name=image.name, size_bytes=size_bytes)

    # Periodic collection

    def start(self, supervisor: Supervisor) -> None:
        """Collect garbage periodically. The first collection waits until the node has had time to start its jobs."""

        async def collect(_: str) -> float:
            await self.run_once()
            return GC_INTERVAL_S

        backoff = Backoff(min_s=GC_INTERVAL_S, max_s=GC_INTERVAL_S)
        supervisor.queue("garbage collection", collect, backoff=backoff).add_after("", GC_INTERVAL_S)

    async def run_once(self) -> list[RemovedObject]:
        """Run one collection, under disk pressure if usage is above the high watermark."""
        has_disk_pressure = excess_bytes(self._config.state_dir, self._config.gc_disk_high_percent) > 0
        removed_objects = await self.gc(has_disk_pressure=has_disk_pressure)
        if removed_objects:
            freed_bytes = sum(item.size_bytes for item in removed_objects)
            log.info("garbage collection removed %d objects (%d MiB)", len(removed_objects), freed_bytes >> 20)
        return removed_objects


def excess_bytes(path: Path, percent: int) -> int:
    """Return a file system's usage above `percent`, in bytes, or 0. Usage is computed as in df(1)."""
    stats = os.statvfs(path)
    used_blocks = stats.f_blocks - stats.f_bfree
    return max(0, used_blocks - (used_blocks + stats.f_bavail) * percent // 100) * stats.f_frsize


def tree_bytes(path: Path) -> int:
    """Return the bytes allocated to a file or tree. Hard links count once, and files that vanish are skipped."""
    if path.is_file():
        return path.stat().st_blocks * _BLOCK_BYTES
    total_bytes, inodes, pending_dirs = 0, set(), [str(path)]
    while pending_dirs:
        try:
            with os.scandir(pending_dirs.pop()) as entries:
                for entry in entries:
                    try:
                        stat = entry.stat(follow_symlinks=False)
                    except FileNotFoundError:
                        continue
                    if stat.st_nlink > 1 and not entry.is_dir(follow_symlinks=False):
                        if (stat.st_dev, stat.st_ino) in inodes:
                            continue
                        inodes.add((stat.st_dev, stat.st_ino))
                    total_bytes += stat.st_blocks * _BLOCK_BYTES
                    if entry.is_dir(follow_symlinks=False):
                        pending_dirs.append(entry.path)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            if error.errno != errno.ENAMETOOLONG:  # A job can nest directories beyond PATH_MAX.
                raise
    return total_bytes
