"""Log lines, searches and drains."""

from __future__ import annotations

import math
import operator
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Annotated, ClassVar, NamedTuple

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.fields import DECODE_ERRORS, decode_strict
from hostd.types.limits import MIB


def access_log_prefix(app_id: str) -> str:
    """Return the start of each line of an app's access log, which routers write to their standard output."""
    return f"access {app_id} "


LOG_DRAIN_PORTS = {"syslog+tls": 6514, "https": 443, "http": 80}
"""The URL schemes of log drains, with their default ports."""


class LogDrain(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver of an app's logs, or of all apps' logs if `app_id` is empty. `url` and `headers` are secret.

    A drain never changes. `ca_pem` replaces the host's trusted CAs if it is set.
    """

    id: str
    app_id: str
    url: str
    headers: dict[str, str] = {}
    ca_pem: str = ""

    def __repr__(self) -> str:
        return f"LogDrain(id={self.id!r})"


class LogDrainProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a drain on one node. `error` is empty unless the last attempt failed. Sizes are of raw output."""

    has_connected: bool = False
    error: str = ""
    sent_line_count: int = 0
    pending_bytes: int = 0
    dropped_bytes: int = 0


SHORT_LINE_LENGTH_MAX = 4000


class LogKey(NamedTuple):
    """A place in the merged log of several jobs. A timestamp alone sorts before all lines with that timestamp."""

    timestamp: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    job_id: str = ""
    sequence: int = 0


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a job's log.

    `stream` is 1 for stdout, 2 for stderr and 0 for hostd. `sequence` is the log position after the line. `timestamp`
    is in seconds since the epoch.
    """

    job_id: str
    sequence: int
    timestamp: float
    stream: int
    text: str
    labels: dict[str, str] = {}

    @property
    def key(self) -> LogKey:
        return LogKey(self.timestamp, self.job_id, self.sequence)

    def shortened(self) -> LogLine:
        """Replace the text beyond `SHORT_LINE_LENGTH_MAX` characters with a note."""
        if (excess := len(self.text) - SHORT_LINE_LENGTH_MAX) <= 0:
            return self
        return msgspec.structs.replace(self, text=f"{self.text[:-excess]} [{excess} more characters in `flynn log`]")


class LogPeriod(NamedTuple):
    """The log lines written from `since_ms` and before `until_ms`, in milliseconds since the epoch. 0 is no bound."""

    since_ms: int = 0
    until_ms: int = 0

    def query(self) -> dict[str, str]:
        """Return the query parameters that select this period. A server of release 1.0.0 ignores them."""
        return {name: str(time_ms) for name, time_ms in self._asdict().items() if time_ms}

    def includes(self, line: LogLine) -> bool:
        """Return whether a line is in the period. A warning without a job ID always is."""
        return not line.job_id or self.since_ms / 1000 <= line.timestamp < (self.until_ms / 1000 or math.inf)


ALL_TIME = LogPeriod()
LOG_BUFFER_MIN_BYTES = 16 * 1024
"""A line up to this size is never split, however small the buffer of a log stream is."""
LOG_TAIL_MAX_BYTES = 32 * MIB
LOG_TAIL_MIN_BYTES = MIB // 4
ALL_LOG_TAILS_MAX_BYTES = 96 * MIB
_LOG_LINE_OVERHEAD_BYTES = 464


class LogTail:
    """The last `line_count` lines of a log, or as many as fit into about `LOG_TAIL_MAX_BYTES` of memory.

    While the tails of this process exceed `ALL_LOG_TAILS_MAX_BYTES`, a growing one gets only `LOG_TAIL_MIN_BYTES`.
    The caller must close it.
    """

    _total_bytes: ClassVar[int] = 0

    def __init__(self, line_count: int) -> None:
        self._line_count = line_count
        self._lines: deque[LogLine] = deque()
        self._size_bytes = 0
        self._has_dropped = False

    def append(self, line: LogLine) -> None:
        """Add the newest line. A warning of another tail is replaced by this one's."""
        if not line.job_id:
            self._has_dropped = True
            return
        self._lines.append(line)
        self._resize(sys.getsizeof(line.text) + _LOG_LINE_OVERHEAD_BYTES)
        while len(self._lines) > self._line_count or (len(self._lines) > 1 and self._is_too_large()):
            self._resize(-sys.getsizeof(self._lines.popleft().text) - _LOG_LINE_OVERHEAD_BYTES)
            self._has_dropped = True

    def _is_too_large(self) -> bool:
        is_memory_short = LogTail._total_bytes > ALL_LOG_TAILS_MAX_BYTES
        return self._size_bytes > (LOG_TAIL_MIN_BYTES if is_memory_short else LOG_TAIL_MAX_BYTES)

    def _resize(self, change_bytes: int) -> None:
        self._size_bytes += change_bytes
        LogTail._total_bytes += change_bytes

    def close(self) -> None:
        """Drop the lines, and leave their memory to other tails."""
        self._lines.clear()
        self._resize(-self._size_bytes)

    def __iter__(self) -> Iterator[LogLine]:
        """Yield the lines. If some did not fit, a warning without a job ID comes first."""
        if self._has_dropped and 0 < len(self._lines) < self._line_count:
            text = f"Warning: only the last {len(self._lines)} lines fit into memory. Omit the count to get all lines."
            yield LogLine(job_id="", sequence=0, timestamp=self._lines[0].timestamp, stream=0, text=text)
        yield from self._lines


class LogSearch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A page of the lines that contain `text`, ignoring case. Empty fields match every line.

    With `since` (inclusive), the page has the oldest `limit` matches, and otherwise the newest. `before` is exclusive.
    """

    text: Annotated[str, msgspec.Meta(max_length=200)] = ""
    job_id: Annotated[str, msgspec.Meta(max_length=63)] = ""
    stream: Annotated[int, msgspec.Meta(ge=0, le=2)] | None = None
    since: LogKey | None = None
    before: LogKey | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 300

    @classmethod
    def from_json(cls, text: str) -> LogSearch:
        """Decode a search. Raises `Invalid`."""
        try:
            return decode_strict(text, cls)
        except DECODE_ERRORS as error:
            raise Invalid(f"invalid log search: {error}") from None

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()

    def matches_output(self, stream: int, text: str) -> bool:
        return self.stream in (None, stream) and self.text.casefold() in text.casefold()

    def matches(self, line: LogLine) -> bool:
        return (
            self.job_id in ("", line.job_id)
            and self.matches_output(line.stream, line.text)
            and (self.since is None or line.key >= self.since)
            and (self.before is None or line.key < self.before)
        )

    def page_of(self, matches: Sequence[LogLine]) -> list[LogLine]:
        """Return the matches that belong on the page, oldest first."""
        lines = sorted(matches, key=operator.attrgetter(*LogKey._fields))
        return lines[: self.limit] if self.since else lines[-self.limit :]
