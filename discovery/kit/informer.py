"""In-memory copies of tables and service instances that a watch keeps current, after client-go's shared informers.

A cache can lag behind the store. Before stopping or deleting something because a record is absent, confirm that with
`Table.get`, or make the deletion a transaction that reads the record.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from discovery.client import Services, Store
from discovery.errors import NotSynced, RecordUnreadable
from discovery.kit.notifier import Subscribers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from discovery.types import Instance, InstanceEvent, WatchEvent

log = logging.getLogger(__name__)

T = TypeVar("T")


class Informer(Generic[T]):
    """The cache of one table. Get one from `Informers`. Callers must not modify its records.

    Attributes:
        readable: The records by name. A name that is missing here may be unreadable, so this cannot prove absence.
        unreadable: The error of each record that cannot be decoded.
        last_known: `readable`, plus the last readable value of each unreadable record, if this process has seen one.
        revisions: The revision of every record, readable or not.
        synced: Set while the cache is complete and follows the store.
    """

    def __init__(self, table: Table[T], supervisor: Supervisor) -> None:
        self.table = table
        self.readable: dict[str, T] = {}
        self.unreadable: dict[str, RecordUnreadable] = {}
        self.last_known: dict[str, T] = {}
        self.revisions: dict[str, int] = {}
        self.synced = asyncio.Event()
        self._names_by_owner: dict[str, set[str]] = {}
        self.supervisor = supervisor
        self._subscribers: Subscribers[[str]] = Subscribers(table.key)

    def get(self, name: str = "") -> T | None:
        """Return a record, or `None` if it is absent. Raises `RecordUnreadable` or `NotSynced`."""
        self._check(name)
        return self.readable.get(name)

    def names_of(self, owner_id: str) -> list[str]:
        """Return the sorted names of an owner's records, readable or not."""
        return sorted(self._names_by_owner.get(owner_id, ()))

    def owned_by(self, owner_id: str) -> dict[str, T]:
        """Return all records of an owner, sorted by name. Raises `RecordUnreadable` or `NotSynced`."""
        names = self.names_of(owner_id)
        self._check(*names)
        return {name: self.readable[name] for name in names}

    def subscribe(self, handler: Callable[[str], object]) -> None:
        """Call `handler` with the name of each existing record, and then of each one that changes or is deleted.

        `Subscribers` describes what a handler may do, and what happens if it raises.
        """
        deliver = self._subscribers.add(self.supervisor, handler)
        for name in self.revisions:
            deliver(name)

    def subscribe_owners(self, handler: Callable[[str], object]) -> None:
        """Like `subscribe`, but call `handler` with the ID of the record's owner."""
        self.subscribe(lambda name: handler(self.table.owner_id(name)))

    def _check(self, *names: str) -> None:
        if not self.synced.is_set():
            raise NotSynced(f"the records under {self.table.prefix} have not been loaded")
        for name in names:
            if name in self.unreadable:
                raise self.unreadable[name].with_traceback(None)

    def notify(self, name: str) -> None:
        """Call the handlers for a record that `apply` or `load` has changed."""
        self._subscribers.notify(name)

    def load(self, snapshot: Sequence[WatchEvent]) -> list[str]:
        """Replace the cache with this table's part of a snapshot. Return the names of all old and new records."""
        keys = {event.key for event in snapshot}
        deletions = [WatchEvent(key=key) for key in map(self.table.key, self.revisions) if key not in keys]
        names = [self.apply(event) for event in (*deletions, *snapshot)]
        self.synced.set()
        return [name for name in names if name is not None]

    def apply(self, event: WatchEvent) -> str | None:
        """Apply a change, and return the record's name. Return `None` for a key of another table."""
        name = self.table.name_of(event.key)
        if name is None:
            return None
        self.unreadable.pop(name, None)
        if event.value is None:
            self._remove(name)
            return name
        self.revisions[name] = event.revision
        self._names_by_owner.setdefault(self.table.owner_id(name), set()).add(name)
        try:
            self.readable[name] = self.last_known[name] = self.table.decode(name, event.value)
        except RecordUnreadable as error:
            log.warning("%s", error.message)
            self.readable.pop(name, None)
            self.unreadable[name] = error
        return name

    def _remove(self, name: str) -> None:
        self.readable.pop(name, None)
        self.last_known.pop(name, None)
        if self.revisions.pop(name, None) is not None:
            owner_id = self.table.owner_id(name)
            self._names_by_owner[owner_id].remove(name)
            if not self._names_by_owner[owner_id]:
                del self._names_by_owner[owner_id]


