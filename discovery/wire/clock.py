"""The one place that reads the clock, so that tests own the time."""

from __future__ import annotations

import time as _time

now_s = _time.time  # noqa: TID251 — this is the place
"""Returns the wall clock, in seconds since the epoch."""

monotonic_s = _time.monotonic
"""Returns a clock that never jumps, in seconds."""
