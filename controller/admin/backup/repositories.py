"""Inspect and copy backup repositories in a bucket, by the names of their objects.

This needs neither a passphrase nor pgBackRest or restic, which a new cluster does not have yet. It finds missing
objects that a name reveals. Damaged content is found when it is restored.

Sources: "Repository Layout" in restic's references; pgBackRest 2.55's `repo-ls`.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from controller.admin.backup.inventory import readable_inventory
from controller.appliances.providers.postgres.pgbackrest import segment_number
from controller.blobstore.s3 import Bucket
from controller.blobstore.types import BucketObject
from controller.model.cluster import BucketAccess
from controller.model.resources import BACKUP_PROVIDER, RecoveryWindow, RepositoryAccess, Resource
from controller.state.recovery_kit.reader import RecoveryKit
from controller.state.resources.configs import repository_bucket
from discovery.types import KeyValue

_KEY_DIRECTORY = r"(?P<directory>(?:gen-\w+/)?)"
_SNAPSHOT = re.compile(_KEY_DIRECTORY + r"snapshots/(?P<id>[0-9a-f]{8})[0-9a-f]+")
_MANIFEST = re.compile(_KEY_DIRECTORY + r"backup/main/(?P<id>[-\w]+)/backup\.manifest")
_SEGMENT = re.compile(r"/([0-9A-F]{24})-[0-9a-f]{40}")
_BACKUP_START = re.compile(r"/([0-9A-F]{24})\.[0-9A-F]{8}\.backup")
_COPY_ORDER = (r"/snapshots/|\.info(\.copy)?$", r"/index/|/backup\.manifest(\.copy)?$", r"")
"""An object refers only to objects of later groups, which were stored before it."""


@dataclass(frozen=True)
class ListedBackup:
    """A backup whose snapshot or manifest exists. `missing_path` names something that it needs and that does not."""

    stored_at: float
    missing_path: str


async def list_repositories(kit: RecoveryKit, items: Sequence[KeyValue] = ()) -> dict[str, list[BucketObject]]:
    """Return the objects of each repository of a kit or in `items`, by name. Raises `Unavailable`."""
    resources = readable_inventory([*kit.items, *items]).resources
    names = [name for name, item in resources.items() if item.provider == BACKUP_PROVIDER and not item.appliance]
    return {name: await Bucket(repository_bucket(resources[name], kit.access)).list_objects() for name in names}


def split_by_passphrase(
    repository: Resource, objects: Sequence[BucketObject]
) -> tuple[list[BucketObject], list[BucketObject]]:
    """Return the objects that a repository's record can decrypt, and those of a rotation that it does not have."""
    access = RepositoryAccess(
        name=repository.name, passphrase=repository.passphrase, former_passphrases=repository.former_passphrases
    )
    directories = {generation.key_directory for generation in access.generations()}

    def is_readable(item: BucketObject) -> bool:
        return not item.path.startswith("gen-") or item.path.partition("/")[0] in directories

    return [item for item in objects if is_readable(item)], [item for item in objects if not is_readable(item)]


def newest_data_at(objects: Sequence[BucketObject], until_at: float) -> float:
    """Return when the last backup or WAL segment was stored, or 0. If `until_at` is set, later ones do not count."""
    earlier = [item for item in objects if not until_at or item.stored_at <= until_at]
    return max([last_archived_at(earlier), *(backup.stored_at for backup in listed_backups(earlier).values())])


def listed_backups(objects: Sequence[BucketObject]) -> dict[str, ListedBackup]:
    """Return the backups of a repository by their `StoredBackup.id`."""
    paths = {item.path for item in objects}
    for path in list(paths):
        paths.update(path[: separator.end()] for separator in re.finditer("/", path))
    backups = {}
    for item in objects:
        if match := _SNAPSHOT.fullmatch(item.path):
            needed = ["config", "keys/", "index/", "data/"]
        elif match := _MANIFEST.fullmatch(item.path):
            full_label = match["id"].partition("_")[0]
            needed = ["backup/main/backup.info", "archive/main/archive.info", f"backup/main/{full_label}/bundle/"]
        else:
            continue
        needed = [match["directory"] + path for path in needed]
        missing = (path for path in needed if path not in paths and f"{path}.copy" not in paths)
        backups[match["id"]] = ListedBackup(item.stored_at, next(missing, ""))
    return backups


def _segment_times_at(objects: Sequence[BucketObject], pattern: re.Pattern[str]) -> dict[int, float]:
    """Return, by the number of a WAL segment, when its object was stored."""
    by_age = sorted(objects, key=lambda item: item.stored_at)
    return {segment_number(name): item.stored_at for item in by_age for name in pattern.findall(item.path)}


def missing_segment(objects: Sequence[BucketObject]) -> str:
    """Return the first segment that is missing between the newest backup and the end of the archive, or "".

    The name lacks the eight digits of the timeline.
    """
    numbers = _segment_times_at(objects, _SEGMENT).keys()
    first = max(_segment_times_at(objects, _BACKUP_START) or [min(numbers, default=0)])
    number = next(number for number in itertools.count(first) if number not in numbers)
    return f"{number >> 8:08X}{number & 0xFF:08X}" if numbers and number <= max(first, *numbers) else ""


def wal_windows(repository: str, objects: Sequence[BucketObject], first_backup_at: float) -> list[RecoveryWindow]:
    """Return a window for each unbroken run of segments in which a backup starts."""
    times_at, windows, last = _segment_times_at(objects, _SEGMENT), list[RecoveryWindow](), -1
    starts_at = _segment_times_at(objects, _BACKUP_START) or {min(times_at, default=0): first_backup_at}
    for index, (first, stored_at) in enumerate(sorted(starts_at.items())):
        if first > last and first in times_at:
            last = next(number for number in itertools.count(first) if number + 1 not in times_at)
            until_at = max(times_at[number] for number in range(first, last + 1))
            windows.append(RecoveryWindow(repository, stored_at if index else first_backup_at, until_at))
    return windows


def last_archived_at(objects: Sequence[BucketObject]) -> float:
    """Return when the newest WAL segment was stored, or 0."""
    return max((item.stored_at for item in objects if _SEGMENT.search(item.path)), default=0)


async def copy_directory(access: BucketAccess, directory: str, target_prefix: str) -> None:
    """Copy a directory of `access.prefix` to another prefix, without restic's locks. Raises `Unavailable`.

    The old cluster may still be writing. Each group is listed after the one before it was copied, so the copy has no
    backup without its data.
    """
    bucket = Bucket(replace(access, prefix=""))
    for group in _COPY_ORDER:
        objects = await bucket.list_objects(f"{access.prefix}/{directory}")
        members = [item for item in objects if _group_of(item.path) == group and "/locks/" not in item.path]
        await bucket.copy_objects(members, access.prefix, target_prefix)


def _group_of(path: str) -> str:
    return next(pattern for pattern in _COPY_ORDER if re.search(pattern, path))
