"""Store a node's metrics history in SQLite, as one ring of slots for each resolution.

A slot holds the sums of one period, and is emptied when another period needs it. Nothing is deleted by age, so a clock
that jumps forward overwrites only the slots that are written while it is wrong. A clock that jumps back adds to periods
that already have sums. Their durations are summed too, so the averages remain correct.

Histograms have their own table, `latencies`, where a row's period shows whether it is outdated.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from discovery.wire import histogram
from discovery.wire.errors import Unavailable
from discovery.wire.histogram import LatencyCounts
from hostd.types.stats import HISTORY_POINT_COUNTS, NODE_SERIES, UsageSums

log = logging.getLogger(__name__)

SERIES_PER_SLOT_MAX = 1000
"""Bounds the file's size, however many apps come and go. The least active apps of a period are dropped."""
_COLUMNS = UsageSums.__struct_fields__[: len(UsageSums().scalars())]
_SETUP = f"""
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA wal_autocheckpoint = 100;
PRAGMA cache_size = -256;
CREATE TABLE IF NOT EXISTS points (
    step_s INTEGER, slot INTEGER, series TEXT, period INTEGER, {", ".join(f"{name} INTEGER" for name in _COLUMNS)},
    PRIMARY KEY (step_s, slot, series)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS latencies (
    step_s INTEGER, slot INTEGER, series TEXT, period INTEGER, counts BLOB, PRIMARY KEY (step_s, slot, series)
) WITHOUT ROWID;
"""
_IN_SLOT = "FROM points WHERE step_s = ?1 AND slot = ?2"
_ADD = f"""
INSERT INTO points VALUES (?, ?, ?, ?{", ?" * len(_COLUMNS)})
ON CONFLICT DO UPDATE SET {", ".join(f"{name} = {name} + excluded.{name}" for name in _COLUMNS)}
"""  # noqa: S608 — only constants are inserted
_TRIM = f"""
DELETE {_IN_SLOT} AND series IN (
    SELECT series {_IN_SLOT} ORDER BY series != ?3, request_count DESC, cpu_us DESC LIMIT -1 OFFSET ?4
)
"""
_COUNT = f"SELECT count(*) {_IN_SLOT} AND period = ?3"
_READ = f"SELECT {', '.join(_COLUMNS)} {_IN_SLOT} AND period = ?3 AND series = ?4"
_LATENCIES_IN_SLOT = "FROM latencies WHERE step_s = ?1 AND slot = ?2"
_ADD_LATENCIES = f"""
INSERT INTO latencies SELECT ?1, ?2, ?3, ?4, ?5 {_IN_SLOT} AND series = ?3
ON CONFLICT DO UPDATE SET counts = add_histograms(counts, excluded.counts)
"""
_TRIM_LATENCIES = f"DELETE {_LATENCIES_IN_SLOT} AND (period != ?3 OR series NOT IN (SELECT series {_IN_SLOT}))"
_READ_LATENCIES = f"SELECT counts {_LATENCIES_IN_SLOT} AND period = ?3 AND series = ?4"


def _decode_histogram(blob: bytes) -> LatencyCounts:
    try:
        return msgpack.decode(blob, type=LatencyCounts)
    except DecodeError:  # SQLite does not notice damage within a value.
        return ()


def _add_histograms(*blobs: bytes) -> bytes:
    return msgpack.encode(histogram.add(map(_decode_histogram, blobs)))


class HistoryDatabase:
    """The history file. Methods block, may be called from any thread, and raise `Unavailable`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.RLock()
        self._connection: sqlite3.Connection | None = None

    def add(self, timestamp: float, sample: Mapping[str, UsageSums]) -> None:
        """Add the sums of each series to the periods that contain `timestamp`. `NODE_SERIES` must be among them."""
        blobs = {name: msgpack.encode(sums.latency_counts) for name, sums in sample.items() if sums.latency_counts}
        with self._transaction() as connection:
            for step_s, slot_count in HISTORY_POINT_COUNTS.items():
                period = int(timestamp // step_s)
                slot = (step_s, period % slot_count)
                connection.execute(f"DELETE {_IN_SLOT} AND period != ?3", (*slot, period))
                connection.executemany(_ADD, [(*slot, name, period, *sums.scalars()) for name, sums in sample.items()])
                connection.execute(_TRIM, (*slot, NODE_SERIES, SERIES_PER_SLOT_MAX))
                connection.execute(_TRIM_LATENCIES, (*slot, period))
                connection.executemany(_ADD_LATENCIES, [(*slot, name, period, blob) for name, blob in blobs.items()])

    def series_count(self, timestamp: float) -> int:
        """Return the number of series in the fuller of the two latest periods of the longest step."""
        step_s = max(HISTORY_POINT_COUNTS)
        last_period = int(timestamp // step_s)
        keys = [(step_s, period % HISTORY_POINT_COUNTS[step_s], period) for period in (last_period - 1, last_period)]
        with self._transaction() as connection:
            return max(int(connection.execute(_COUNT, key).fetchone()[0]) for key in keys)

    def read(self, series: str, step_s: int, count: int, end_at: float) -> list[UsageSums | None]:
        """Return the `count` periods up to the one that contains `end_at`, with `None` where nothing was recorded.

        Each duration is the node's, because an app used nothing during the samples that omit it.
        """
        points: list[UsageSums | None] = []
        last_period = int(end_at // step_s)
        with self._transaction() as connection:
            for period in range(last_period - count + 1, last_period + 1):
                key = (step_s, period % HISTORY_POINT_COUNTS[step_s], period)
                if node_row := connection.execute(_READ, (*key, NODE_SERIES)).fetchone():
                    row = connection.execute(_READ, (*key, series)).fetchone() or ()
                    latency_row = connection.execute(_READ_LATENCIES, (*key, series)).fetchone()
                    counts = _decode_histogram(latency_row[0]) if latency_row else ()
                    points.append(replace(UsageSums(node_row[0], *row[1:]), latency_counts=counts))
                else:
                    points.append(None)
        return points

    def close(self) -> None:
        """Close the file. The next use opens it again."""
        with self._lock:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            is_set_up = False
            try:
                if self._connection is None:
                    self._connection = sqlite3.connect(self._path, check_same_thread=False)
                    self._connection.create_function("add_histograms", 2, _add_histograms)
                    self._connection.executescript(_SETUP)
                is_set_up = True
                with self._connection:
                    yield self._connection
            except sqlite3.Error as error:
                # Reopening would need free space, even to read. An incomplete setup must be repeated, however.
                if error.sqlite_errorname != "SQLITE_FULL" or not is_set_up:
                    self.close()
                if error.sqlite_errorname.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
                    self._delete()
                raise Unavailable(f"cannot use {self._path}: {error}", hint="run `hostd doctor`") from error

    def _delete(self) -> None:
        log.error("%s is corrupt; starting a new metrics history", self._path)
        try:
            for suffix in ("-wal", "-shm", ""):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        except OSError as error:
            log.warning("failed to delete %s: %s", self._path, error)
