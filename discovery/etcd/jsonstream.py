"""Split a stream of concatenated JSON objects, optionally separated by whitespace.

The streaming endpoints of etcd's gateway (`watch`, `lease/keepalive`) take several messages in one body, which may
arrive in arbitrary pieces. This module only finds the boundaries and does not validate the JSON.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from discovery.store.operations import INVALID_ARGUMENT, RequestRefused

MESSAGE_MAX_BYTES = 1024 * 1024
_WHITESPACE = b" \t\r\n"
_STRUCTURE_TOKENS = re.compile(rb'["{}]')
_STRING_TOKENS = re.compile(rb'["\\]')


class JsonSplitter:
    """An incremental splitter: `feed` it bytes, then `take` the complete objects."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        self._depth = 0
        self._in_string = False

    @property
    def has_partial_object(self) -> bool:
        """Whether an incomplete object is buffered."""
        return bool(self._buffer.strip(_WHITESPACE))

    def feed(self, raw: bytes) -> None:
        """Append received bytes."""
        self._buffer += raw

    def take(self) -> Iterator[bytes]:
        """Yield the complete objects. Raises `RequestRefused` if the data is too large or is not an object."""
        while (end := self._find_end()) is not None:
            message = bytes(self._buffer[:end])
            del self._buffer[:end]
            self._position = 0
            yield message
        if len(self._buffer) > MESSAGE_MAX_BYTES:
            raise RequestRefused(INVALID_ARGUMENT, "request is too large")

    def _find_end(self) -> int | None:
        """Resume scanning, and return the offset just past the first object if it is complete."""
        if not self._position:
            del self._buffer[: len(self._buffer) - len(self._buffer.lstrip(_WHITESPACE))]
            if self._buffer and self._buffer[:1] != b"{":
                raise RequestRefused(
                    INVALID_ARGUMENT, f"cannot parse the request: it begins with {bytes(self._buffer[:1])!r}"
                )
        while match := (_STRING_TOKENS if self._in_string else _STRUCTURE_TOKENS).search(self._buffer, self._position):
            self._position = match.end()
            token = match[0]
            if token == b"\\":
                if self._position == len(self._buffer):
                    self._position -= 1  # The escaped character has not arrived yet.
                    return None
                self._position += 1
            elif token == b'"':
                self._in_string = not self._in_string
            else:
                self._depth += 1 if token == b"{" else -1
                if self._depth == 0:
                    return self._position
        self._position = len(self._buffer)
        return None
