"""Keeps what jobs write from steering the terminal of whoever reads it.

Colours pass. Whatever else steers a terminal (moves the cursor, sets its title, writes to the clipboard) is shown as
`less` shows it: `^[` for escape. Called at the start of each command; into a file or pipe everything goes as it is.
"""

from __future__ import annotations

import io
import re
import sys
from typing import TextIO

_RESET = "\x1b[0m"
_STEERING = re.compile(r"(\x1b\[[0-9;:]*m|\r(?=\n))|[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters (ECMA-48: C0, C1) but tab and newline; first what may pass: SGR (colours), CR before a newline."""


def escape_controls(text: str) -> str:
    """Return the text as a terminal may have it; colours end with their line."""
    shown = _STEERING.sub(lambda found: found[1] or _visible(found[0]), text)
    if "\x1b" not in shown:
        return shown
    return "\n".join(line + _RESET if "\x1b" in line else line for line in shown.split("\n"))


def _visible(control: str) -> str:
    return f"^{chr(ord(control) ^ 64)}" if control <= "\x7f" else f"\\x{ord(control):02x}"


class _SanitizedStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        return super().write(escape_controls(text))


def sanitize_stdio() -> None:
    """Make everything harmless that this program prints on a terminal from now on."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper) and not isinstance(stream, _SanitizedStream) and stream.isatty():
            stream.flush()
            raw = io.FileIO(stream.fileno(), "w", closefd=False)
            screen = _SanitizedStream(io.BufferedWriter(raw), stream.encoding, "replace", line_buffering=True)
            setattr(sys, name, screen)


def write_unescaped(stream: TextIO, text: str) -> None:
    """Write what is to steer the terminal: our own, with nothing of a job in it."""
    if isinstance(stream, _SanitizedStream):
        io.TextIOWrapper.write(stream, text)
    else:
        stream.write(text)
    stream.flush()
