"""Write versions of the recovery kit, and thin out the old ones.

A deposed leader cannot make old state the newest, although S3 cannot fence it. Each write lists the bucket, and then
makes a fenced write to the store. The listing therefore has no object of a later leader. The version gets the listing's
next sequence number, and only listed objects are deleted. A later leader gets at least the same number, and between
equal numbers the revision of the fenced write decides.

Anyone with access to the bucket can add names, so a listed version counts only once its MAC has been checked. A forged
or damaged one is deleted. Each pass checks a bounded amount, and leaves the rest as it is. Forged names can thus hide
the newest version for some passes, so the number is also higher than the last one that the store has recorded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from controller import tables
from controller.blobstore.s3 import Bucket
from controller.blobstore.types import BucketObject
from controller.loops.recovery_kit.changes import KitChanges
from controller.model.cluster import BucketAccess
from controller.model.recovery_kit import KitSettings, KitStatus
from controller.state.history_records import HISTORY_S
from controller.state.recovery_kit import layout
from controller.state.recovery_kit.layout import KitVersion, RecordPacker
from controller.state.recovery_kit.records import is_in_kit
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Unavailable

CHANGES_BYTES_MIN = 1024 * 1024
"""A new base is written once the changes exceed both this and the compressed size of their base."""
LATEST_KEPT = 10
PERIODS_KEPT = {600: 6, 3600: 24, 86400: 8}
"""By length in seconds, the number of periods whose last version is kept."""
MILESTONES_MAX = 2000
CHECKED_BYTES_MAX, CHECK_COST_MIN_BYTES = 64 * 1024**2, 1024**2
"""What one pass reads to check listed versions, and the least that each of them counts as."""
DELETIONS_MAX = 256
_ADOPTED_SEQUENCE_MAX = 10**9
"""The highest number that is taken from an unchecked name. It leaves room in the ten digits of a name."""


def kept_versions(
    versions: Sequence[KitVersion], settings: KitSettings, milestones: Collection[int] = ()
) -> set[KitVersion]:
    """Return the versions to keep, given all of them, oldest first. `milestones` are sequence numbers.

    Only periods that have a version count, so neither a wrong clock nor an idle month expires the history. The
    versions of a replaced key are kept until the new key has been verified.
    """
    current = [version for version in versions if version.key_id == settings.key_id]
    kept = set(current[-LATEST_KEPT:])
    for period_s, count in PERIODS_KEPT.items():
        last_by_period = {version.stored_at // period_s: version for version in current}
        kept.update(sorted(last_by_period.values())[-count:])
    marked = [version for version in current if version.sequence in milestones]
    expired_at = min((version.stored_at for version in current[-LATEST_KEPT:]), default=0) - HISTORY_S
    expired_count = sum(version.stored_at < expired_at for version in marked)
    kept.update(marked[max(0, expired_count - 1) :][-MILESTONES_MAX:])  # The last expired one was still in effect.
    return kept if settings.is_verified else kept | set(versions).difference(current)


class KitUploader:
    """The writes of one leader with one bucket setting and key. It starts with a new base."""

    def __init__(self, store: Store, changes: KitChanges, access: BucketAccess, settings: KitSettings) -> None:
        self._store = store
        self._changes = changes
        self._access = access
        self._settings = settings
        self._bucket = Bucket(access, listed_max=100_000)  # Far more than a kit has.
        self._base_bytes = self._last_bytes = 0
        self._written_revision = -1
        self._last: KitVersion | None = None
        self._authentic_paths: set[str] = set()
        changes.restart()

    async def update(self, *, checks_content: bool) -> None:
        """Write a version unless the newest in the bucket is current. Raises `Unavailable` or `StaleLeader`."""
        changes, last = self._changes, self._last
        if changes.size_bytes() > max(CHANGES_BYTES_MIN, self._base_bytes):
            changes.restart()
        objects = await self._bucket.list_objects(layout.KIT_DIR)
        versions = layout.versions_of(objects)
        has_base = any(item.path == f"{layout.BASES_DIR}/{changes.base}" for item in objects)
        if not has_base or (
            checks_content and last and not await self._is_intact(last, self._last_bytes, with_base=True)
        ):
            changes.restart()
        is_current = last and last.base == changes.base and last.revision >= changes.changed_revision
        if last and is_current and versions and versions[-1].path == last.path:
            return
        self._last = None
        older = await self._without_forged(objects, versions)
        version = await self._write_version(await self._last_sequence(older) + 1)
        self._authentic_paths.add(version.path)
        await self._thin(objects, older, version, await self._update_milestones(older, version))
        status = KitStatus(sequence=version.sequence, revision=version.revision, written_at=clock.now_s())
        await tables.KIT_STATUS.put(self._store, "", status)
        self._last = version

    async def _update_milestones(self, older: Sequence[KitVersion], newest: KitVersion) -> set[int]:
        """Return the numbers of the milestones. A leader's first version is one, because it may follow any change."""
        numbers = listed = {version.sequence for version in older}
        with suppress(RecordUnreadable):
            numbers = listed.intersection(await tables.KIT_MILESTONES.get(self._store) or ())
        if self._changes.milestone_revision > self._written_revision:
            numbers.add(newest.sequence)
            await tables.KIT_MILESTONES.put(self._store, "", sorted(numbers))
        self._written_revision = newest.revision
        return numbers

    async def _without_forged(
        self, objects: Sequence[BucketObject], versions: Sequence[KitVersion]
    ) -> list[KitVersion]:
        """Check the newest unchecked versions of the current key. Return all versions but those that have failed."""
        sizes_bytes = {item.path: max(item.size_bytes, CHECK_COST_MIN_BYTES) for item in objects}
        self._authentic_paths.intersection_update(sizes_bytes)
        remaining_bytes, forged = CHECKED_BYTES_MAX, set()
        for version in reversed(versions):
            is_unchecked = version.key_id == self._settings.key_id and version.path not in self._authentic_paths
            if is_unchecked and sizes_bytes[version.path] <= remaining_bytes:
                remaining_bytes -= sizes_bytes[version.path]
                if await self._is_intact(version, sizes_bytes[version.path], with_base=False):
                    self._authentic_paths.add(version.path)
                else:
                    forged.add(version)
        return [version for version in versions if version not in forged]

    async def _last_sequence(self, versions: Sequence[KitVersion]) -> int:
        numbers = [version.sequence for version in versions if version.path in self._authentic_paths]
        with suppress(RecordUnreadable):
            numbers.append((await tables.KIT_STATUS.get(self._store) or KitStatus()).sequence)
        if not any(numbers):  # The first version must follow those of a replaced key, which cannot be checked.
            numbers = [version.sequence for version in versions if version.sequence <= _ADOPTED_SEQUENCE_MAX]
        return max(numbers, default=0)

    async def _write_version(self, sequence: int) -> KitVersion:
        changes, settings = self._changes, self._settings
        needs_base = not changes.base
        if needs_base:
            changes.base = await self._write_base(sequence)
        revision = await self._store.put(tables.KIT_BARRIER.key(), b"")
        await changes.wait_for(revision)
        packer = RecordPacker()
        packer.add(changes.values.items())
        content = packer.finish(settings)
        version = KitVersion(
            sequence=sequence,
            revision=revision,
            generation=settings.generation,
            key_id=settings.key_id,
            base=changes.base,
        )
        version = layout.signed(version, self._access.prefix, content, settings)
        await self._bucket.put_object(version.path, content)
        listed = layout.versions_of(await self._bucket.list_objects(layout.VERSIONS_DIR))
        stored = next((item for item in listed if replace(item, stored_at=0) == version), None)
        if stored is None or not await self._is_intact(version, len(content), with_base=needs_base):
            changes.restart()
            raise Unavailable(f"the S3 bucket {self._access.url} does not return what was just written to it")
        self._last_bytes = len(content)
        return stored

    async def _write_base(self, sequence: int) -> str:
        packer = RecordPacker()
        async for page in self._store.pages(""):
            packer.add((item.key, item.value) for item in page.items if not item.lease and is_in_kit(item.key))
        content = await asyncio.to_thread(packer.finish, self._settings)
        name, self._base_bytes = layout.base_name(sequence, content), len(content)
        await self._bucket.put_object(f"{layout.BASES_DIR}/{name}", content)
        return name

    async def _is_intact(self, version: KitVersion, max_bytes: int, *, with_base: bool) -> bool:
        """Read no more than was written or listed. The base must be the one that was written last."""
        content = await self._bucket.get_object(version.path, max_bytes) or b""
        if not layout.is_authentic(version, self._access.prefix, content, self._settings):
            return False
        if not with_base:
            return True
        base = await self._bucket.get_object(version.base_path, self._base_bytes)
        return layout.is_intact_base(version.base, base or b"")

    async def _thin(
        self,
        objects: Sequence[BucketObject],
        older: Sequence[KitVersion],
        newest: KitVersion,
        milestones: Collection[int],
    ) -> None:
        """Delete versions before their bases, so that an interruption leaves no partial version."""
        key_id = self._settings.key_id
        unchecked = {item for item in older if item.key_id == key_id and item.path not in self._authentic_paths}
        earlier = [item for item in older if item < newest and item not in unchecked]
        kept = kept_versions([*earlier, newest], self._settings, milestones) | unchecked
        bases = {item.path for item in objects if item.path.startswith(f"{layout.BASES_DIR}/")}
        unused_bases = sorted(bases - {version.base_path for version in kept})
        unused_versions = [version.path for version in reversed(layout.versions_of(objects)) if version not in kept]
        for path in (unused_versions + unused_bases)[:DELETIONS_MAX]:
            await self._bucket.delete_object(path)
