"""Choose the lines of a failed program's output that are worth quoting. All functions are pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

_PYTHON_FRAME = re.compile(r' +File "([^"]*)"')
_FRAME = re.compile(r"\s+(?:at \S|from \S+:\d+)")
"""A frame of Node.js, Java or Ruby."""
_LIBRARY_PATH = re.compile(r"site-packages/|/lib/python|<frozen |node_modules/|\bnode:|/gems/")
_EXCEPTION = re.compile(r"\s*(?:[a-z_][\w.]*\.)?(?:[A-Z]\w*)?(?:Error|Exception|ImproperlyConfigured)(?: \[\w+\])?: \S")
_WRAPPER_EXCEPTION = re.compile(r"HaltServer|Worker failed to boot")


def without_library_frames(lines: Sequence[str]) -> list[str]:
    """Omit blank lines, and the frames of a stack trace that are not in the app's own code."""
    kept, is_in_library_frame = [], False
    for line in lines:
        if frame := _PYTHON_FRAME.match(line):
            is_in_library_frame = bool(_LIBRARY_PATH.search(frame[1]))
        elif not line.startswith("    "):  # Python prints the source of a frame below it.
            is_in_library_frame = False
        if line.strip() and not is_in_library_frame and not (_FRAME.match(line) and _LIBRARY_PATH.search(line)):
            kept.append(line)
    return kept


def last_exception(lines: Sequence[str]) -> str:
    """Return the last line that states an exception, other than a server's report that the app has raised one."""
    matches = (line for line in reversed(lines) if _EXCEPTION.match(line) and not _WRAPPER_EXCEPTION.search(line))
    return next(matches, "").strip()
