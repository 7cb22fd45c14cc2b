"""Add to an app's history, in the transaction that changes the app."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import takewhile

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, is_system
from controller.model.history import EntryKind, HistoryEntry, StoredHistory
from controller.model.resources import RETENTION_S
from controller.state import declared_schedules
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction
from hostd import cluster_version
from hostd.tables import CLUSTER_VERSION

HISTORY_S = 2 * RETENTION_S
"""The age of the oldest WAL. A weekly full backup expires once the next one is `RETENTION_S` old."""
ENTRIES_MAX = 400
STATE_KINDS = (EntryKind.RELEASE, EntryKind.DATABASE, EntryKind.VOLUME)
"""An entry of these kinds is in effect until the next one with the same subject."""


def entry(kind: EntryKind, subject: str = "", value: str = "", previous: str = "") -> HistoryEntry:
    """Return an entry for the current time."""
    return HistoryEntry(clock.now_s(), kind, subject, value, previous)


def in_effect(entries: Iterable[HistoryEntry]) -> dict[tuple[str, str], HistoryEntry]:
    """Return the last entry of each kind and subject."""
    return {(item.kind, item.subject): item for item in entries}


def extended(history: StoredHistory, added: Sequence[HistoryEntry]) -> StoredHistory:
    """Return a history with further entries, except those that change nothing, and without the expired ones."""
    entries, current = list(history.entries), in_effect(history.entries)
    for new in added:
        last = current.get((new.kind, new.subject))
        if not (last and last.value == new.value and new.kind in (EntryKind.RELEASE, EntryKind.DATABASE)):
            entries.append(new)
    if len(entries) == len(history.entries):
        return history
    expired_at = min(item.at for item in entries[-10:]) - HISTORY_S  # A clock that is briefly wrong expires nothing.
    cut = max(len(entries) - ENTRIES_MAX, len(list(takewhile(lambda item: item.at < expired_at, entries))))
    last_expired = in_effect(entries[:cut])
    kept = [item for item in entries[:cut] if item.kind in STATE_KINDS and item.value]
    kept = [item for item in kept if last_expired[item.kind, item.subject] is item][-ENTRIES_MAX // 4 :]
    since_at = entries[cut - 1].at if len(kept) < cut else history.since_at
    return replace(history, entries=(*kept, *entries[cut:]), since_at=max(since_at, history.since_at))


async def record(transaction: Transaction, app_id: str, *added: HistoryEntry) -> None:
    """Add entries to an app's history.

    Nothing is recorded while a controller of release 1.0.0 may run, because the history would lack its changes.
    An unreadable history starts again, so that it cannot block a deploy.
    """
    if not added:
        return
    with suppress(RecordUnreadable):
        version = await transaction.get(CLUSTER_VERSION)
        if cluster_version.number_of(version) < cluster_version.RELEASE_1_1:
            return
    history = StoredHistory(since_at=added[0].at)
    with suppress(RecordUnreadable):
        history = await transaction.get_latest(tables.HISTORIES, app_id) or StoredHistory()
    await transaction.put(tables.HISTORIES, app_id, extended(history, added))


def app_entries(before: App, after: App) -> list[HistoryEntry]:
    """Return the entries for a change of an app's record. Forks and system apps have no backups, and get none."""
    if after.fork or is_system(after):
        return []
    entries = [entry(EntryKind.RENAME, value=after.name)] if after.name != before.name else []
    if after.release_id != before.release_id:
        entries.append(entry(EntryKind.RELEASE, value=after.release_id, previous=before.release_id))
    return entries


async def put_app(transaction: Transaction, before: App, after: App, *, since_at: float = 0) -> None:
    """Replace an app's record, and record a new release or name in its history, by default as of now.

    The schedules that the releases declare change in the same transaction.
    """
    await transaction.put(tables.APPS, after.id, after)
    await declared_schedules.follow_release(transaction, before, after)
    await record(transaction, after.id, *(replace(item, at=since_at or item.at) for item in app_entries(before, after)))
