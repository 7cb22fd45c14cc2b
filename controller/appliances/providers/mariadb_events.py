"""Find positions in a MariaDB binary log. These functions block.

The format is in "Binlog Event Header" and "QUERY_EVENT" in MariaDB's replication protocol.
"""

from __future__ import annotations

import mmap
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_MAGIC_BYTES, _HEADER_BYTES = 4, 19
_QUERY_EVENT, _XID_EVENT, _GTID_EVENT = 2, 16, 162
_ALTER_TABLE = re.compile(rb"ALTER\s+(\w+\s+){0,2}TABLE\b", re.IGNORECASE)
_ALTER_DATABASE = re.compile(rb"ALTER\s+(DATABASE|SCHEMA)\b", re.IGNORECASE)
_VOLATILE_CALL = re.compile(rb"\b(UUID\w{0,6}|SYS_GUID|RAND|RANDOM_BYTES|SYSDATE)\s*\(", re.IGNORECASE)


class LogEvent(NamedTuple):
    """A statement or a commit. `ended_at` has whole seconds."""

    transaction_position: int
    ended_at: int
    is_replayable: bool
    alters_database: bool = False


def _events_in(path: Path) -> Iterator[LogEvent]:
    with _map(path) as log:
        position = transaction_position = _MAGIC_BYTES
        while position + _HEADER_BYTES + 8 <= len(log):
            event_at, kind, size_bytes, duration_s = struct.unpack_from("<IB4xI10xi", log, position)
            if size_bytes < _HEADER_BYTES:  # A crash can leave zeros.
                break
            if kind == _GTID_EVENT:
                transaction_position = position
            elif kind == _XID_EVENT:
                yield LogEvent(transaction_position, event_at, is_replayable=True)
            elif kind == _QUERY_EVENT:
                body = log[position : position + size_bytes]
                is_volatile = _ALTER_TABLE.search(body) and _VOLATILE_CALL.search(body)
                yield LogEvent(
                    transaction_position,
                    event_at + duration_s,
                    is_replayable=not is_volatile,
                    alters_database=bool(_ALTER_DATABASE.search(body)),
                )
            position += size_bytes


def position_at(path: Path, time_at: int) -> int:
    """Return the position of the first transaction that ended at or after a time, or else the size of the log.

    `--stop-datetime` uses the start time of DDL, and can stop between the two halves of `CREATE TABLE ... SELECT`.
    """
    positions = (event.transaction_position for event in _events_in(path) if event.ended_at >= time_at)
    return next(positions, path.stat().st_size)


def first_unreplayable(path: Path) -> LogEvent | None:
    """Return the first statement that may fill a column with random values. DDL is logged without its rows."""
    return next((event for event in _events_in(path) if not event.is_replayable), None)


def alter_database_positions(path: Path) -> list[int]:
    """Return the positions of the transactions that have an `ALTER DATABASE`, in ascending order."""
    return sorted({event.transaction_position for event in _events_in(path) if event.alters_database})


def opened_at(path: Path) -> int:
    """Return the time of a log's first event."""
    with path.open("rb") as file:
        return int.from_bytes(file.read(_MAGIC_BYTES + 4)[_MAGIC_BYTES:], "little")


def find_all(pattern: bytes, path: Path) -> list[tuple[bytes, ...]]:
    """Return the groups of each match in a file."""
    with _map(path) as text:
        return [match.groups() for match in re.finditer(pattern, text)]


def _map(path: Path) -> mmap.mmap:
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
