"""Follow the whole store, to report the unreadable records, to count each app's bytes and to index the teams.

Every controller does this, so the report depends on no leader and on no particular record. Values are not retained.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import sys
from collections import Counter
from typing import Any, NamedTuple

from controller import tables
from controller.model.apps import App, DeletedApp
from controller.model.releases import Artifact, Release
from controller.model.resources import Resource
from controller.state.owned_records import owning_app_id
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from hostd.problems import report_conditions
from hostd.types.conditions import Condition
from router.tables import ROUTES

log = logging.getLogger(__name__)

REPORTED_KEYS_MAX = 50
_TEXT_CHARS_MAX = 800
_CATCH_UP_TIMEOUT_S = 1.0
_GROUPED_TABLES: tuple[Table[Any], ...] = (tables.APPS, tables.TRASH, tables.RESOURCES)
_LISTED_PREFIXES = (tables.APPS.prefix, tables.TRASH.prefix, tables.SCHEDULES.prefix, ROUTES.prefix)
"""The tables that tenants fill, and that requests or caches read as a whole."""


def printable(text: str) -> str:
    """Escape control characters. Jobs with access to the store choose their own keys and values."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def _excerpt(text: str) -> str:
    return printable(text[:_TEXT_CHARS_MAX])[:_TEXT_CHARS_MAX]


def _groups_of(record: object) -> list[str]:
    """Return the team of an app, or the apps of a resource."""
    if isinstance(record, Resource):
        return [f"app {app_id}" for app_id in record.attachments or [record.last_app_id]]
    app = record.app if isinstance(record, DeletedApp) else record
    return [f"team {app.team_id}"] if isinstance(app, App) and app.team_id else []


class _SlugUse(NamedTuple):
    app_id: str
    slug_id: str
    size_bytes: int


class _CheckedRecords:
    """What the check remembers about the records."""

    def __init__(self) -> None:
        self.bytes_by_app: Counter[str] = Counter()
        self.listed_bytes_by_app: Counter[str] = Counter()
        self._groups_by_key: dict[str, list[str]] = {}
        self._names_by_group: dict[str, dict[str, str]] = {}
        self._owners_and_sizes: dict[str, tuple[str, int]] = {}
        self._slug_bytes: dict[str, int] = {}
        self._slugs_by_release: dict[str, list[_SlugUse]] = {}
        self._release_counts: Counter[_SlugUse] = Counter()
        self._app_ids_by_name: dict[str, str] = {}
        self._unreadable: dict[str, tuple[bool, str, str]] = {}
        """By key: whether the record is derived, the message and the hint. An exception would retain the value."""

    def apply(self, key: str, value: bytes | None) -> bool:
        """Account for a write or a deletion. Return whether the record is or was unreadable."""
        table = tables.CATALOG.table_of(key)
        if table is None:  # It belongs to a newer version, or to another user of the store.
            return False
        name, record = key.removeprefix(table.prefix), None
        was_unreadable = self._unreadable.pop(key, None) is not None
        previous_app_id = self._subtract(key)
        if value is not None:
            try:
                record = table.decode(name, value)
            except RecordUnreadable as error:
                self._unreadable[key] = table.is_derived, _excerpt(error.message), _excerpt(error.hint)
                log.warning("%s", _excerpt(error.message))
            app_id = owning_app_id(table, name, record) or (previous_app_id if record is None else "")
            if app_id:
                self._owners_and_sizes[key] = sys.intern(app_id), len(key) + len(value)
                self._count(key, app_id, len(key) + len(value))
        self._regroup(key, name, _groups_of(record))
        if table is tables.ARTIFACTS:
            self._slug_bytes.pop(name, None)
            if value and isinstance(record, Artifact) and record.kind == "slug":
                self._slug_bytes[name] = len(key) + len(value)
        if table is tables.RELEASES:
            self._count_slugs(key, record)
        if table is tables.APP_NAMES:
            self._app_ids_by_name.pop(name, None)
            if record is not None:
                self._app_ids_by_name[name] = sys.intern(record)
        return was_unreadable or key in self._unreadable

    def _count_slugs(self, key: str, release: Release | None) -> None:
        """Count a slug once for each app whose releases keep it. It is both written and listed before they are."""
        for use in self._slugs_by_release.pop(key, ()):
            self._release_counts[use] -= 1
            if not self._release_counts[use]:
                del self._release_counts[use]
                self._count(key, use.app_id, -use.size_bytes)
        if release is None:
            return
        for slug_id in filter(self._slug_bytes.__contains__, release.all_artifact_ids):
            use = _SlugUse(sys.intern(release.app_id), sys.intern(slug_id), self._slug_bytes[slug_id])
            self._slugs_by_release.setdefault(key, []).append(use)
            self._release_counts[use] += 1
            if self._release_counts[use] == 1:
                self._count(key, use.app_id, use.size_bytes)

    def _subtract(self, key: str) -> str:
        app_id, size_bytes = self._owners_and_sizes.pop(key, ("", 0))
        self._count(key, app_id, -size_bytes)
        return app_id

    def _count(self, key: str, app_id: str, size_bytes: int) -> None:
        listed_bytes = size_bytes if key.startswith(_LISTED_PREFIXES) else 0
        for counter, amount in ((self.bytes_by_app, size_bytes), (self.listed_bytes_by_app, listed_bytes)):
            counter[app_id] += amount
            if not counter[app_id]:
                del counter[app_id]

    def _regroup(self, key: str, name: str, groups: list[str]) -> None:
        for group in self._groups_by_key.pop(key, ()):
            del self._names_by_group[group][key]
            if not self._names_by_group[group]:
                del self._names_by_group[group]
        for group in groups:
            self._groups_by_key[key] = groups
            self._names_by_group.setdefault(group, {})[key] = name

    def app_ids_of(self, team_id: str) -> set[str]:
        return set(self._names_by_group.get(f"team {team_id}", {}).values())

    def resource_names_of(self, app_id: str) -> set[str]:
        return set(self._names_by_group.get(f"app {app_id}", {}).values())

    def conditions(self) -> list[Condition]:
        """Describe the unreadable records. Derived ones come last, so that a job's reports cannot hide the others."""
        app_names = {app_id: name for name, app_id in self._app_ids_by_name.items()}
        conditions = []
        for key in heapq.nsmallest(REPORTED_KEYS_MAX, self._unreadable, key=self._unreadable.__getitem__):
            _, message, hint = self._unreadable[key]
            app_id, _ = self._owners_and_sizes.get(key, ("", 0))
            app = app_names.get(app_id, "")
            message = _sentence(message) + (f" It belongs to app {app}." if app else "")
            conditions.append(Condition("record", message, _sentence(hint), app=app, subject=_excerpt(key)))
        if len(self._unreadable) > REPORTED_KEYS_MAX:
            message = f"{len(self._unreadable)} records are unreadable, of which {REPORTED_KEYS_MAX} are reported."
            conditions.append(Condition("record", message, "`hostd discovery get --prefix /` marks all of them."))
        return conditions


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."


