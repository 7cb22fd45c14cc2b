"""Decide what an app was at a time, and which backups return it. Every restore and every displayed window uses this.

All functions are pure. A `target_at` of 0 stands for the newest backups.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile

from msgspec.structs import replace

from controller.model.history import EntryKind, HistoryEntry, RestorePart, RestorePlan, StoredHistory, TimeSpan
from controller.model.releases import Release
from controller.model.resources import RecoveryWindow, StoredBackup, format_time
from controller.state.history_records import in_effect

MIGRATED_PROVIDERS = ("postgres", "mysql")
"""The engines whose schema a release command changes."""
_OUTAGE = "the changes of that time were lost with the cluster"
_NO_BACKUP = "it has no backup of that time"


@dataclass(frozen=True, kw_only=True)
class DatabaseBackups:
    """What can be restored of one database.

    Attributes:
        ready_at: When it first had its data. It is infinite until then.
        windows: Oldest first. One with `until_at` is replayed to any time. Any other has only snapshots.
        snapshots: The known snapshots in those windows, oldest first.
        unconfirmed_until_at: How far the last window may extend beyond the time that its server has confirmed.
        has_newer_data: Whether its server is running and no longer writes to the last window.
        problem: Why none of it can be restored.
    """

    name: str
    provider: str
    ready_at: float = 0
    windows: Sequence[RecoveryWindow] = ()
    snapshots: Sequence[StoredBackup] = ()
    unconfirmed_until_at: float = 0
    has_newer_data: bool = False
    problem: str = ""
    is_cache: bool = False

    def edges(self) -> Iterator[float]:
        """Yield the times from which `plan_database` may decide differently."""
        yield self.ready_at
        for window in self.windows:
            yield from (window.first_at, window.first_at + 1, math.floor(window.until_at) + 1)
        yield from (snapshot.finished_at for snapshot in self.snapshots[:1])


@dataclass(frozen=True, kw_only=True)
class AppBackups:
    """An app's history, and what is left of the things that it names.

    Attributes:
        releases: By ID.
        databases: By `database_id`.
        volumes: By `APP_ID.NAME`, the backups of each volume that has data, oldest first.
    """

    name: str
    now_at: float
    history: StoredHistory
    releases: Mapping[str, Release]
    databases: Mapping[str, DatabaseBackups]
    volumes: Mapping[str, Sequence[StoredBackup]]


def entries_until(history: StoredHistory, target_at: float) -> list[HistoryEntry]:
    """Return the entries up to a time."""
    return list(takewhile(lambda item: not target_at or item.at <= target_at, history.entries))


def serving(entries: Iterable[HistoryEntry]) -> tuple[str, dict[str, str]]:
    """Return the ID of the current release after these entries, and the IDs of the databases by variable."""
    last = in_effect(entries)
    databases = {name: item.value for (kind, name), item in last.items() if kind == EntryKind.DATABASE and item.value}
    release = last.get((EntryKind.RELEASE, ""))
    return release.value if release else "", databases


def undeployed_migration(entries: Sequence[HistoryEntry]) -> HistoryEntry | None:
    """Return the start of the last release command, unless a release has become current since."""
    last = next(
        (item for item in reversed(entries) if item.kind in (EntryKind.RELEASE, EntryKind.MIGRATION_START)), None
    )
    return last if last and last.kind == EntryKind.MIGRATION_START else None


def plan_database(backups: DatabaseBackups, target_at: float) -> RestorePart:
    """Return the part that restores one database."""
    if backups.is_cache:
        return RestorePart(kind="database", name=backups.name, note="empty, because it is a cache")
    part = RestorePart(kind="database", name=backups.name, at=target_at)
    latest_at = target_at or math.inf
    # A replay starts from a backup, whose end is only known to the second.
    windows = [item for item in backups.windows if item.first_at + bool(item.until_at) <= latest_at]
    if backups.problem or backups.ready_at == math.inf:
        return replace(part, problem=backups.problem or "it does not have its data yet")
    if not windows or latest_at < backups.ready_at:
        return replace(part, problem=_NO_BACKUP if backups.windows else "it has no backup yet")
    window, part = windows[-1], replace(part, repository=windows[-1].repository)
    is_last = len(windows) == len(backups.windows)
    if not target_at and backups.has_newer_data and backups.provider in MIGRATED_PROVIDERS:
        return replace(part, problem="its new destination has no backup yet, and the former one lacks its changes")
    if window.until_at:
        if not target_at or target_at <= window.until_at:
            return replace(part, at=target_at or window.until_at)
        if is_last and target_at <= backups.unconfirmed_until_at:
            note = (
                f"the restore fails if the archive ends earlier; it is confirmed until {format_time(window.until_at)}"
            )
            return replace(part, note=note, is_confirmed=False)
        return replace(part, problem=_NO_BACKUP)
    if snapshots := [item for item in backups.snapshots if window.first_at <= item.finished_at <= latest_at]:
        return _from_snapshot(part, snapshots[-1])
    if is_last and backups.snapshots:
        return replace(part, problem=_NO_BACKUP)
    note = "or the last backup before that, from a former destination"
    return replace(part, at=target_at or window.first_at, note=note, is_confirmed=bool(window.first_at))


def plan_volume(
    name: str, backups: Sequence[StoredBackup], entries: Sequence[HistoryEntry], target_at: float
) -> RestorePart:
    """Return the part that restores one volume. `entries` end at `target_at`."""
    part = RestorePart(kind="volume", name=name, note="a snapshot")
    earlier = [backup for backup in backups if backup.finished_at <= (target_at or math.inf)]
    backup = max(earlier, key=lambda backup: backup.finished_at, default=None)
    replacement = next(
        (item for item in reversed(entries) if (item.kind, item.subject) == (EntryKind.VOLUME, name)), None
    )
    if replacement and (backup is None or backup.finished_at < replacement.at):  # That backup has the replaced files.
        if not replacement.value:
            return replace(part, at=replacement.at, note="empty, because it was reset")
        backup = next((item for item in backups if item.id == replacement.value), None)
    if backup is None:
        return replace(part, problem=_NO_BACKUP if backups else "it has no backups")
    return _from_snapshot(part, backup)


def _from_snapshot(part: RestorePart, backup: StoredBackup) -> RestorePart:
    started_at = backup.started_at or 0
    return replace(part, at=backup.finished_at, started_at=started_at, source_id=backup.id, note="a snapshot")


def plan_restore(app: AppBackups, target_at: float, database_id: str = "") -> RestorePlan:
    """Return the plan for a whole app, or for only the database that had the role of `database_id` at that time."""

    def parts_at(time_at: float) -> list[RestorePart]:
        entries = entries_until(app.history, time_at)
        if database_id:
            return [_predecessor_part(app, entries, database_id, time_at)]
        return _app_parts(app, entries, time_at)

    entries, parts = entries_until(app.history, target_at), parts_at(target_at)
    if target_at > app.now_at:
        parts = [replace(parts[0], problem="that time is in the future")]
    return RestorePlan(
        app=app.name,
        target_at=target_at,
        parts=tuple(parts),
        notes=tuple(migration_notes(entries, app.releases)),
        spans=_spans(app, parts_at),
    )


def migration_notes(entries: Sequence[HistoryEntry], releases: Mapping[str, Release]) -> list[str]:
    """Warn if the code that served after these entries was older than the last release command."""
    if (migration := undeployed_migration(entries)) is None:
        return []
    release = f"v{releases[migration.value].number}" if migration.value in releases else "a newer release"
    return [
        f"The release command of {release} had started, and that release was not deployed. "
        f"For the data from before it, choose {format_time(math.ceil(migration.at) - 1)}."
    ]


def _app_parts(app: AppBackups, entries: Sequence[HistoryEntry], target_at: float) -> list[RestorePart]:
    release_id, database_ids = serving(entries)
    release, code = app.releases.get(release_id), RestorePart(kind="release", name="", at=target_at)
    if 0 < target_at < app.history.since_at:
        return [replace(code, problem="the app's history does not reach back that far")]
    if _is_in_outage(entries):
        return [replace(code, problem=_OUTAGE)]
    if release and release.artifact_ids:
        parts = [replace(code, name=f"v{release.number}", source_id=release.id)]
    else:
        is_removed = release_id and not release
        parts = [replace(code, problem="its release has been removed" if is_removed else "it was not deployed")]
    migration_at = max((item.at for item in entries if item.kind == EntryKind.MIGRATION_START), default=0)
    for variable, id in sorted(database_ids.items()):
        backups = _backups_of(app, id, variable)
        if backups.ready_at <= (target_at or app.now_at):  # The app is given a database only once it is ready.
            part = replace(plan_database(backups, target_at), variable=variable)
            if not part.problem and backups.provider in MIGRATED_PROVIDERS and part.at < migration_at:
                part = replace(part, problem=f"its backup of {format_time(part.at)} lacks the last release command")
            parts.append(part)
    mounts = {mount.name for process in release.processes.values() for mount in process.volumes} if release else None
    for key, backups_of_volume in sorted(app.volumes.items()):
        if mounts is None or key in mounts:
            parts.append(plan_volume(key.partition(".")[2], backups_of_volume, entries, target_at))
    return parts


def _is_in_outage(entries: Sequence[HistoryEntry]) -> bool:
    kinds = (item.kind for item in reversed(entries) if item.kind in (EntryKind.OUTAGE, EntryKind.RESTORE))
    return next(kinds, "") == EntryKind.OUTAGE


def _backups_of(app: AppBackups, database_id: str, variable: str) -> DatabaseBackups:
    return app.databases.get(database_id) or DatabaseBackups(name=variable, provider="", problem="it has been deleted")


def _predecessor_part(
    app: AppBackups, entries: Sequence[HistoryEntry], database_id: str, target_at: float
) -> RestorePart:
    """Follow the variable that the database has now, unless the app already used the database itself."""
    own, earlier_ids = app.databases[database_id], serving(entries)[1]
    variable = next((name for name, id in serving(app.history.entries)[1].items() if id == database_id), "")
    if variable and _is_in_outage(entries):
        return RestorePart(kind="database", name=own.name, problem=_OUTAGE)
    if database_id in earlier_ids.values() or variable not in earlier_ids:
        return plan_database(own, target_at)
    backups = _backups_of(app, earlier_ids[variable], f"in {variable}")
    if target_at < app.history.since_at or backups.provider not in ("", own.provider):
        return RestorePart(kind="database", name=own.name, problem="the app did not use it at that time")
    part = plan_database(backups, target_at)
    return replace(part, note="; ".join(filter(None, [f"it was {variable} at that time", part.note])))


def _spans(app: AppBackups, parts_at: Callable[[float], Sequence[RestorePart]]) -> tuple[TimeSpan, ...]:
    """Test one second after each edge. The plan's outcome is the same until the next edge."""
    edges = {app.history.since_at, *(item.at for item in app.history.entries)}
    edges.update(edge for backups in app.databases.values() for edge in backups.edges())
    edges.update(backups[0].finished_at for backups in app.volumes.values() if backups)
    seconds = sorted({math.ceil(edge) for edge in edges if 0 < edge <= app.now_at} | {math.floor(app.now_at) + 1})
    spans: list[TimeSpan] = []
    for first_at, end_at in pairwise(seconds):
        if all(part.is_confirmed and not part.problem for part in parts_at(first_at)):
            is_adjacent = spans and spans[-1].last_at + 1 == first_at
            spans.append(TimeSpan(spans.pop().first_at if is_adjacent else first_at, end_at - 1))
    return tuple(spans)
