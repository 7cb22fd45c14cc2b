"""Typed access to the store: tables, and optimistic transactions across them.

A record is readable, absent or unreadable. `None` always means that the store confirmed its absence. An unreadable
record raises `RecordUnreadable`. Every write keeps the fields that this version does not know.

Transactions follow etcd's `concurrency.STM`: they record what they read, and commit only if it has not changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import re
import shlex
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Any, Generic, Protocol, TypeVar, cast

import msgspec

from discovery.client import Store, compare_revision
from discovery.errors import RecordUnreadable, TransactionFailed
from discovery.kit.backoff import Backoff
from discovery.types import Compare, Delete, KeyValue, Put, WriteOperation
from discovery.wire.fields import DECODE_ERRORS, encode_update

T = TypeVar("T")
R = TypeVar("R")

TRANSACTION_ATTEMPTS_MAX = 30
_CONFLICT_BACKOFF = Backoff(min_s=0.002, max_s=0.1)


class Owner(enum.Enum):
    """What a table's records belong to. Except for `CLUSTER`, each record's name starts with its owner's ID."""

    CLUSTER = "cluster"
    APP = "app"
    DEPLOYMENT = "deployment"
    APPLIANCE = "appliance"
    NODE = "node"
    TEAM = "team"
    USER = "user"


class BackupPolicy(enum.Enum):
    """Whether a cluster backup holds a table's records. `CUSTOM` records are converted by the backup code."""

    INCLUDE = "include"
    OMIT = "omit"
    CUSTOM = "custom"


INCLUDE, OMIT, CUSTOM = BackupPolicy.INCLUDE, BackupPolicy.OMIT, BackupPolicy.CUSTOM


def check_name(text: str) -> None:
    """Raise `ValueError` if a text record, such as an ID or a version, has a control character or looks like JSON."""
    if not text.isprintable() or text.startswith(("{", "[", '"')):
        raise ValueError("expected a plain name")


class StoredItem(Protocol):
    """A key and its value, from the store or from a backup."""

    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes: ...


@dataclass(frozen=True)
class Listing(Generic[T]):
    """Records by name, in key order. The caller must decide what the unreadable ones mean."""

    readable: dict[str, T]
    unreadable: dict[str, RecordUnreadable]

    def names(self) -> set[str]:
        """Return the names of all records, readable or not."""
        return {*self.readable, *self.unreadable}

    def complete(self) -> dict[str, T]:
        """Return the records for a decision that needs all of them. Raises `RecordUnreadable`."""
        for error in self.unreadable.values():
            raise error.with_traceback(None)
        return self.readable


