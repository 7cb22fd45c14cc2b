"""Complete a history with the times before its first entries, from an app's other records. All functions are pure.

Release 1.0.0 recorded no history, and a backup file holds none.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from controller.model import legacy_text
from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.history import EntryKind, HistoryEntry, StoredHistory
from controller.model.releases import Release
from controller.model.resources import Inventory, Resource
from controller.state.resources import records

_CLOCK_SKEW_S = 60.0
UNKNOWN_RELEASE_ID = "unknown"
_SWITCH_ORDER = (EntryKind.ROLLBACK, EntryKind.DATABASE, EntryKind.RELEASE)


def completed(
    stored: StoredHistory,
    app: App,
    releases: Sequence[Release],
    deployments: Sequence[Deployment],
    inventory: Inventory,
    now_at: float,
) -> StoredHistory:
    """Return the app's whole history. `releases` must have their outcomes."""
    recorded = list(_in_order(stored.entries, now_at))
    release_times_at = {release.id: release.created_at for release in releases}
    for item in deployments:
        if item.finished_at and not item.error and item.new_release_id != item.old_release_id:
            release_times_at[item.new_release_id] = item.finished_at
    inferred = [
        *_release_entries(recorded, app, releases, release_times_at),
        *_database_entries(recorded, app, releases, release_times_at, inventory),
    ]
    inferred.sort(key=lambda item: _SWITCH_ORDER.index(EntryKind(item.kind)))
    return replace(stored, entries=tuple(sorted([*inferred, *recorded], key=lambda item: item.at)))


def _is_data_rollback(release: Release) -> bool:
    return bool(release.is_data_rollback) or legacy_text.is_data_rollback(release.reason)


def _in_order(entries: Sequence[HistoryEntry], now_at: float) -> Iterator[HistoryEntry]:
    """Give an entry the time of its predecessor, if it is from a wrong clock or from the same rollback."""
    last_at, is_in_rollback = 0.0, False
    for item in entries:
        if last_at <= item.at <= now_at + _CLOCK_SKEW_S and not is_in_rollback:
            last_at = item.at
        is_in_rollback = item.kind == EntryKind.ROLLBACK or (is_in_rollback and item.kind == EntryKind.DATABASE)
        yield item if item.at == last_at else replace(item, at=last_at)


def _release_entries(
    recorded: Sequence[HistoryEntry], app: App, releases: Sequence[Release], times_at: Mapping[str, float]
) -> Iterator[HistoryEntry]:
    first = next((item for item in recorded if item.kind == EntryKind.RELEASE), None)
    last_id = first.previous if first else app.release_id
    last_number = next((release.number for release in releases if release.id == last_id), 0)
    by_number = {release.number: release for release in releases if release.number <= last_number}
    until_at, is_known = first.at if first else math.inf, True
    for number in sorted(by_number, reverse=True):
        release = by_number[number]
        # A release that has been removed may have served at any time until the next one.
        is_known = is_known and (number == last_number or number + 1 in by_number)
        if (release.outcome == "served" or number == last_number) and times_at[release.id] < until_at:
            until_at = times_at[release.id]
            yield HistoryEntry(until_at, EntryKind.RELEASE, value=release.id if is_known else UNKNOWN_RELEASE_ID)
            is_known = True


def _database_entries(
    recorded: Sequence[HistoryEntry],
    app: App,
    releases: Sequence[Release],
    release_times_at: Mapping[str, float],
    inventory: Inventory,
) -> Iterator[HistoryEntry]:
    """Follow each variable back through the databases that a rollback with data has replaced."""
    first_ids = records.databases_of(inventory, app.id)
    first_ids |= {item.subject: item.previous for item in reversed(recorded) if item.kind == EntryKind.DATABASE}
    by_id = {records.database_id(item): item for item in inventory.resources.values()}
    rollback_times_at = sorted(
        release_times_at[item.id] for item in releases if item.outcome == "served" and _is_data_rollback(item)
    )
    for variable, id in first_ids.items():
        until_at = min((item.at for item in recorded if item.subject == variable), default=math.inf)
        if id and id not in by_id:
            yield HistoryEntry(min(app.created_at, until_at), EntryKind.DATABASE, variable, id)
        resource = by_id.get(id)
        while resource:
            replaced = _replaced_by(resource, app, inventory)
            switch_times_at = (at for at in rollback_times_at if replaced and at > resource.created_at)
            until_at = min(until_at, next(switch_times_at, resource.created_at))
            if until_at in rollback_times_at:
                yield HistoryEntry(until_at, EntryKind.ROLLBACK)
            yield HistoryEntry(until_at, EntryKind.DATABASE, variable, records.database_id(resource))
            resource = replaced


def _replaced_by(resource: Resource, app: App, inventory: Inventory) -> Resource | None:
    prefix = records.derived_name(resource.name.partition("-replaced-")[0], "replaced", "")
    older = (
        item
        for item in inventory.resources.values()
        if item.name.startswith(prefix) and item.last_app_id == app.id and item.created_at < resource.created_at
    )
    return max(older, key=lambda item: item.created_at, default=None)
