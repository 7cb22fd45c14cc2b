"""Follow the whole store, to report the unreadable records and to count each app's bytes.

Every controller does this, so the report depends on no leader and on no particular record. Values are not retained.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import sys
from collections import Counter

from controller import tables
from controller.state.owned_records import owning_app_id
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import Supervisor
from hostd.problems import report_conditions
from hostd.types import Condition

log = logging.getLogger(__name__)

REPORTED_KEYS_MAX = 50
_TEXT_CHARS_MAX = 800


def printable(text: str) -> str:
    """Escape control characters. Jobs with access to the store choose their own keys and values."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def _excerpt(text: str) -> str:
    return printable(text[:_TEXT_CHARS_MAX])[:_TEXT_CHARS_MAX]


class _CheckedRecords:
    """What the check remembers about the records."""

    def __init__(self) -> None:
        self.bytes_by_app: Counter[str] = Counter()
        self._owners_and_sizes: dict[str, tuple[str, int]] = {}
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
                self.bytes_by_app[app_id] += len(key) + len(value)
        if table is tables.APP_NAMES:
            self._app_ids_by_name.pop(name, None)
            if record is not None:
                self._app_ids_by_name[name] = sys.intern(record)
        return was_unreadable or key in self._unreadable

    def _subtract(self, key: str) -> str:
        app_id, size_bytes = self._owners_and_sizes.pop(key, ("", 0))
        self.bytes_by_app[app_id] -= size_bytes
        if not self.bytes_by_app[app_id]:
            del self.bytes_by_app[app_id]
        return app_id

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

    def stored_bytes(self, app_id: str) -> int:
        """Return the size of the keys and values that belong to an app, as `owning_app_id` defines them.

        The count lags slightly behind the store, and is 0 until this controller has read the store once.
        """
        return self._index.bytes_by_app[app_id]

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
        self._index = index
        self._report.wake()
        async with contextlib.aclosing(self._store.watch("/", from_revision=first_revision + 1)) as events:
            async for event in events:
                if not event.is_current and index.apply(event.key, event.value):
                    self._report.wake()
