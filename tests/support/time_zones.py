"""The time zone names that an app's visitors send."""

from __future__ import annotations

import subprocess


def browser_time_zones() -> list[str]:
    """Return the names that V8 can report, in Chromium as in Node.js, and one that many settings files still have."""
    script = "Intl.supportedValuesOf('timeZone').join(' ')"
    return [*subprocess.check_output(["node", "--print", script], text=True).split(), "US/Eastern"]