@dataclass(frozen=True, eq=False)
class Table(Generic[T]):
    """The records of one type under one prefix. A record's key is the prefix followed by its name.

    A prefix that does not end in `/` or `-` is the key of a single record, whose name is empty.

    Attributes:
        record_type: The type of the JSON values. With `is_json=False` it is `str` or `bytes`, stored as they are.
        separator: What follows the owner's ID in a name, if the owner can have several records.
        name_pattern: A regular expression for the names, if the prefix also holds keys of another table.
        is_derived: Whether a loop can compute the records again. Only then does `put` replace an unreadable one.
        check: Raises `ValueError` for a record that has the right type but cannot be used. It is then unreadable.
        to_stored: Converts a record to the form that is encoded, if that differs from its form in the API.
    """

    prefix: str
    record_type: type[T]
    _: KW_ONLY
    owner: Owner
    backup: BackupPolicy
    separator: str = "/"
    name_pattern: str = ""
    is_json: bool = True
    is_derived: bool = False
    check: Callable[[T], object] | None = None
    to_stored: Callable[[T], T] = lambda record: record

    def key(self, name: str = "") -> str:
        """Return the store key of a record."""
        return self.prefix + name

    def name_of(self, key: str) -> str | None:
        """Return the name of the record with this key, or `None` if the key does not belong to this table."""
        if not key.startswith(self.prefix):
            return None
        name = key.removeprefix(self.prefix)
        if not self.prefix.endswith(("/", "-")):
            return None if name else ""
        return name if not self.name_pattern or re.fullmatch(self.name_pattern, name) else None

    def owner_id(self, name: str) -> str:
        """Return the ID of a record's owner. It is empty for the cluster."""
        return "" if self.owner is Owner.CLUSTER else name.partition(self.separator)[0]

    @functools.cached_property
    def _decoder(self) -> msgspec.json.Decoder[T]:
        return msgspec.json.Decoder(self.record_type)

    def decode(self, name: str, value: bytes) -> T:
        """Decode a stored value. Raises `RecordUnreadable`, whose message never quotes the value."""
        try:
            if self.is_json:
                record = self._decoder.decode(value)
            else:
                record = cast(T, value.decode() if self.record_type is str else value)
            if self.check is not None:
                self.check(record)
            return record
        except DECODE_ERRORS as error:
            key = self.key(name)
            reason = re.sub(r"""['"].*['"]""", "...", str(error), flags=re.DOTALL)[:200]
            hint = (
                f"as root on a node, inspect it with `hostd discovery get {shlex.quote(key)}`, "
                f"and repair it with `hostd discovery put {shlex.quote(key)} --file FILE`"
            )
            raise RecordUnreadable(f"the record {key} is unreadable: {reason}", hint=hint, key=key) from None

    def encode(self, record: T, *, replacing: bytes | None = None) -> bytes:
        """Encode a record, keeping the unknown fields of the stored value that it replaces."""
        if not self.is_json:
            return record.encode() if isinstance(record, str) else cast(bytes, record)
        record = self.to_stored(record)
        if replacing is not None:
            with contextlib.suppress(*DECODE_ERRORS):
                return encode_update(replacing, self.to_stored(self._decoder.decode(replacing)), record)
        return msgspec.json.encode(record)

    def decode_all(self, items: Iterable[StoredItem]) -> Listing[T]:
        """Decode those of the items that belong to this table."""
        listing: Listing[T] = Listing({}, {})
        for item in items:
            name = self.name_of(item.key)
            if name is not None:
                try:
                    listing.readable[name] = self.decode(name, item.value)
                except RecordUnreadable as error:
                    listing.unreadable[name] = error
        return listing

    async def get(self, store: Store, name: str = "") -> T | None:
        """Return a record, or `None` if it does not exist. Raises `RecordUnreadable`."""
        return await Transaction(store).get(self, name)

    async def list(self, store: Store, name_prefix: str = "") -> Listing[T]:
        """Return the records whose names start with `name_prefix`, as of one revision."""
        return self.decode_all((await store.range(self.key(name_prefix))).items)

    async def put(self, store: Store, name: str, record: T, *, lease: int = 0) -> None:
        """Create or replace a record, as `Transaction.put` does."""
        await transact(store, lambda transaction: transaction.put(self, name, record, lease=lease))

    async def update(self, store: Store, name: str, change: Callable[[T | None], T | None]) -> T | None:
        """Replace a record with `change(record)` by compare-and-swap, and return the result.

        `None` stands for an absent record in both directions. `change` may be called several times, and may raise to
        abort. Raises `RecordUnreadable` or `TransactionFailed`.
        """

        async def apply(transaction: Transaction) -> T | None:
            before = await transaction.get(self, name)
            after = change(before)
            if after is not None:
                await transaction.put(self, name, after)
            elif before is not None:
                transaction.delete(self, name)
            return after

        return await transact(store, apply)

    async def delete(self, store: Store, name: str = "") -> bool:
        """Delete a record, readable or not, and return whether it existed."""
        return await store.delete(self.key(name))


