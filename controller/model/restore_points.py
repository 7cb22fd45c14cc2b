"""Restore points, and rollbacks that return to one with both code and data."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from controller.model.resources import WalPosition
from discovery.wire.limits import NameList, NameStr

DATA_ROLLBACK_KIND = "data-rollback"


class PositionRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to a primary for its WAL position. It answers by adding `position` and `size_bytes`, or `error`.

    With `archives`, it answers only once its backups can restore that position.
    """

    token: str
    database: str
    archives: bool | msgspec.UnsetType = msgspec.UNSET
    position: WalPosition | None = None
    size_bytes: int = 0
    error: str = ""

    @property
    def is_answered(self) -> bool:
        return bool(self.position or self.error)


class DatabasePoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one database before a release command. Without a `position`, `error` has the reason.

    Attributes:
        resource, variable: Its name at that time, and its variable in the app `app_id`. `appliance` and `database`
            identify it.
        backup_at: The end of the newest backup in `repository` before the position. The point expires with it.
    """

    resource: str
    variable: str
    app_id: str = ""
    appliance: str
    database: str
    position: WalPosition | None = None
    error: str = ""
    repository: str = ""
    backup_at: float = 0
    size_bytes: int = 0


class PointMember(msgspec.Struct, frozen=True, kw_only=True):
    """An app whose deploy was about to replace the release `base_id` with `release_id`. The two may be the same."""

    app_id: str
    release_id: str
    base_id: str


class RestorePoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The data of a set of apps before the first migration of their deploy.

    It is stored once, under its first member, which is called its owner. Release 1.1.0 has stored only the owner, and
    no `id` or `rank`. `completed_points` fills these in.

    Attributes:
        release_id, number, base_id: The owner's new release, its number, and the release that was current.
        rank: Orders the points that share an app or a database. Release numbers cannot, because each app has its own.
        undone_by: If a rollback has returned to this point, a rank above those of all points that existed then.
    """

    release_id: str
    number: int
    base_id: str
    databases: tuple[DatabasePoint, ...]
    undone_by: int = 0
    id: str = ""
    rank: int = 0
    members: tuple[PointMember, ...] = ()

    @property
    def record_name(self) -> str:
        return f"{self.members[0].app_id}/{self.id}"

    @property
    def bases(self) -> dict[str, str]:
        """By app ID, the release that was current."""
        return {member.app_id: member.base_id for member in self.members}

    @property
    def releases(self) -> dict[str, str]:
        """By app ID, the release that was about to be deployed."""
        return {member.app_id: member.release_id for member in self.members}


def completed_points(stored: Mapping[str, RestorePoint]) -> list[RestorePoint]:
    """Return the points of a listing, newest first, with the fields that release 1.1.0 did not store."""
    points = []
    for name, point in stored.items():
        if point.members:
            points.append(point)
            continue
        app_id = name.partition("/")[0]
        owner = PointMember(app_id=app_id, release_id=point.release_id, base_id=point.base_id)
        databases = tuple(replace(item, app_id=app_id) for item in point.databases)
        points.append(replace(point, id=point.release_id, rank=point.number, members=(owner,), databases=databases))
    return sorted(points, key=lambda point: -point.rank)


def next_rank(points: Iterable[RestorePoint], owner_number: int) -> int:
    """Return a rank above those that these points use.

    It is at least the number of the owner's newest release, because release 1.1.0 uses these numbers as ranks.
    """
    return max([owner_number, *(max(point.rank, point.undone_by) + 1 for point in points)])


