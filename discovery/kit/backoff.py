"""Exponential backoff with jitter."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Backoff:
    """A delay that starts at `min_s` and doubles after each consecutive failure, up to `max_s`."""

    min_s: float = 0.25
    max_s: float = 15.0

    def delay_s(self, failure_count: int) -> float:
        """Return the delay after this many failures (at least 1). Jitter shortens it by up to a quarter."""
        delay_s = min(self.min_s * 2.0 ** min(failure_count - 1, 32), self.max_s)
        return delay_s * random.uniform(0.75, 1.0)  # noqa: S311 — not used for security


DEFAULT_BACKOFF = Backoff()
