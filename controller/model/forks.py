"""Forks: confined copies of an app or a compose project. Review apps and rehearsals are kinds of forks."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Annotated

import msgspec

from discovery.wire.limits import LineStr, NameStr, max_items
from hostd.types.limits import ArgumentList, Variables

FORK_KIND = "fork"
FORK_USERNAME = "fork"
"""The user name for the password of a fork's URL."""
FORKS_MAX = 20
"""The limit per original."""
DEFAULT_FORK_TTL_S, FORK_TTL_MAX_S = 72 * 3600.0, 30 * 86400.0
MASK_TIMEOUT_S = 4 * 3600.0


class ForkAllowance(StrEnum):
    """Something that a fork does only after it has been allowed explicitly."""

    OUTBOUND = auto()
    """Connect to addresses outside the cluster."""
    WORKERS = auto()
    CRON = auto()
    PUBLIC = auto()
    """Serve its URL without a password."""
    DRAINS = auto()
    """Send its logs to the drains of the whole cluster."""
    ALERTS = auto()


class ForkKind(StrEnum):
    """Why a fork exists, which decides how it ends."""

    STANDALONE = auto()
    """A user has asked for it. It expires."""
    REVIEW = auto()
    """The review app of a branch. It is deleted with that branch."""
    REHEARSAL = auto()
    """A deploy is tried in it. It is deleted when its change ends."""
    MASK = auto()
    """A mask runs in it, and a standalone fork is then built from the result. It is deleted when its change ends."""


class ForkOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """What an app of a fork copies, and why.

    Attributes:
        parent_id: The app that it copies.
        branch: The branch of a review app.
        is_empty: Whether it is a review app that gets none of its parent's data.
    """

    parent_id: str
    kind: ForkKind
    branch: str = ""
    is_empty: bool = False


class ForkSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What makes an app a fork.

    Attributes:
        id: The ID of the fork's first app. The apps of a forked compose project share it, and form one network.
        allowed: Values of `ForkAllowance`. They are strings, so that an older controller can read a newer one.
        is_ready: Whether its creation has finished.
        origin: Release 1.0.0 does not store it. `App` then derives it from its metadata.
    """

    id: str
    allowed: tuple[str, ...] = ()
    is_ready: bool = False
    origin: ForkOrigin | msgspec.UnsetType = msgspec.UNSET


AllowanceList = Annotated[tuple[ForkAllowance, ...], max_items(16)]
ItemList = Annotated[tuple[LineStr, ...], max_items(256)]


class NewFork(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to fork an app, or all apps of its compose project.

    Attributes:
        name: The name of the app's copy. The copies of a project's other apps are named `NAME-SERVICE`.
        ttl_s: The time from when it is ready until it is deleted.
        is_from_backup: Whether the data comes from the backups. `target_at` is then their time, or 0 for the newest.
        mask: A command that changes the data in a private copy, from which the fork is then built.
        allowed: The restrictions to lift once it has been built.
        values: Variables that replace those of the originals. The first app gets those that no app has.
        kept: The *items* to pass on although a mask or a shared value rules that out by default. An item is a variable,
            the path of a mounted file, a schedule, a resource, or a volume as `APP/NAME`. `PREFIX*` selects
            variables without shared values, files and schedules.
        omitted: The items to leave out. A resource or a volume then starts empty.
        allows_partial: Whether data that has no backup of that time starts empty, and a removed release is replaced
            with the current one.
    """

    name: NameStr
    ttl_s: float = DEFAULT_FORK_TTL_S
    is_from_backup: bool = False
    target_at: float = 0
    mask: ArgumentList = ()
    allowed: AllowanceList = ()
    values: Variables = {}
    kept: ItemList = ()
    omitted: ItemList = ()
    allows_partial: bool | msgspec.UnsetType = msgspec.UNSET
    request_id: NameStr = ""


class ForkRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The input of the change that forks an app."""

    app_id: str
    fork: NewFork


class ForkChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to lift or restore restrictions of a fork, or to set the time until it is deleted."""

    allow: AllowanceList = ()
    deny: AllowanceList = ()
    ttl_s: float | None = None


class StoredFork(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a fork. That of a review app has no change, and does not count down.

    Attributes:
        app_ids: The IDs of its apps, by those of their originals.
        change_id: The change that creates it.
        expires_in_s: It counts down while the fork is ready and the cluster runs. At 0, the fork is being deleted.
        is_masked: Whether it had a mask. Release 1.0.0 also set this if the mask could not reach all data.
        unmasked: For a fork that was built from a mask's result, the items of data that the mask could not reach.
        is_prepared: Whether its data has been copied. Until then, the API only reads or deletes it.
    """

    app_ids: dict[str, str]
    change_id: str
    created_by: str
    expires_in_s: float
    password: str = ""
    target_at: float = 0
    is_masked: bool = False
    unmasked: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    is_prepared: bool = False


class ForkInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A fork. `name` is that of its first app. `password` is empty if it is hidden. A review app does not expire.

    `is_masked` is set if all its data is the result of a mask. `unmasked` names what a mask could not reach.
    """

    id: str
    name: str
    original: str
    apps: tuple[str, ...]
    allowed: tuple[str, ...]
    is_ready: bool
    created_at: float
    created_by: str = ""
    expires_in_s: float | None = None
    target_at: float = 0
    is_masked: bool = False
    unmasked: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    password: str = ""
