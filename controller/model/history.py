"""An app's history, and the plans that restore one moment of it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Literal

import msgspec

from controller.model.resources import format_time
from discovery.wire.errors import Conflict, Invalid

DRY_RUN_NOTICE = "This was a dry run. Nothing was changed."


class EntryKind(StrEnum):
    """What a `HistoryEntry` records. Each docstring describes the entry's `subject` and `value`."""

    RELEASE = auto()
    """The release with the ID `value` began to serve."""
    DATABASE = auto()
    """The variable `subject` began to refer to the database `value` (see `database_id`), or to none."""
    VOLUME = auto()
    """The volume `subject` was replaced with its backup `value`, or with an empty one.

    After the undo of a restore, `value` is the ID of the copy that has returned, and names no backup.
    """
    MIGRATION_START = auto()
    """The release command of the release `value` was started."""
    MIGRATION_END = auto()
    """That command succeeded."""
    ROLLBACK = auto()
    """The next entries switch databases and then the release, together.

    `value` names the restore point, and is empty if the app has kept its code. If other apps have switched too, their
    entries have the same `subject`. A restore to a time always has one.
    """
    RENAME = auto()
    """The app was renamed to `value`."""
    OUTAGE = auto()
    """The app's archived data ends here, because its cluster was lost. This lasts until the next `RESTORE`."""
    RESTORE = auto()
    """The app was restored from a recovery kit or a backup file."""


class HistoryEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One event. `kind` is an `EntryKind`, or one of a later version. `previous` is the replaced `value`."""

    at: float
    kind: str
    subject: str = ""
    value: str = ""
    previous: str = ""


class StoredHistory(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An app's entries, oldest first. They describe every time from `since_at`, before which some were dropped."""

    entries: tuple[HistoryEntry, ...] = ()
    since_at: float = 0


class TimeSpan(msgspec.Struct, frozen=True):
    """Whole seconds, including both ends."""

    first_at: int
    last_at: int

    def __str__(self) -> str:
        return f"from {format_time(self.first_at)} to {format_time(self.last_at)}"


class RestorePart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The code, a database or a volume in a plan.

    Attributes:
        name: The version of the release, or the name of the resource or the volume.
        at: The time that a replay ends at, or that a snapshot was finished at.
        started_at: When that snapshot was started, if known. Later writes may be missing from it.
        source_id: The ID of the release or of the backup. It is empty for a replay, and for an empty volume.
        variable: The variable that referred to the database.
        problem: Why the part cannot be restored, or does not belong with the others.
        is_confirmed: False if the backups probably cover the time, and only the restore can find that out.
    """

    kind: Literal["release", "database", "volume"]
    name: str
    at: float = 0
    started_at: float = 0
    source_id: str = ""
    variable: str = ""
    repository: str = ""
    problem: str = ""
    note: str = ""
    is_confirmed: bool = True

    @property
    def label(self) -> str:
        return "code and variables" if self.kind == "release" else f"{self.kind} {self.name}"

    @property
    def data_at(self) -> float:
        """The time of the data that is restored."""
        return self.started_at or self.at

    def job_target_at(self, target_at: float) -> float:
        """Return the time for the job that restores a database. It selects exactly the planned snapshot."""
        return self.at if self.source_id and target_at else target_at

    def __str__(self) -> str:
        if self.problem:
            return f"{self.label}: LEFT OUT: {self.problem}"
        if self.kind == "database" and not self.at and self.is_confirmed:
            return f"{self.label}: {self.note}"
        text = self.name if self.kind == "release" else format_time(self.data_at)
        return f"{self.label}: {text}" + (f" ({self.note})" if self.note else "")


class RestorePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore of an app to `target_at` returns. 0 stands for the newest backups.

    `spans` are the times for which the same request would have only confirmed parts.
    """

    app: str
    target_at: float
    parts: tuple[RestorePart, ...]
    notes: tuple[str, ...] = ()
    spans: tuple[TimeSpan, ...] = ()

    def lines(self) -> list[str]:
        """Describe the plan."""
        moment = f"as of {format_time(self.target_at)}" if self.target_at else "from its newest backups"
        return [f"Plan for {self.app} {moment}:", *(f"  {item}" for item in (*self.parts, *self.notes))]

    def check(self, choice: str = "") -> None:
        """Raise `Invalid` or `Conflict` if a part has a problem. `choice` says how to accept that."""
        if problems := [f"{part.label}: {part.problem}" for part in self.parts if part.problem]:
            moment = format_time(self.target_at) if self.target_at else "its newest state"
            hint = "; or ".join(filter(None, [nearest_times(self.spans, self.target_at), choice]))
            error = Invalid if self.target_at and self.spans else Conflict
            raise error(f"{self.app} cannot be restored to {moment}: {'; '.join(problems)}", hint=hint)


def nearest_times(spans: Sequence[TimeSpan], target_at: float) -> str:
    """Return the hint for a time outside the spans."""
    target_at = target_at or math.inf
    nearest = [span for span in spans if span.first_at <= target_at][-1:]
    nearest += [span for span in spans if span.first_at > target_at][:1]
    if not nearest:
        return "no time can be restored until the next backup"
    return "choose a time " + ", or ".join(map(str, nearest))


class TimelineEvent(msgspec.Struct, frozen=True):
    """An event for display. `kind` is an `EntryKind`, or `backup`."""

    at: float
    kind: str
    text: str


class AppTimeline(msgspec.Struct, frozen=True, kw_only=True):
    """An app's events, oldest first, and the times to which the whole app can be restored."""

    events: tuple[TimelineEvent, ...]
    spans: tuple[TimeSpan, ...]
