"""Volumes and other mounts, with their snapshots and clones."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Literal, NamedTuple

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, NameStr, max_items
from hostd.types.limits import MIB

DATABASE_MEMBER_PREFIX = "member-"
"""Prefix, followed by a number, of the process type and the volume of each member of a database service."""
BUILD_CACHE_VOLUME = "build-cache"
"""Name of the volume for an app's builds. Its content can be recreated."""
_VOLUME_WITH_ID = re.compile(r"([a-z0-9-]{1,40})\.([a-z0-9._-]{1,63})\+([0-9a-f]{16})(?:\.([0-9a-f]{16}))?")
VOLUME_MIN_BYTES, VOLUME_MAX_BYTES = 16 * MIB, 2**24 * MIB


class VolumeMount(msgspec.Struct, frozen=True, kw_only=True):
    """A mount of a named, persistent directory on this host. It is created on first use and outlives the job.

    `size_bytes` limits the volume's size. An existing, smaller volume grows if no job has it mounted. With 0, a new
    volume is limited only by the host's disk. A volume that was created without a limit stays unlimited.

    `is_exclusive` prevents other jobs from mounting it at the same time, as a database requires. Volumes are shared by
    default, so that a successor can start while its predecessor is still running.

    A name that contains an ID (`VolumeName`) is never created on first use: the launch fails with `VolumeMissing`.

    `kept_paths` are files and directories elsewhere in an app's jobs that the controller links into the volume. A
    directory ends with a slash. hostd ignores them.
    """

    name: NameStr
    path: LineStr
    is_read_only: bool = False
    is_exclusive: bool = False
    size_bytes: int = 0
    kept_paths: Annotated[tuple[NameStr, ...], max_items(16)] | msgspec.UnsetType = msgspec.UNSET


SNAPSHOT_OUTCOMES_FILE = "volume-snapshots.json"
SNAPSHOT_OUTCOME_HEADER = "snapshot-outcome"
PAUSE_LIMIT_MAX_S = 600
PauseSeconds = Annotated[float, msgspec.Meta(ge=0, le=PAUSE_LIMIT_MAX_S)]


class SnapshotOutcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Whether a backup reads a volume as of one instant. Otherwise it reads the volume in use, and `error` says why.

    The instant has all writes from before `started_at`, which is 0 if hostd is of release 1.0.0.
    """

    is_instant: bool = False
    started_at: float = 0
    pause_s: float = 0
    error: str = ""


class BindMount(msgspec.Struct, frozen=True, kw_only=True):
    """A host path mounted into the job. This is privileged and reserved for the platform's own jobs."""

    source: LineStr
    path: LineStr
    is_read_only: bool = True


def check_mounts(volumes: Sequence[VolumeMount], bind_mounts: Sequence[BindMount] = ()) -> None:
    """Validate a job's mount paths and volume sizes. Raises `Invalid`."""
    from rootfs.errors import NameInvalid  # imported here to keep the startup of the CLIs fast
    from rootfs.mounts import check_target

    paths = [*(volume.path for volume in volumes), *(mount.path for mount in bind_mounts)]
    try:
        targets = Counter(map(check_target, paths))
    except NameInvalid as error:
        raise Invalid(str(error), hint=error.hint) from error
    if duplicates := [path for path, count in targets.items() if count > 1]:
        raise Invalid(f"more than one mount at {min(duplicates)}")
    for volume in volumes:
        if volume.size_bytes and not VOLUME_MIN_BYTES <= volume.size_bytes <= VOLUME_MAX_BYTES:
            raise Invalid(
                f"volumes.size_bytes: invalid value {volume.size_bytes}",
                hint="expected 0 (no limit), or 16 MiB to 16 TiB",
                field="volumes.size_bytes",
            )


def is_volume_smaller(real_bytes: int, wanted_bytes: int) -> bool:
    """Return whether a volume can still grow towards a size. ext4 omits a last block group that is very small."""
    return wanted_bytes - real_bytes >= (MIB if real_bytes % (128 * MIB) else 16 * MIB)


class VolumeUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a volume, as `df` and `df -i` show it in a job. The file system itself takes some of the size."""

    used_bytes: int
    available_bytes: int
    used_percent: int
    inodes_used_percent: int


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """A persistent directory on this host.

    `used_by` lists the jobs that have it mounted. `size_bytes` is its capacity, or 0 if only the host's disk limits it.
    `is_placeholder` is set while it is only reserved. Its first mount then sets its size and initial content.
    `usage` is set on request, if the volume has a size and can be measured.
    """

    name: str
    path: str
    used_by: tuple[str, ...] = ()
    size_bytes: int = 0
    app: str = ""
    is_placeholder: bool = False
    usage: VolumeUsage | msgspec.UnsetType = msgspec.UNSET


class VolumeName(NamedTuple):
    """The name of an app's volume on a host: `APP.NAME+ID`, or `APP.NAME+ID.MOVE_ID` while it is being moved away.

    The ID is part of the file name, so the data and its identity are created, renamed and lost in one atomic step.
    """

    app: str
    name: str
    id: str
    move_id: str = ""

    def __str__(self) -> str:
        return f"{self.app}.{self.name}+{self.id}" + (f".{self.move_id}" if self.move_id else "")


def parse_volume_name(text: str) -> VolumeName | None:
    """Split a volume's name on a host. Return `None` if it contains no ID."""
    match = _VOLUME_WITH_ID.fullmatch(text)
    return VolumeName(*match.groups("")) if match else None


def is_build_cache(name_on_host: str) -> bool:
    """Return whether a volume on a host is the build cache of an app."""
    parsed = parse_volume_name(name_on_host)
    return parsed is not None and parsed.name == BUILD_CACHE_VOLUME


class VolumeMove(msgspec.Struct, frozen=True, kw_only=True):
    """A move in progress: the target host, and the ID that the volume will have there."""

    host_id: str
    id: str


class VolumeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and location of an app's volume. The controller writes it, and `hostd remove` reads it.

    `state` is `new` until a host has durably created the volume, and no job mounts it before that. It is `missing`
    if `host_id` responded and did not have it. `error` is the error of the last move or resize. `obsolete_copies` maps
    the names of replaced copies that are still to be deleted to their hosts.
    """

    app_id: str
    app_name: str
    name: str
    id: str
    host_id: str = ""
    state: Literal["new", "ready", "missing"] = "new"
    move: VolumeMove | None = None
    error: str = ""
    obsolete_copies: dict[str, str] = {}
    first_app_name: str | msgspec.UnsetType = msgspec.UNSET
    """Set once the app is renamed. A mounted volume cannot be renamed, so its name on the host stays the same."""
    growing_to_bytes: int | msgspec.UnsetType = msgspec.UNSET
    """Set while the leader stops the volume's jobs and enlarges it, which its node cannot do while it is in use."""

    @property
    def is_offline(self) -> bool:
        """Whether no job may mount it, because it is being moved or enlarged."""
        return bool(self.move or self.growing_to_bytes)

    @property
    def is_database_member(self) -> bool:
        """Whether it is named like the volume of a database member or a backup store."""
        return re.fullmatch(f"{DATABASE_MEMBER_PREFIX}[0-9]+", self.name) is not None

    @property
    def app_on_host(self) -> str:
        return self.first_app_name or self.app_name

    @property
    def name_on_host(self) -> str:
        return str(VolumeName(self.app_on_host, self.name, self.id))

    @property
    def has_data(self) -> bool:
        """Whether this volume holds data that cannot be recreated."""
        return self.state != "new" and self.name != BUILD_CACHE_VOLUME


class VolumeSource(msgspec.Struct, frozen=True, kw_only=True):
    """A volume on another node."""

    host_id: NameStr
    name: NameStr


class NewVolumeClone(msgspec.Struct, frozen=True, kw_only=True):
    """A request to copy a volume to the new volume `name` on the same host."""

    name: NameStr
    pause_max_s: PauseSeconds
    requires_reflink: bool = False


def snapshot_reserve_bytes(disk_bytes: int) -> int:
    """Return the space that snapshots and clones must leave free, for the writes of all volumes on a disk."""
    return min(disk_bytes // 10, 4096 * MIB)


class CloneSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The space that a clone needs at first, which is 0 if it shares blocks, and the space that clones may use."""

    needed_bytes: int
    available_bytes: int


class VolumeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A point-in-time copy of a volume. `frozen_job_ids` lists the jobs that could not write during the copy."""

    volume: str
    name: str
    created_at: float
    frozen_job_ids: tuple[str, ...] = ()