def watch_name(prefix: str) -> str:
    """Return the name of the task that watches a prefix."""
    return f"watch {prefix}"


class Informers:
    """One informer per table, shared by all loops of a supervisor."""

    def __init__(self, store: Store, supervisor: Supervisor) -> None:
        self._store = store
        self._supervisor = supervisor
        self._by_table: dict[Table[Any], Informer[Any]] = {}

    def of(self, table: Table[T]) -> Informer[T]:
        """Return the informer of a table, starting its watch on first use."""
        if table not in self._by_table:
            self.watch_together(table)
        return self._by_table[table]

    def watch_together(self, *tables: Table[Any]) -> None:
        """Follow tables through one watch of their common prefix, so that tasks never see half of a transaction.

        Raises:
            ValueError: One of the tables is already being watched.
        """
        if any(table in self._by_table for table in tables):
            raise ValueError("watch_together must precede the first use of its tables")
        informers = [Informer(table, self._supervisor) for table in tables]
        self._by_table.update(zip(tables, informers, strict=True))
        # Find the longest common prefix. Python 3.15 deprecates `os.path.commonprefix`, which would do the same.
        prefix = tables[0].prefix
        while not all(table.prefix.startswith(prefix) for table in tables):
            prefix = prefix[:-1]
        self._supervisor.start(watch_name(prefix), lambda: self._watch(prefix, informers))

    async def wait_synced(self, *tables: Table[Any]) -> None:
        """Wait until the informers of these tables are synced."""
        for informer in [self.of(table) for table in tables]:
            await informer.synced.wait()

    async def _watch(self, prefix: str, informers: Sequence[Informer[Any]]) -> None:
        try:
            async with contextlib.aclosing(self._store.watch(prefix)) as events:
                snapshot: list[WatchEvent] = []
                while not (event := await anext(events)).is_current:
                    snapshot.append(event)
                # Handlers run after all tables are loaded, because they may read any of them.
                loaded = [(informer, name) for informer in informers for name in informer.load(snapshot)]
                for informer, loaded_name in loaded:
                    informer.notify(loaded_name)
                del snapshot, loaded
                async for event in events:
                    for informer in informers:
                        if (name := informer.apply(event)) is not None:
                            informer.notify(name)
        finally:
            for informer in informers:
                informer.synced.clear()


class InstanceInformer:
    """The instances of one service, or of all if `service` is empty. Start `run` under a supervisor.

    `instances` is keyed by service and instance ID. `on_change` gets each `up`, `update` and `down` event after it has
    been applied, and a `current` event whenever `synced` is set.
    """

    def __init__(self, services: Services, service: str, on_change: Callable[[InstanceEvent], object]) -> None:
        self._services = services
        self._service = service
        self._on_change = on_change
        self.instances: dict[tuple[str, str], Instance] = {}
        self.synced = asyncio.Event()

    async def run(self) -> None:
        """Follow the instances until cancelled. After a restart, those that have disappeared get a `down` event."""
        unconfirmed = dict(self.instances)
        try:
            async with contextlib.aclosing(self._services.watch(self._service)) as events:
                async for event in events:
                    if event.instance is not None:
                        unconfirmed.pop((event.instance.service, event.instance.id), None)
                        self._apply(event.kind, event.instance)
                        continue
                    for instance in unconfirmed.values():
                        self._apply("down", instance)
                    self.synced.set()
                    self._on_change(event)
        finally:
            self.synced.clear()

    def _apply(self, kind: str, instance: Instance) -> None:
        if kind == "down":
            self.instances.pop((instance.service, instance.id), None)
        else:
            self.instances[instance.service, instance.id] = instance
        try:
            self._on_change(InstanceEvent(kind=kind, instance=instance))
        except Exception:
            self.instances[instance.service, instance.id] = instance  # The next run then repeats a `down` event.
            raise
