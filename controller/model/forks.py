"""Forks: confined copies of an app or a compose project, with their data."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Annotated

import msgspec

from discovery.wire.limits import NameStr, max_items
from hostd.types import ArgumentList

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


class ForkSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What makes an app a fork. The app's parent is the app that it copies.

    Attributes:
        id: The ID of the fork's first app. The apps of a forked compose project share it, and form one network.
        allowed: Values of `ForkAllowance`. They are strings, so that an older controller can read a newer one.
        is_ready: Whether its creation has finished.
    """

    id: str
    allowed: tuple[str, ...] = ()
    is_ready: bool = False


AllowanceList = Annotated[tuple[ForkAllowance, ...], max_items(16)]


class NewFork(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to fork an app, or all apps of its compose project.

    Attributes:
        name: The name of the app's copy. The copies of a project's other apps are named `NAME-SERVICE`.
        ttl_s: The time from when it is ready until it is deleted.
        is_from_backup: Whether the data comes from the backups. `target_at` is then their time, or 0 for the newest.
        mask: A command that runs in the app's copy before anything else can reach the data.
        allowed: The restrictions to lift after that.
    """

    name: NameStr
    ttl_s: float = DEFAULT_FORK_TTL_S
    is_from_backup: bool = False
    target_at: float = 0
    mask: ArgumentList = ()
    allowed: AllowanceList = ()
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
        is_prepared: Whether its data has been copied and masked. Until then, the API only reads or deletes it.
    """

    app_ids: dict[str, str]
    change_id: str
    created_by: str
    expires_in_s: float
    password: str = ""
    target_at: float = 0
    is_masked: bool = False
    is_prepared: bool = False


class ForkInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A fork. `name` is that of its first app. `password` is empty if it is hidden. A review app does not expire."""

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
    password: str = ""
