"""Publish records that end with the process that wrote them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Generic, TypeVar

from discovery import clock
from discovery.client import Store
from discovery.errors import LeaseNotFound
from discovery.kit.table import Table

T = TypeVar("T")


class LeasedRecords(Generic[T]):
    """One writer's records in a derived table. They share a lease, which is renewed only while there are any.

    `stale_names` are records that a predecessor may have left. The first `publish` replaces or deletes them.
    """

    def __init__(self, store: Store, table: Table[T], ttl_s: int, *, stale_names: Iterable[str] = ()) -> None:
        self._store = store
        self._table = table
        self._ttl_s = ttl_s
        self._lease = 0
        self._renewal_due_s = 0.0
        self._stored: dict[str, T | None] = dict.fromkeys(stale_names)
        """By name. `None` means that the stored value must be checked."""

    async def publish(self, records: Mapping[str, T]) -> float | None:
        """Store exactly these records. Return the seconds until the call must be repeated to keep them."""
        for name in sorted(self._stored.keys() - records.keys()):
            self._stored[name] = None  # A write whose response is lost may have been applied.
            await self._table.delete(self._store, name)
            del self._stored[name]
        if not records:
            return None
        if clock.monotonic_s() >= self._renewal_due_s:
            await self._renew()
        for name, record in records.items():
            if self._stored.get(name) != record:
                self._stored[name] = None
                await self._table.put(self._store, name, record, lease=self._lease)
                self._stored[name] = record
        return max(0.0, self._renewal_due_s - clock.monotonic_s())

    async def _renew(self) -> None:
        self._stored = dict.fromkeys(self._stored)
        try:
            if self._lease:
                await self._store.lease_keep_alive(self._lease)
        except LeaseNotFound:
            self._lease = 0
        self._lease = self._lease or await self._store.lease_grant(self._ttl_s)
        self._renewal_due_s = clock.monotonic_s() + self._ttl_s / 3
