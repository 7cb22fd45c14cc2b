"""The multi-version key-value store, with leases and transactions.

It uses no clock, randomness or I/O, so the same commands produce the same state on every member. A command is validated
in full before its first change, so a refused command changes nothing. The semantics are those of etcd v3. The revision
starts at 1 and increases by one for each command that changes a key. All changes in a transaction share one
revision.

Invariant: `_versions[key]` holds at most one version older than `compacted_revision`, followed by every later version.
`_events` holds the same later versions of all keys, in the order in which they were written.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from discovery.store.operations import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    NOT_FOUND,
    OUT_OF_RANGE,
    ApplyResult,
    Compact,
    CompareClause,
    DeleteRequest,
    DeleteResult,
    KeyEvent,
    KeyVersion,
    Lease,
    LeaseGrant,
    LeaseResult,
    LeaseRevoke,
    Operation,
    PutRequest,
    PutResult,
    RangeRequest,
    RangeResult,
    RequestRefused,
    Result,
    StateSnapshot,
    TxnOp,
    TxnRequest,
    TxnResult,
    is_in_range,
)
from discovery.types import COMPARE_FIELDS

VALUE_MAX_BYTES = 1024 * 1024
KEY_MAX_BYTES = 64 * 1024
TXN_OPS_MAX = 128
TXN_DEPTH_MAX = 8
LEASE_TTL_MAX_S = 9_000_000_000
_RECORD_REVISION, _EVENT_REVISION = attrgetter("mod_revision"), attrgetter("record.mod_revision")


@dataclass(frozen=True)
class _Branch:
    """The chosen branch of a transaction, with the branches of nested transactions also chosen."""

    succeeded: bool
    steps: list[RangeRequest | PutRequest | DeleteRequest | _Branch]


class KeyValueState:
    """Keys with their retained versions, leases, and the changes since the last compaction."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted_revision = 0
        self.history_bytes = 0
        self._versions: dict[bytes, list[KeyVersion]] = {}
        self._live_keys: list[bytes] = []
        self._all_keys: list[bytes] = []
        self._events: list[KeyEvent] = []
        self._leases: dict[int, Lease] = {}
        self._lease_keys: dict[int, set[bytes]] = {}

    # Reading

    def read(self, request: RangeRequest) -> RangeResult:
        """Read a key or a range at the current revision or a retained one.

        Raises:
            RequestRefused: the revision is compacted or in the future.
        """
        return self._read(request, has_txn_written=False)

    def value(self, key: bytes) -> bytes | None:
        """Return the current value of a key, or `None` if it does not exist."""
        record = self._current_version(key)
        return None if record is None else record.value

    def leases(self) -> list[Lease]:
        """Return all leases, sorted by ID."""
        return [self._leases[id] for id in sorted(self._leases)]

    def lease(self, id: int) -> Lease | None:
        """Return the lease with this ID, or `None`."""
        return self._leases.get(id)

    def lease_keys(self, id: int) -> list[bytes]:
        """Return the keys attached to a lease, sorted."""
        return sorted(self._lease_keys.get(id, ()))

    def events_from(self, revision: int) -> list[KeyEvent]:
        """Return every event at or after a revision, in order.

        Raises:
            RequestRefused: the revision is compacted.
        """
        if revision < self.compacted_revision:
            raise RequestRefused(OUT_OF_RANGE, "mvcc: required revision has been compacted")
        start = bisect_left(self._events, revision, key=_EVENT_REVISION)
        return self._events[start:]

    @property
    def key_count(self) -> int:
        """Return the number of keys."""
        return len(self._live_keys)

    @property
    def lease_count(self) -> int:
        """Return the number of leases."""
        return len(self._leases)

    @property
    def history_event_count(self) -> int:
        """Return the number of retained events."""
        return len(self._events)

    def compaction_revision(self, events_max: int, max_bytes: int) -> int:
        """Return the compaction revision that fits the history within these limits, or 0 if it already fits."""
        retained_bytes = 0
        for count, event in enumerate(reversed(self._events)):
            retained_bytes += _size_bytes(event.record)
            if count >= events_max or retained_bytes > max_bytes:
                return event.record.mod_revision
        return 0

    # Writing

    def apply(self, operation: Operation) -> ApplyResult:
        """Apply one operation. Raises `RequestRefused`."""
        events: list[KeyEvent] = []
        result: Result
        match operation:
            case PutRequest():
                self._check_put(operation)
                result = self._put(operation, events)
            case DeleteRequest():
                _check_key(operation.key)
                result = self._delete(operation, events)
            case TxnRequest():
                _check_transaction(operation)
                branch = self._choose_branch(operation)
                self._check_branch(branch)
                result = self._run_branch(branch, events)
            case LeaseGrant():
                result = self._grant(operation)
            case LeaseRevoke():
                self._revoke(operation, events)
                result = None
            case Compact():
                self._compact(operation.revision)
                result = None
        if events:
            self.revision += 1
        return ApplyResult(result, self.revision, events)

    def discard_partial_change(self) -> None:
        """Rebuild the state from the history of the complete revisions, after an unexpected error in a write."""
        del self._events[bisect_left(self._events, self.revision + 1, key=_EVENT_REVISION) :]
        self.replace_with(self.from_snapshot(self.snapshot()))

    # Snapshots

    def snapshot(self) -> StateSnapshot:
        """Return a snapshot of the state. Later changes do not affect it."""
        base = [
            versions[0] for versions in self._versions.values() if versions[0].mod_revision < self.compacted_revision
        ]
        return StateSnapshot(
            self.revision, self.compacted_revision, self.leases(), base, [event.record for event in self._events]
        )

    @classmethod
    def from_snapshot(cls, snapshot: StateSnapshot) -> KeyValueState:
        """Create a state from a snapshot."""
        state = cls()
        state.revision, state.compacted_revision = snapshot.revision, snapshot.compacted_revision
        for lease in snapshot.leases:
            state._leases[lease.id], state._lease_keys[lease.id] = lease, set()
        for record in snapshot.base:
            state._versions[record.key] = [record]
        for record in snapshot.events:
            versions = state._versions.setdefault(record.key, [])
            previous = versions[-1] if versions and versions[-1].version else None
            versions.append(record)
            state._events.append(KeyEvent(record, previous))
            state.history_bytes += _size_bytes(record)
        state._all_keys = sorted(state._versions)
        state._live_keys = [key for key in state._all_keys if state._versions[key][-1].version]
        for key in state._live_keys:
            if lease_id := state._versions[key][-1].lease:
                state._lease_keys.setdefault(lease_id, set()).add(key)
        return state

    def replace_with(self, other: KeyValueState) -> None:
        """Adopt the contents of `other`, which must not be used afterwards. References to `self` stay valid."""
        self.__dict__.update(other.__dict__)

    # Mirroring another store

    def apply_mirrored(self, records: Sequence[KeyVersion]) -> list[KeyEvent]:
        """Apply the changes of one later revision of the mirrored store, and return their events.

        Raises:
            ValueError: a deleted key does not exist here, so this state has diverged from that store.
        """
        deleted_keys = [record.key for record in records if record.version == 0]
        # Validate first, so that watches never see a partial revision.
        for key, count in Counter(deleted_keys).items():
            if count > 1 or self._current_version(key) is None:
                raise ValueError(f"key {key[:80]!r} was deleted but does not exist")
        events: list[KeyEvent] = []
        for record in records:
            previous = self._current_version(record.key)
            if record.version == 0:
                del self._live_keys[bisect_left(self._live_keys, record.key)]
            elif previous is None:
                insort(self._live_keys, record.key)
            events.append(self._append(previous, record))
        self.revision = records[-1].mod_revision
        return events

    # Read helpers

    def _read(self, request: RangeRequest, *, has_txn_written: bool) -> RangeResult:
        """Read a range. If `has_txn_written` is set, `self.revision` is a historical revision."""
        self._check_revision(request.revision)
        is_current = request.revision == 0 or (request.revision == self.revision and not has_txn_written)
        if (
            is_current
            and request.sort_order == "NONE"
            and request.sort_target == "KEY"
            and not _has_revision_bounds(request)
        ):
            return self._read_current(request)
        records = list(self._records_at(request, 0 if is_current else request.revision))
        return _filter_sort_limit(records, request)

    def _current_version(self, key: bytes) -> KeyVersion | None:
        versions = self._versions.get(key)
        return versions[-1] if versions and versions[-1].version else None

    def _read_current(self, request: RangeRequest) -> RangeResult:
        if not request.range_end:
            record = self._current_version(request.key)
            records = [] if record is None or request.count_only else [_apply_keys_only(record, request)]
            return RangeResult(records, int(record is not None))
        low, high = _key_index_range(self._live_keys, request.key, request.range_end)
        if request.count_only:
            return RangeResult([], high - low)
        stop = min(high, low + request.limit) if request.limit > 0 else high
        records = [_apply_keys_only(self._versions[key][-1], request) for key in self._live_keys[low:stop]]
        return RangeResult(records, high - low, stop < high)

    def _records_at(self, request: RangeRequest, revision: int) -> Iterator[KeyVersion]:
        """Yield the records of a range at a revision, in key order. Revision 0 means the current state."""
        low, high = _key_index_range(self._all_keys, request.key, request.range_end)
        for key in self._all_keys[low:high]:
            versions = self._versions[key]
            position = len(versions)
            if revision:
                position = bisect_right(versions, revision, key=_RECORD_REVISION)
            if position and versions[position - 1].version:
                yield versions[position - 1]

    def _check_revision(self, revision: int) -> None:
        if revision > self.revision:
            raise RequestRefused(OUT_OF_RANGE, "mvcc: required revision is a future revision")
        if 0 < revision < self.compacted_revision:
            raise RequestRefused(OUT_OF_RANGE, "mvcc: required revision has been compacted")

    # Transactions: choose the branch, validate it, run it

    def _choose_branch(self, txn: TxnRequest) -> _Branch:
        succeeded = all(self._evaluate_clause(clause) for clause in txn.compare)
        steps = txn.success if succeeded else txn.failure
        return _Branch(
            succeeded, [self._choose_branch(step) if isinstance(step, TxnRequest) else step for step in steps]
        )

    def _evaluate_clause(self, clause: CompareClause) -> bool:
        low, high = _key_index_range(self._live_keys, clause.key, clause.range_end)
        records = [self._versions[key][-1] for key in self._live_keys[low:high]]
        if not records:
            # A missing key compares as all zeros, but fails every comparison of its value.
            return clause.target != "VALUE" and _satisfies_clause(KeyVersion(clause.key, b"", 0, 0, 0), clause)
        return all(_satisfies_clause(record, clause) for record in records)

    def _check_branch(self, branch: _Branch) -> None:
        for step in branch.steps:
            match step:
                case PutRequest():
                    self._check_put(step)
                case RangeRequest():
                    self._check_revision(step.revision)
                case _Branch():
                    self._check_branch(step)
                case DeleteRequest():
                    pass

    def _check_put(self, put: PutRequest) -> None:
        _check_key(put.key)
        if len(put.value) > VALUE_MAX_BYTES or len(put.key) > KEY_MAX_BYTES:
            raise RequestRefused(INVALID_ARGUMENT, "request is too large")
        if put.lease and not put.ignore_lease and put.lease not in self._leases:
            raise RequestRefused(NOT_FOUND, "requested lease not found")
        if put.ignore_value and put.value:
            raise RequestRefused(INVALID_ARGUMENT, "value is provided")
        if put.ignore_lease and put.lease:
            raise RequestRefused(INVALID_ARGUMENT, "lease is provided")
        if (put.ignore_value or put.ignore_lease) and self._current_version(put.key) is None:
            raise RequestRefused(INVALID_ARGUMENT, "key not found")

    def _run_branch(self, branch: _Branch, events: list[KeyEvent]) -> TxnResult:
        responses: list[RangeResult | PutResult | DeleteResult | TxnResult] = []
        for step in branch.steps:
            match step:
                case PutRequest():
                    responses.append(self._put(step, events))
                case DeleteRequest():
                    responses.append(self._delete(step, events))
                case RangeRequest():
                    responses.append(self._read(step, has_txn_written=bool(events)))
                case _Branch():
                    responses.append(self._run_branch(step, events))
        return TxnResult(branch.succeeded, responses)

    # Mutations. They run after validation, so they cannot fail halfway.

    def _put(self, put: PutRequest, events: list[KeyEvent]) -> PutResult:
        previous = self._current_version(put.key)
        revision = self.revision + 1
        record = KeyVersion(
            put.key,
            previous.value if put.ignore_value and previous else put.value,
            previous.create_revision if previous else revision,
            revision,
            previous.version + 1 if previous else 1,
            previous.lease if put.ignore_lease and previous else put.lease,
        )
        if previous is None:
            insort(self._live_keys, put.key)
        events.append(self._append(previous, record))
        return PutResult(previous if put.prev_kv else None)

    def _delete(self, request: DeleteRequest, events: list[KeyEvent]) -> DeleteResult:
        low, high = _key_index_range(self._live_keys, request.key, request.range_end)
        keys = self._live_keys[low:high]
        del self._live_keys[low:high]
        return DeleteResult([self._add_tombstone(key, events) for key in keys], request.prev_kv)

    def _add_tombstone(self, key: bytes, events: list[KeyEvent]) -> KeyVersion:
        previous = self._versions[key][-1]
        events.append(self._append(previous, KeyVersion(key, b"", 0, self.revision + 1, 0)))
        return previous

    def _append(self, previous: KeyVersion | None, record: KeyVersion) -> KeyEvent:
        """Add a version of a key and record its event. In a mirror, the key's lease may be unknown."""
        if previous is not None and previous.lease:
            self._lease_keys[previous.lease].discard(record.key)
        if record.lease:
            self._lease_keys.setdefault(record.lease, set()).add(record.key)
        if versions := self._versions.get(record.key):
            versions.append(record)
        else:
            self._versions[record.key] = [record]
            insort(self._all_keys, record.key)
        event = KeyEvent(record, previous)
        self._events.append(event)
        self.history_bytes += _size_bytes(record)
        return event

    def _grant(self, grant: LeaseGrant) -> LeaseResult:
        if grant.id in self._leases:
            raise RequestRefused(FAILED_PRECONDITION, "lease already exists")
        if grant.ttl_s > LEASE_TTL_MAX_S:
            raise RequestRefused(OUT_OF_RANGE, "too large lease TTL")
        if grant.id == 0 or grant.ttl_s <= 0:
            raise RequestRefused(INVALID_ARGUMENT, "a lease needs a nonzero ID and a positive TTL")
        self._leases[grant.id] = Lease(grant.id, grant.ttl_s)
        self._lease_keys[grant.id] = set()
        return LeaseResult(grant.id, grant.ttl_s)

    def _revoke(self, revoke: LeaseRevoke, events: list[KeyEvent]) -> None:
        if revoke.id not in self._leases:
            raise RequestRefused(NOT_FOUND, "requested lease not found")
        for key in sorted(self._lease_keys[revoke.id]):
            del self._live_keys[bisect_left(self._live_keys, key)]
            self._add_tombstone(key, events)
        del self._leases[revoke.id], self._lease_keys[revoke.id]

    def _compact(self, revision: int) -> None:
        if revision <= self.compacted_revision:
            raise RequestRefused(OUT_OF_RANGE, "mvcc: required revision has been compacted")
        if revision > self.revision:
            raise RequestRefused(OUT_OF_RANGE, "mvcc: required revision is a future revision")
        first_retained_index = bisect_left(self._events, revision, key=_EVENT_REVISION)
        dropped_events, self._events = self._events[:first_retained_index], self._events[first_retained_index:]
        self.history_bytes -= sum(_size_bytes(event.record) for event in dropped_events)
        self.compacted_revision = revision
        has_removed_keys = False
        for key in {event.record.key for event in dropped_events}:
            versions = self._versions[key]
            position = bisect_left(versions, revision, key=_RECORD_REVISION)
            retained_versions = versions[max(position - 1, 0) :]
            if position and not retained_versions[0].version:
                del retained_versions[0]
            if retained_versions:
                self._versions[key] = retained_versions
            else:
                del self._versions[key]
                has_removed_keys = True
        if has_removed_keys:
            self._all_keys = [key for key in self._all_keys if key in self._versions]


