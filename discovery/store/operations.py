"""The store's operations and their results, named after etcd's v3 API.

These types are written to the log unchanged (see `codec`). For compatibility between versions, add fields only at the
end and with a default, and never change the meaning of a tag.
"""

from __future__ import annotations

from typing import Literal

import msgspec

SortOrder = Literal["NONE", "ASCEND", "DESCEND"]
SortTarget = Literal["KEY", "VERSION", "CREATE", "MOD", "VALUE"]
CompareTarget = Literal["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
CompareResult = Literal["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]


class KeyVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One version of a key. A `version` of 0 is a tombstone for a key deleted at `mod_revision`."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class KeyEvent(msgspec.Struct, frozen=True, gc=False):
    """A change to a key: the new version or tombstone, and the previous version if the key existed."""

    record: KeyVersion
    previous: KeyVersion | None


class RangeRequest(msgspec.Struct, frozen=True, array_like=True, tag="range", kw_only=True):
    """Read `key`, or the range `[key, range_end)`. A `range_end` of one zero byte means no upper bound."""

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: SortOrder = "NONE"
    sort_target: SortTarget = "KEY"
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class PutRequest(msgspec.Struct, frozen=True, array_like=True, tag="put", kw_only=True):
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRequest(msgspec.Struct, frozen=True, array_like=True, tag="delete", kw_only=True):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class CompareClause(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A transaction condition. With `range_end`, every key in the range must satisfy it."""

    key: bytes
    target: CompareTarget
    result: CompareResult
    value: int | bytes = 0
    range_end: bytes = b""


class TxnRequest(msgspec.Struct, frozen=True, array_like=True, tag="txn", kw_only=True):
    compare: tuple[CompareClause, ...] = ()
    success: tuple[RangeRequest | PutRequest | DeleteRequest | TxnRequest, ...] = ()
    failure: tuple[RangeRequest | PutRequest | DeleteRequest | TxnRequest, ...] = ()


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True, tag="lease_grant", kw_only=True):
    """Create a lease. The proposer chooses `id`, so that applying the command is deterministic."""

    id: int
    ttl_s: int


class LeaseRevoke(msgspec.Struct, frozen=True, array_like=True, tag="lease_revoke", kw_only=True):
    id: int


class Compact(msgspec.Struct, frozen=True, array_like=True, tag="compact", kw_only=True):
    """Drop the history before `revision`."""

    revision: int


TxnOp = RangeRequest | PutRequest | DeleteRequest | TxnRequest
Operation = PutRequest | DeleteRequest | TxnRequest | LeaseGrant | LeaseRevoke | Compact


class StoreCommand(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The payload of a log entry: a random ID, the proposer's wall clock time and the operation.

    `proposer_index` is the log index that the proposer had applied (see `raft.fsm.DedupWindow`).
    """

    id: int
    time_ms: int
    operation: PutRequest | DeleteRequest | TxnRequest | LeaseGrant | LeaseRevoke | Compact
    proposer_index: int = 0


class RangeResult(msgspec.Struct, frozen=True):
    """The result of a read. `count` is the number of keys in the range. `records` holds those within the limit."""

    records: list[KeyVersion]
    count: int
    more: bool = False


class PutResult(msgspec.Struct, frozen=True):
    previous: KeyVersion | None


class DeleteResult(msgspec.Struct, frozen=True):
    deleted: list[KeyVersion]
    has_previous: bool = False


class TxnResult(msgspec.Struct, frozen=True):
    succeeded: bool
    responses: list[RangeResult | PutResult | DeleteResult | TxnResult]


class LeaseResult(msgspec.Struct, frozen=True):
    id: int
    ttl_s: int


Result = RangeResult | PutResult | DeleteResult | TxnResult | LeaseResult | None


class ApplyResult(msgspec.Struct, frozen=True):
    """A command's result, the store's revision after it, and its events in order."""

    result: Result
    revision: int
    events: list[KeyEvent]


class Lease(msgspec.Struct, frozen=True, array_like=True):
    """A replicated lease. Its deadline exists only in the leader's memory (see `raft.leases`)."""

    id: int
    ttl_s: int


class StateSnapshot(msgspec.Struct, frozen=True):
    """The whole state as plain data.

    `base` holds the versions older than `compacted_revision`. `events` holds all later ones.
    """

    revision: int
    compacted_revision: int
    leases: list[Lease]
    base: list[KeyVersion]
    events: list[KeyVersion]


class RequestRefused(Exception):
    """The store refused a request and changed nothing. Carries a gRPC status code and etcd's error message."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = "etcdserver: " + message


INVALID_ARGUMENT, DEADLINE_EXCEEDED, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, OUT_OF_RANGE = 3, 4, 5, 7, 9, 11
UNIMPLEMENTED, INTERNAL, UNAVAILABLE = 12, 13, 14


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that selects all keys with a prefix: the prefix with its last byte incremented."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes((trimmed[-1] + 1,)) if trimmed else b"\x00"


def is_in_range(key: bytes, start: bytes, end: bytes) -> bool:
    """Return whether `key` is in the range given by a request's `key` (`start`) and `range_end` (`end`)."""
    if not end:
        return key == start
    return key >= start and (end == b"\x00" or key < end)
