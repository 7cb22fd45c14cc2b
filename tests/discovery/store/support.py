"""Shared helpers for the tests in tests/discovery/store."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import strategies as st

from discovery.store.operations import CompareClause, DeleteRequest, PutRequest, RangeRequest, TxnRequest

KEYS = st.sampled_from([b"a", b"a/1", b"a/2", b"a/3", b"b", b"b/1", b"c", b"\xff", b"\xff\xff"])
RANGE_ENDS = st.sampled_from([b"", b"", b"\0", b"a0", b"a/3", b"b", b"c", b"\xff", b"\xff\xff\xff"])
VALUES = st.sampled_from([b"", b"1", b"2", b"v" * 100])
LEASES = st.sampled_from([0, 0, 0, 1, 2, 3])
SMALL_INTEGERS = st.integers(0, 40)
BOOLEANS = st.booleans()
PUTS = st.builds(
    PutRequest,
    key=KEYS,
    value=VALUES,
    lease=LEASES,
    prev_kv=BOOLEANS,
    ignore_value=st.sampled_from([False] * 5 + [True]),
    ignore_lease=st.sampled_from([False] * 5 + [True]),
)
DELETES = st.builds(DeleteRequest, key=KEYS, range_end=RANGE_ENDS, prev_kv=BOOLEANS)
RANGES = st.builds(
    RangeRequest,
    key=KEYS,
    range_end=RANGE_ENDS,
    limit=st.sampled_from([0, 0, 0, 1, 2]),
    revision=st.sampled_from([0, 0, 0, 1, 2, 2, 3, 6]),
    sort_order=st.sampled_from(["NONE", "ASCEND", "DESCEND"]),
    sort_target=st.sampled_from(["KEY", "VERSION", "CREATE", "MOD", "VALUE"]),
    keys_only=BOOLEANS,
    count_only=st.sampled_from([False] * 4 + [True]),
    min_mod_revision=st.just(0) | SMALL_INTEGERS,
    max_mod_revision=st.just(0) | SMALL_INTEGERS,
    min_create_revision=st.just(0) | SMALL_INTEGERS,
    max_create_revision=st.just(0) | SMALL_INTEGERS,
)
COMPARE_RESULTS = st.sampled_from(["EQUAL", "NOT_EQUAL", "GREATER", "LESS"])
CLAUSES = st.builds(
    CompareClause,
    key=KEYS,
    target=st.sampled_from(["VERSION", "CREATE", "MOD", "LEASE"]),
    result=COMPARE_RESULTS,
    value=SMALL_INTEGERS,
    range_end=RANGE_ENDS,
) | st.builds(
    CompareClause, key=KEYS, target=st.just("VALUE"), result=COMPARE_RESULTS, value=VALUES, range_end=RANGE_ENDS
)
FLAT_OPERATIONS = PUTS | DELETES | RANGES


def transactions(steps: st.SearchStrategy[object]) -> st.SearchStrategy[TxnRequest]:
    branch = st.lists(steps, max_size=4).map(tuple)
    return st.builds(TxnRequest, compare=st.lists(CLAUSES, max_size=3).map(tuple), success=branch, failure=branch)


def with_relative_revisions(step: Any, current_revision: int) -> Any:
    """Rewrite read revisions relative to `current_revision`: 1 is the next one, 2 the current, 3 the previous."""
    if isinstance(step, RangeRequest) and step.revision:
        return msgspec.structs.replace(step, revision=max(1, current_revision + 2 - step.revision))
    if isinstance(step, TxnRequest):
        success, failure = (
            tuple(with_relative_revisions(child, current_revision) for child in branch)
            for branch in (step.success, step.failure)
        )
        return msgspec.structs.replace(step, success=success, failure=failure)
    return step


TRANSACTIONS = transactions(FLAT_OPERATIONS | transactions(FLAT_OPERATIONS))