class KeptMigration(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy whose code was undone, while its migration's changes to the data were kept. This is a problem.

    Attributes:
        app_ids: The apps of that deploy that have data.
        point_rank: The rank of the restore point from before the migration, or 0 if it has no usable one.
    """

    app_ids: tuple[str, ...]
    point_rank: int = 0


class NewDataRollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to roll back code and data. Releases are given by ID or as `vN`.

    Attributes:
        before: The release whose release command is undone, or the `before_id` of a plan. By default, it is the last
            one that is not undone yet.
        release_id: The release to return to. By default, it is the one that was current before that command.
        base_id: If set, the request is refused unless this is the ID of the current release.
        is_undo: Whether to return to the code and the data that the last rollback with data has replaced instead.
        app_ids: The other apps that the user knows to be affected. The request is refused if it affects any more.
        target_at: Return only the data to this time, instead of code and data to a restore point. This covers the
            databases of every engine, in the app or in its whole project.
        resource: With `target_at`, the only database to restore.
        plan_digest: If set, the request is refused unless this is the `digest` of its plan.
    """

    request_id: NameStr = ""
    before: NameStr = ""
    release_id: NameStr = ""
    base_id: NameStr = ""
    is_undo: bool | msgspec.UnsetType = msgspec.UNSET
    app_ids: NameList | msgspec.UnsetType = msgspec.UNSET
    target_at: float | msgspec.UnsetType = msgspec.UNSET
    resource: NameStr | msgspec.UnsetType = msgspec.UNSET
    plan_digest: NameStr | msgspec.UnsetType = msgspec.UNSET


class DatabaseRewind(msgspec.Struct, frozen=True, kw_only=True):
    """A resource that a rollback replaces. It loses all writes since `since_at`. An undo returns to `kept_resource`.

    Attributes:
        app_id: For a restore to a time, the app whose history says which backups hold that time.
        note: What that history says about these backups, for example that they are a snapshot.
    """

    resource: str
    variable: str
    since_at: float
    kept_resource: str | msgspec.UnsetType = msgspec.UNSET
    app_id: str | msgspec.UnsetType = msgspec.UNSET
    note: str | msgspec.UnsetType = msgspec.UNSET


class AppRewind(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An app that a rollback affects. It returns from the release `base_id` to `release_id`.

    The releases are empty for an app that has no code or is in the trash. Only its variables change.

    Attributes:
        keeps_code: It restarts with its current code, for example because it only shares a database with the deploy.
        loses_migration: It keeps its code, although a later migration of its own is rewound too.
    """

    app_id: str
    name: str
    base_id: str = ""
    base_number: int = 0
    release_id: str = ""
    number: int = 0
    keeps_code: bool = False
    loses_migration: bool = False


class DataRollbackPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a rollback with data does. The app of the request returns from the release `base_id` to `release_id`.

    Attributes:
        before_id: The ID of the restore point.
        before_number: The release whose release command is undone. An undo has the rollback's number.
        earlier_numbers: The releases whose commands ran before that one on the same code's data, and are not undone.
        not_rewound: Descriptions of the apps' volumes and resources that keep their current data.
        apps: All affected apps, beginning with that of the request. Release 1.1.0 does not know this field.
        target_at: Set for a restore to a time, which has no restore point and keeps the code of all apps.
        left_out: For each database that cannot be restored to that time, its name and the reason.
    """

    base_id: str
    base_number: int
    release_id: str
    number: int
    before_id: str
    before_number: int
    databases: tuple[DatabaseRewind, ...]
    earlier_numbers: tuple[int, ...] = ()
    not_rewound: tuple[str, ...] = ()
    apps: tuple[AppRewind, ...] | msgspec.UnsetType = msgspec.UNSET
    target_at: float | msgspec.UnsetType = msgspec.UNSET
    left_out: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def digest(self) -> str:
        """Changes with anything that the plan says, such as the current release of any of its apps."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:32]

    @property
    def keeps_code(self) -> bool:
        """Whether this is a restore to a time or the undo of one, which change only data."""
        return not self.before_id and bool(self.apps) and all(item.keeps_code for item in self.apps or ())

    @property
    def app_ids(self) -> list[str]:
        return [item.app_id for item in self.apps or ()]

    @property
    def other_apps(self) -> tuple[AppRewind, ...]:
        return self.apps[1:] if self.apps else ()

    @property
    def deployed_apps(self) -> list[AppRewind]:
        """The apps that get a new release."""
        return [item for item in self.apps or () if item.release_id]

    @property
    def is_undo(self) -> bool:
        return any(item.kept_resource for item in self.databases)


class StoppedApp(msgspec.Struct, frozen=True, kw_only=True):
    """An app that the change `change_id` has scaled to zero, with the release and the process counts that it had."""

    change_id: str
    release_id: str
    processes: dict[str, int]
