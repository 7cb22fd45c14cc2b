"""What MariaDB's dumps and binary logs in a repository can restore. Nothing here performs I/O.

A *chain* is the logs of one volume. They are named `CHAIN.NUMBER`, with a random ID and consecutive numbers. A dump is
tagged with the log that was open when it began. A *batch* is a snapshot of consecutive logs. A *span* is the dumps that
the same batches connect. `mariadb-binlog` skips a missing log without a message, so the numbers are checked here.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from controller.appliances.providers.restic import ResticSnapshot
from controller.model.errors import EngineFailed
from controller.model.resources import RecoveryWindow, format_time

LOG_KIND = "log"


class LogName(NamedTuple):
    """The name of a binary log. A dump of release 1.0.0 has an empty one."""

    chain: str
    number: int

    @classmethod
    def parse(cls, text: str) -> LogName:
        chain, _, number = text.partition(".")
        return cls(chain, int(number or 0))

    @property
    def next(self) -> LogName:
        return LogName(self.chain, self.number + 1)

    def __str__(self) -> str:
        return f"{self.chain}.{self.number:06}"


@dataclass(frozen=True)
class LogBatch:
    """The logs from `first` to `last`. With those before them, they have every commit up to `until_at`."""

    snapshot: ResticSnapshot
    first: LogName
    last: LogName
    until_at: float


@dataclass(frozen=True)
class LogSpan:
    """Dumps and the batches after the first of them, oldest first. `end` is the first log that the batches lack.

    `has_gap` is set if the chain went on after `end`. Dumps without a log form spans without batches.
    """

    dumps: list[ResticSnapshot]
    batches: list[LogBatch]
    end: LogName
    has_gap: bool

    @property
    def until_at(self) -> float:
        """The last time that it is known to restore."""
        return self.at_least_first_dump(self.batches[-1].until_at if self.batches else 0)

    @property
    def replay_bytes(self) -> int:
        """The size of the batches after its last dump."""
        return sum(item.snapshot.backup.size_bytes for item in self.batches if item.first > first_log(self.dumps[-1]))

    def at_least_first_dump(self, time_at: float) -> float:
        """Return a time, or if that is too early, the whole second that selects the first dump without any log."""
        return max(time_at, math.ceil(self.dumps[0].time.timestamp()))

    def window(self, repository: str) -> RecoveryWindow:
        first_at = self.dumps[0].backup.finished_at
        return RecoveryWindow(repository, first_at, max(first_at, self.until_at) if self.end.chain else 0)

    def failure(self, reason: str, works_at: float) -> EngineFailed:
        """Return the error for a log that cannot be replayed."""
        last_time = format_time(self.at_least_first_dump(works_at))
        return EngineFailed(reason, hint=f"the last time that can be restored before it is {last_time}")

    def plan(self, target_at: float) -> tuple[ResticSnapshot, list[LogBatch]]:
        """Return the dump to load and the batches to replay. `target_at` is infinite for the newest state.

        A time before the first dump has been complete for a second gives that dump alone. A time after the end of the
        chain gives its end. Raises `EngineFailed` for a time after a gap.
        """
        if not self.end.chain:
            return [dump for dump in self.dumps if dump.time.timestamp() <= target_at][-1], []
        complete = [dump for dump in self.dumps if dump.backup.finished_at + 1 <= target_at]
        if not complete:
            return self.dumps[0], []
        if self.has_gap and target_at > self.until_at:
            raise self.failure(f"the backups have a gap: binary log {self.end} is missing", self.until_at)
        batches = []
        for batch in self.batches:
            if batch.last >= first_log(complete[-1]):
                batches.append(batch)
                if batch.until_at >= target_at:
                    break
        return complete[-1], batches


def first_log(dump: ResticSnapshot) -> LogName:
    """Return the oldest log that may have commits which a dump lacks."""
    return LogName.parse(dump.tag("log"))


def dumps_in(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the snapshots that are not batches."""
    return [snapshot for snapshot in snapshots if snapshot.tag("kind") != LOG_KIND]


def batches_in(snapshots: Sequence[ResticSnapshot]) -> list[LogBatch]:
    """Return the batches in the order of their logs, without those that a later one of the same generation contains."""
    batches = [
        LogBatch(item, LogName.parse(item.tag("first")), LogName.parse(item.tag("last")), float(item.tag("until")))
        for item in snapshots
        if item.tag("kind") == LOG_KIND
    ]
    batches.sort(key=lambda batch: (batch.first, batch.last))
    return list({(batch.first, batch.snapshot.generation): batch for batch in batches}.values())


def spans_in(snapshots: Sequence[ResticSnapshot]) -> list[LogSpan]:
    """Return the spans of a repository, oldest first."""
    dumps, batches = dumps_in(snapshots), batches_in(snapshots)
    known_logs = [*map(first_log, dumps), *(batch.first for batch in batches)]
    spans: list[LogSpan] = []
    for dump in dumps:
        end, following = first_log(dump), []
        for batch in batches:
            if batch.first <= end <= batch.last:
                end = batch.last.next
                following.append(batch)
        if spans and spans[-1].end == end:
            spans[-1].dumps.append(dump)
        else:
            has_gap = any(log.chain == end.chain and log > end for log in known_logs)
            spans.append(LogSpan([dump], following, end, has_gap))
    return spans


def unneeded_logs(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the batches that others contain, or that precede all dumps of their chain."""
    starts = [first_log(dump) for dump in dumps_in(snapshots)]
    needed_ids = {
        batch.snapshot.id
        for batch in batches_in(snapshots)
        if any(start.chain == batch.last.chain and start <= batch.last for start in starts)
    }
    return [item for item in snapshots if item.tag("kind") == LOG_KIND and item.id not in needed_ids]
