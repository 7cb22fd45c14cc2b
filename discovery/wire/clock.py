"""The only module that reads the clock, so that tests can control time."""

from __future__ import annotations

import time as _time

now_s = _time.time  # noqa: TID251 — the only permitted use
"""Returns the wall clock, in seconds since the epoch."""

monotonic_s = _time.monotonic
"""Returns a monotonic clock, in seconds."""
