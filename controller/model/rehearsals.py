"""Rehearsals: trial deploys of a release on a temporary fork of its app."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from discovery.wire.limits import NameStr

REHEARSAL_KIND = "rehearsal"
"""The kind of the change of a `NewRehearsal`."""
DEFAULT_MAX_LOCK_S, MAX_LOCK_MAX_S = 2.0, 86400.0
REPORTED_TABLES_MAX, REPORTED_COLUMNS_MAX = 30, 10
OBSERVER_READY, OBSERVER_FINISHED = "observing", "finished"
"""The first and the last line of a lock observer's output. Each line between them is a `TableImpact` in JSON."""


class RehearsalRule(msgspec.Struct, frozen=True, kw_only=True):
    """Requires a rehearsal of an app's new code, in which no table is locked for longer than `max_lock_s`."""

    max_lock_s: Annotated[float, msgspec.Meta(gt=0, le=MAX_LOCK_MAX_S)] = DEFAULT_MAX_LOCK_S


class NewRehearsal(msgspec.Struct, frozen=True, kw_only=True):
    """A request to rehearse a release. Repeating its `request_id` returns the change of the first request."""

    release_id: NameStr
    request_id: NameStr = ""


class TableImpact(msgspec.Struct, frozen=True, kw_only=True):
    """What a migration did to a table that existed before it. `name` and `size_bytes` are from that time.

    `reads_blocked_s` and `writes_blocked_s` are the longest that one transaction held a lock that blocks them. A lock
    that blocks reads also blocks writes. `renamed_columns` maps old names to new ones. At most `REPORTED_COLUMNS_MAX`
    dropped and as many renamed columns are named, and `unnamed_column_count` counts the others.
    """

    name: str
    size_bytes: int
    reads_blocked_s: float = 0
    writes_blocked_s: float = 0
    is_rewritten: bool = False
    is_dropped: bool = False
    new_name: str | msgspec.UnsetType = msgspec.UNSET
    dropped_columns: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    renamed_columns: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    unnamed_column_count: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def breaks_old_code(self) -> bool:
        """Whether a name that the previous release may use is gone."""
        return bool(self.is_dropped or self.new_name or self.dropped_columns or self.renamed_columns)

    def describe(self) -> str:
        """Return a sentence without a period."""
        effects = ["rewritten"] if self.is_rewritten else ["dropped"] if self.is_dropped else []
        if self.new_name:
            effects.append(f"renamed to {self.new_name}")
        if self.reads_blocked_s:
            effects.append(f"locked against reads and writes for {self.reads_blocked_s:.2f} s")
        if self.writes_blocked_s > self.reads_blocked_s:
            effects.append(f"locked against writes for {self.writes_blocked_s:.2f} s")
        clauses = [f"was {' and '.join(effects)}"] if effects else []
        if dropped := self.dropped_columns:
            clauses.append(f"lost the column{'s' * (len(dropped) > 1)} {', '.join(dropped)}")
        clauses += [f"had the column {old} renamed to {new}" for old, new in (self.renamed_columns or {}).items()]
        if self.unnamed_column_count:
            clauses.append(f"had {self.unnamed_column_count} more dropped or renamed")
        return f"{self.name} ({self.size_bytes / 1024**2:,.1f} MiB) {', and '.join(clauses)}"


def worst_tables(tables: Iterable[TableImpact]) -> tuple[TableImpact, ...]:
    """Return the tables that a report lists, the longest lock first. Other locks give way to what breaks old code."""
    ordered = sorted(tables, key=lambda table: (-table.writes_blocked_s, -table.size_bytes, table.name))
    by_priority = ordered[:1] + sorted(ordered[1:], key=lambda table: not table.breaks_old_code)
    return tuple(sorted(by_priority[:REPORTED_TABLES_MAX], key=ordered.index))


class RehearsalReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the latest rehearsal of a release. It has passed unless it has an `error`.

    Attributes:
        migration_s: How long the release command or a compose project's tasks ran, or `None` if there are none.
        start_s: How long the processes took to start, or `None` if none did.
        tables: The result of `worst_tables`.
        observed, unobserved: The variables of the resources whose locks were and were not observed.
        error: One line, which does not quote the app.
        output: The end of the failed job's output, with masked secrets. It can quote rows, so it is given only to
            callers who may read secrets.
    """

    release_id: str
    release_number: int
    max_lock_s: float
    migration_s: float | None = None
    start_s: float | None = None
    tables: tuple[TableImpact, ...] = ()
    observed: tuple[str, ...] = ()
    unobserved: tuple[str, ...] = ()
    error: str = ""
    output: tuple[str, ...] = ()
    created_at: float = 0

    @property
    def longest_lock_s(self) -> float:
        return self.tables[0].writes_blocked_s if self.tables else 0

    def findings(self) -> list[str]:
        """Return what was measured, as sentences without periods."""
        lines = [] if self.migration_s is None else [f"The migration ran for {self.migration_s:.1f} s"]
        if self.start_s is not None:
            lines.append(f"The new release started in {self.start_s:.1f} s")
        lines += [f"Table {table.describe()}" for table in self.tables]
        if len(self.tables) == REPORTED_TABLES_MAX:
            lines.append(f"Only {REPORTED_TABLES_MAX} tables are listed")
        if any(table.breaks_old_code for table in self.tables):
            lines.append("Older code that uses a dropped or renamed name fails, during the deploy and after a rollback")
        if self.observed and not self.tables:
            lines.append("No existing table was seen to be locked, and none was rewritten or lost a column")
        if self.unobserved:
            lines.append(f"Locks are observed only in PostgreSQL, so not in {', '.join(self.unobserved)}")
        elif not self.observed:
            lines.append("No locks were observed, because the app has no PostgreSQL resource")
        return lines