class Transaction:
    """One attempt of `transact`. Reads return the stored state, without the writes of this transaction."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._reads: dict[str, KeyValue | None] = {}
        self._guards: list[Compare] = []
        self._writes: dict[str, WriteOperation] = {}
        self.revision = 0
        """The store's revision after the writes have been committed."""

    @property
    def store(self) -> Store:
        """The store, for reads on which the commit does not depend."""
        return self._store

    async def _read(self, key: str) -> KeyValue | None:
        if key not in self._reads:
            self._reads[key] = await self._store.get(key)
        return self._reads[key]

    async def get(self, table: Table[T], name: str = "") -> T | None:
        """Return a record, and commit only if it is unchanged. Raises `RecordUnreadable`."""
        stored = await self._read(table.key(name))
        return None if stored is None else table.decode(name, stored.value)

    async def get_latest(self, table: Table[T], name: str = "") -> T | None:
        """Like `get`, but return the record that this transaction has put, if it has."""
        write = self._writes.get(table.key(name))
        stored = write if isinstance(write, Put) else await self._read(table.key(name))
        return None if stored is None else table.decode(name, stored.value)

    async def value(self, table: Table[Any], name: str = "") -> bytes:
        """Return the stored bytes of a record that exists, to move it to another key with its unknown fields."""
        stored = await self._read(table.key(name))
        assert stored is not None
        return stored.value

    async def exists(self, table: Table[Any], name: str = "") -> bool:
        """Return whether a record exists, readable or not, and commit only if it is unchanged."""
        return await self._read(table.key(name)) is not None

    async def lease_of(self, table: Table[Any], name: str = "") -> int:
        """Return a record's lease, or 0 if there is none, and commit only if the record is unchanged."""
        stored = await self._read(table.key(name))
        return stored.lease if stored else 0

    async def put(self, table: Table[T], name: str, record: T, *, lease: int = 0) -> bool:
        """Write a record unless it is already stored like this. Return whether it differs.

        Raises:
            RecordUnreadable: The stored record is unreadable, and the table is not derived.
        """
        key = table.key(name)
        stored = await self._read(key)
        if stored is not None and not table.is_derived:
            table.decode(name, stored.value)
        value = table.encode(record, replacing=stored.value if stored else None)
        if stored is not None and (stored.value, stored.lease) == (value, lease):
            self._writes.pop(key, None)
            return False
        self.add(Put(key, value, lease))
        return True

    async def revision_of(self, table: Table[Any], name: str = "") -> int:
        """Return the revision of a record, or 0 if it is absent, and commit only if it is unchanged."""
        stored = await self._read(table.key(name))
        return stored.mod_revision if stored else 0

    def delete(self, table: Table[Any], name: str = "") -> None:
        """Delete a record."""
        self.add(Delete(table.key(name)))

    def add(self, *operations: WriteOperation) -> None:
        """Add writes that depend on no stored value, such as a new event or the deletion of a prefix."""
        self._writes.update({operation.key: operation for operation in operations})

    def require(self, *conditions: Compare) -> None:
        """Commit only if these conditions hold, or else try again. This costs a store write even without changes."""
        self._guards += conditions

    async def commit(self) -> bool:
        """Check the conditions and apply the writes atomically, if there are any. Return `False` after a conflict."""
        if not self._writes and not self._guards:
            return True
        unchanged = [compare_revision(key, item.mod_revision if item else 0) for key, item in self._reads.items()]
        result = await self._store.txn([*unchanged, *self._guards], list(self._writes.values()))
        self.revision = result.revision
        return result.succeeded


async def transact(store: Store, body: Callable[[Transaction], Awaitable[R]]) -> R:
    """Run `body` until its writes commit without a conflict, and return its result. It may raise to abort.

    Raises:
        TransactionFailed: Every attempt met a concurrent change.
        Unavailable: The store did not answer. The writes may have been applied.
    """
    for attempt in range(1, TRANSACTION_ATTEMPTS_MAX + 1):
        transaction = Transaction(store)
        result = await body(transaction)
        if await transaction.commit():
            return result
        await asyncio.sleep(_CONFLICT_BACKOFF.delay_s(attempt))
    raise TransactionFailed("the records are being modified concurrently", hint="try again", retry=True)


class TableCatalog:
    """The tables of a package and of the packages below it. Deletion, backup and the record check iterate over it."""

    def __init__(self, *included: TableCatalog) -> None:
        self._tables: list[Table[Any]] = [table for catalog in included for table in catalog]

    def __iter__(self) -> Iterator[Table[Any]]:
        return iter(self._tables)

    def add(self, table: Table[T]) -> Table[T]:
        """Register a table and return it."""
        self._tables.append(table)
        return table

    def table_of(self, key: str) -> Table[Any] | None:
        """Return the table that a key belongs to, if this version knows it."""
        candidates = (table for table in self._tables if key.startswith(table.prefix))
        return next((table for table in candidates if table.name_of(key) is not None), None)

    def error_of(self, item: StoredItem) -> RecordUnreadable | None:
        """Return why a value is unreadable, or `None` if it is readable or belongs to no known table."""
        table = self.table_of(item.key)
        return next(iter(table.decode_all([item]).unreadable.values()), None) if table else None