def _key_index_range(keys: list[bytes], start: bytes, end: bytes) -> tuple[int, int]:
    low = bisect_left(keys, start)
    if not end:
        return low, low + (low < len(keys) and keys[low] == start)
    high = len(keys) if end == b"\x00" else bisect_left(keys, end)
    return low, max(low, high)


def _size_bytes(record: KeyVersion) -> int:
    return len(record.key) + len(record.value) + 100


def _apply_keys_only(record: KeyVersion, request: RangeRequest) -> KeyVersion:
    if not request.keys_only:
        return record
    return KeyVersion(record.key, b"", record.create_revision, record.mod_revision, record.version, record.lease)


def _has_revision_bounds(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _is_within_revision_bounds(record: KeyVersion, request: RangeRequest) -> bool:
    return (
        record.mod_revision >= request.min_mod_revision
        and record.create_revision >= request.min_create_revision
        and (not request.max_mod_revision or record.mod_revision <= request.max_mod_revision)
        and (not request.max_create_revision or record.create_revision <= request.max_create_revision)
    )


def _filter_sort_limit(records: list[KeyVersion], request: RangeRequest) -> RangeResult:
    """Filter, sort and limit, in that order. As in etcd, the count is taken before filtering."""
    count = len(records)
    if request.count_only:
        return RangeResult([], count)
    if _has_revision_bounds(request):
        records = [record for record in records if _is_within_revision_bounds(record, request)]
    if request.sort_target != "KEY":
        records.sort(key=attrgetter(COMPARE_FIELDS[request.sort_target]))
    if request.sort_order == "DESCEND":
        records.reverse()
    page = records[: request.limit] if request.limit > 0 else records
    return RangeResult([_apply_keys_only(record, request) for record in page], count, len(page) < len(records))


def _satisfies_clause(record: KeyVersion, clause: CompareClause) -> bool:
    actual = getattr(record, COMPARE_FIELDS[clause.target])
    expected = clause.value if isinstance(clause.value, type(actual)) else type(actual)()
    order: int = (actual > expected) - (actual < expected)
    return {"EQUAL": order == 0, "NOT_EQUAL": order != 0, "GREATER": order > 0, "LESS": order < 0}[clause.result]


def _check_key(key: bytes) -> None:
    if not key:
        raise RequestRefused(INVALID_ARGUMENT, "key is not provided")


def _check_transaction(txn: TxnRequest, depth: int = 1) -> None:
    """Validate both branches of a transaction.

    Raises:
        RequestRefused: it has too many operations, is nested too deeply, has an empty key, or writes a key twice in one
            branch.
    """
    if max(len(txn.compare), len(txn.success), len(txn.failure)) > TXN_OPS_MAX or depth > TXN_DEPTH_MAX:
        raise RequestRefused(INVALID_ARGUMENT, "too many operations in txn request")
    for clause in txn.compare:
        _check_key(clause.key)
    for steps in (txn.success, txn.failure):
        _check_no_overlap(steps)
        for step in steps:
            if isinstance(step, TxnRequest):
                _check_transaction(step, depth + 1)
            else:
                _check_key(step.key)


def _check_no_overlap(steps: Iterable[TxnOp]) -> None:
    puts, deletes = list(_put_keys(steps)), list(_delete_requests(steps))
    has_duplicates = len(set(puts)) < len(puts)
    if has_duplicates or any(
        is_in_range(key, deletion.key, deletion.range_end) for key in puts for deletion in deletes
    ):
        raise RequestRefused(INVALID_ARGUMENT, "duplicate key given in txn request")


def _put_keys(steps: Iterable[TxnOp]) -> Iterator[bytes]:
    """Yield the keys that a branch puts. A key in both branches of a nested transaction is yielded once."""
    for step in steps:
        if isinstance(step, PutRequest):
            yield step.key
        elif isinstance(step, TxnRequest):
            yield from {*_put_keys(step.success), *_put_keys(step.failure)}


def _delete_requests(steps: Iterable[TxnOp]) -> Iterator[DeleteRequest]:
    for step in steps:
        if isinstance(step, DeleteRequest):
            yield step
        elif isinstance(step, TxnRequest):
            yield from (*_delete_requests(step.success), *_delete_requests(step.failure))
