"""Check that revisions are consistent with real time across all keys.

Every change must have a unique revision. A request must not observe an older revision than a response that preceded it.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from tests.discovery.crash.checkers.history import ClientOperation


def check_revisions(history: Iterable[ClientOperation]) -> list[str]:
    """Return the violations. Operations without a revision are ignored."""
    successful = sorted((o for o in history if o.outcome == "ok" and o.revision), key=lambda o: o.start_s)
    return [*_duplicate_revisions(successful), *_stale_revisions(successful)]


def has_created_revision(operation: ClientOperation) -> bool:
    """Return whether a successful operation created a revision."""
    if operation.kind == "cas":
        return operation.succeeded
    if operation.kind == "delete":
        return operation.observed is None or operation.observed.version != 0
    return operation.kind == "put"


def _duplicate_revisions(successful: list[ClientOperation]) -> list[str]:
    by_revision: dict[int, ClientOperation] = {}
    violations = []
    for operation in successful:
        if has_created_revision(operation):
            other = by_revision.setdefault(operation.revision, operation)
            if other is not operation:
                violations.append(f"revision {operation.revision} was assigned twice: {other} and {operation}")
    return violations


def _stale_revisions(successful: list[ClientOperation]) -> list[str]:
    """Find stale revisions by sweeping in start order and tracking the newest completed operation."""
    violations: list[str] = []
    end_times = [(operation.end_s, number) for number, operation in enumerate(successful)]
    heapq.heapify(end_times)
    newest: ClientOperation | None = None
    for operation in successful:
        while end_times and end_times[0][0] < operation.start_s:
            completed_operation = successful[heapq.heappop(end_times)[1]]
            if newest is None or completed_operation.revision > newest.revision:
                newest = completed_operation
        if newest is None:
            continue
        is_stale = (
            operation.revision <= newest.revision
            if has_created_revision(operation)
            else operation.revision < newest.revision
        )
        if is_stale:
            violations.append(
                f"revision {operation.revision} was observed after {newest.revision}: {operation} after {newest}"
            )
    return violations
