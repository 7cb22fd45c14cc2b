"""Choose the lines of a failed program's output that are worth quoting. All functions are pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

_COLOR = re.compile(r"\x1b\[[\d;]{0,20}m")
_FRAMES_MAX = 2
_PYTHON_FRAME = re.compile(r' +File "([^"]*)"')
_FRAME = re.compile(r"\s+(?:at \S|from \S+:\d+)")
"""A frame of Node.js, Java or Ruby."""
_LIBRARY_PATH = re.compile(r"site-packages/|/lib/python|^<|node_modules/|\bnode:|/gems/")
_EXCEPTION = re.compile(r"\s*(?:[a-z_][\w.]*\.)?(?:[A-Z]\w*)?(?:Error|Exception|ImproperlyConfigured)(?: \[\w+\])?: \S")
_WRAPPER_EXCEPTION = re.compile(r"HaltServer|Worker failed to boot|ERR_HTTP_HEADERS_SENT")


def without_library_frames(lines: Sequence[str]) -> list[str]:
    """Omit blank lines, colors, and the frames of a stack trace that are not in the app's own code.

    A trace that begins with the innermost frame keeps only two, because a bundle has the libraries' code too.
    """
    kept, is_in_library_frame, frame_count = [], False, 0
    for line in (_COLOR.sub("", line) for line in lines):
        if frame := _PYTHON_FRAME.match(line):
            is_in_library_frame = bool(_LIBRARY_PATH.search(frame[1]))
        elif not line.startswith("    "):  # Python prints the source of a frame below it.
            is_in_library_frame = False
        if not _FRAME.match(line):
            frame_count = 0
        elif _LIBRARY_PATH.search(line) or frame_count == _FRAMES_MAX:
            continue
        else:
            frame_count += 1
        if line.strip() and not is_in_library_frame:
            kept.append(line)
    return kept


def last_exception(lines: Sequence[str]) -> str:
    """Return the last line that states an exception, other than a server's report that the app has raised one."""
    plain_lines = (_COLOR.sub("", line) for line in reversed(lines))
    matches = (line for line in plain_lines if _EXCEPTION.match(line) and not _WRAPPER_EXCEPTION.search(line))
    return next(matches, "").strip()
