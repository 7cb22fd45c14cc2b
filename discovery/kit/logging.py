"""Logging setup for daemons: one line per record on stderr, as `time level logger message`."""

from __future__ import annotations

import logging
import sys


def configure(level: int = logging.INFO) -> None:
    """Log to stderr with ISO 8601 timestamps in local time, and limit noisy libraries to warnings."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        logging.Formatter("%(asctime)s.%(msecs)03d %(levelname)s %(name)s %(message)s", "%Y-%m-%dT%H:%M:%S")
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level)
    for library_name in ("asyncssh", "pyroute2", "asyncio"):
        logging.getLogger(library_name).setLevel(logging.WARNING)
