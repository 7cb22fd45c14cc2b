"""Restore points, and rollbacks that return to one with both code and data."""

from __future__ import annotations

import msgspec

from controller.model.resources import WalPosition
from discovery.wire.limits import NameStr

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


class DatabasePoint(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one database before a release command. Without a `position`, `error` has the reason.

    Attributes:
        resource, variable: Its name and variable at that time. `appliance` and `database` identify it.
        backup_at: The end of the newest backup in `repository` before the position. The point expires with it.
    """

    resource: str
    variable: str
    appliance: str
    database: str
    position: WalPosition | None = None
    error: str = ""
    repository: str = ""
    backup_at: float = 0
    size_bytes: int = 0


class RestorePoint(msgspec.Struct, frozen=True, kw_only=True):
    """An app's data before the release command of release `number`, while `base_id` was the current release.

    `undone_by` is the number of the release that has rolled back to it, or 0.
    """

    release_id: str
    number: int
    base_id: str
    databases: tuple[DatabasePoint, ...]
    undone_by: int = 0


class NewDataRollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to roll back code and data. Releases are given by ID or as `vN`.

    Attributes:
        before: The release whose release command is undone. By default, it is the last one that is not undone yet.
        release_id: The release to return to. By default, it is the one that was current before that command.
        base_id: If set, the request is refused unless this is the ID of the current release.
        is_undo: Whether to return to the code and the data that the last rollback with data has replaced instead.
    """

    request_id: NameStr = ""
    before: NameStr = ""
    release_id: NameStr = ""
    base_id: NameStr = ""
    is_undo: bool | msgspec.UnsetType = msgspec.UNSET


class DatabaseRewind(msgspec.Struct, frozen=True, kw_only=True):
    """A resource that a rollback replaces. It loses all writes since `since_at`. An undo returns to `kept_resource`."""

    resource: str
    variable: str
    since_at: float
    kept_resource: str | msgspec.UnsetType = msgspec.UNSET


class DataRollbackPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a rollback with data does. It returns from the release `base_id` to `release_id`.

    Attributes:
        before_id, before_number: The release whose release command is undone. An undo has the rollback's number.
        earlier_numbers: The releases whose commands ran before that one on the same code's data, and are not undone.
        not_rewound: Descriptions of the app's volumes and resources that keep their current data.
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

    @property
    def is_undo(self) -> bool:
        return any(item.kept_resource for item in self.databases)
