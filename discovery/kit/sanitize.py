"""Prevent job output from controlling the user's terminal.

Colours are passed through. Other control sequences, which could move the cursor, set the title or write to the
clipboard, are shown in caret notation as `less` does (`^[` for escape). Output to a file or pipe is not changed.
"""

from __future__ import annotations

import io
import os
import re
import sys
from typing import TextIO

_SGR_RESET = "\x1b[0m"
_CONTROL_PATTERN = re.compile(r"(\x1b\[[0-9;:]*m|\r(?=\n))|[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Matches the C0 and C1 control characters of ECMA-48, except HT and LF.

Group 1 matches the allowed sequences: SGR (colours) and CR before LF.
"""


def escape_controls(text: str) -> str:
    """Escape control characters other than colours, and reset the colours at the end of each coloured line."""
    escaped_text = _CONTROL_PATTERN.sub(lambda match: match[1] or _caret_notation(match[0]), text)
    if "\x1b" not in escaped_text:
        return escaped_text
    return "\n".join(line + _SGR_RESET if "\x1b" in line else line for line in escaped_text.split("\n"))


def _caret_notation(control: str) -> str:
    return f"^{chr(ord(control) ^ 64)}" if control <= "\x7f" else f"\\x{ord(control):02x}"


class _SanitizedStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        return super().write(escape_controls(text))


def sanitize_stdio() -> None:
    """Apply `escape_controls` to all further output on stdout and stderr, if they are terminals."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper) and not isinstance(stream, _SanitizedStream) and stream.isatty():
            stream.flush()
            buffer = os.fdopen(stream.fileno(), "wb", closefd=False)  # Unlike `FileIO`, it supports Windows consoles.
            sanitized_stream = _SanitizedStream(buffer, stream.encoding, "replace", line_buffering=True)
            setattr(sys, name, sanitized_stream)


def write_unescaped(stream: TextIO, text: str) -> None:
    """Write trusted control sequences without escaping them. `text` must not contain job output."""
    if isinstance(stream, _SanitizedStream):
        io.TextIOWrapper.write(stream, text)
    else:
        stream.write(text)
    stream.flush()