class RecordCheck:
    """Decodes every stored value by the catalog, once at the start and then whenever it changes."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._index = _CheckedRecords()
        self._revision = 0
        self._progress = ChangeNotifier()

    def stored_bytes(self, app_id: str) -> int:
        """Return the size of an app's keys and values, as `owning_app_id` defines them, and of its slugs' records.

        The count lags slightly behind the store, and is 0 until this controller has read the store once.
        """
        return self._index.bytes_by_app[app_id]

    def team_bytes(self, team_id: str) -> tuple[int, int]:
        """Return the sum of `stored_bytes` for a team, and the part of it that is apps, routes and schedules."""
        index, app_ids = self._index, self._index.app_ids_of(team_id)
        return sum(index.bytes_by_app[id] for id in app_ids), sum(index.listed_bytes_by_app[id] for id in app_ids)

    async def team_contents(self, team_id: str) -> tuple[list[str], list[str]]:
        """Return the IDs of a team's readable apps, including deleted ones, and the names of their resources.

        The result does not lag. If the index does not catch up with the store, the tables are read instead.
        """
        revision = (await self._store.range(tables.QUOTAS.key(team_id))).revision
        if await self._progress.wait_until(lambda: self._revision >= revision, _CATCH_UP_TIMEOUT_S):
            index = self._index
        else:
            index = _CheckedRecords()
            for table in _GROUPED_TABLES:
                for item in (await self._store.range(table.prefix)).items:
                    index.apply(item.key, item.value)
        app_ids = sorted(index.app_ids_of(team_id))
        return app_ids, sorted({name for app_id in app_ids for name in index.resource_names_of(app_id)})

    def start(self, supervisor: Supervisor, controller_id: str) -> None:
        """Start to follow the store and to publish the unreadable records as problems."""
        source = f"records/{controller_id}"
        self._report = report_conditions(supervisor, "record report", self._store, source, self._conditions)
        supervisor.start("record check", self._follow)

    def _conditions(self) -> list[Condition]:
        return self._index.conditions()

    async def _follow(self) -> None:
        index, first_revision = _CheckedRecords(), 0
        async with contextlib.aclosing(self._store.pages("/")) as pages:
            async for page in pages:
                first_revision = first_revision or page.revision
                for item in page.items:
                    index.apply(item.key, item.value)
        self._index, self._revision = index, first_revision
        self._report.wake()
        async with contextlib.aclosing(self._store.watch("/", from_revision=first_revision + 1)) as events:
            async for event in events:
                if event.is_current:
                    continue
                if index.apply(event.key, event.value):
                    self._report.wake()
                self._revision = event.revision
                self._progress.notify()
