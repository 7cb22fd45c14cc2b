"""Format lists, sizes, durations and references to guides for people.

The builder imports this, so it uses only the standard library.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

DURATION_UNITS_S = {"d": 86400, "h": 3600, "m": 60, "s": 1}
GUIDE_REFERENCE = re.compile(
    r'(?P<title>(?:"(?P<section>[^"\n]{1,80})" in )?the guide (?P<name>[a-z][a-z/-]{0,60})) '
    r"\(in the dashboard, or `hostd guide (?P=name)` on a node\)"
)
"""Finds the results of `guide_reference`, so that the dashboard can show a link instead."""


def guide_reference(name: str, section: str = "") -> str:
    """Return the words with which a message refers to a guide, or to one of its sections. They can follow "See".

    `name` is that of the Markdown file without its suffix, and `section` is the exact text of a heading.
    """
    title = f'"{section}" in the guide {name}' if section else f"the guide {name}"
    return f"{title} (in the dashboard, or `hostd guide {name}` on a node)"


def heading_anchor(heading: str) -> str:
    """Return the anchor of a heading in a guide. It is the one that GitHub generates, so links work in both places."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def join_first(items: Sequence[object], shown_max: int) -> str:
    """Return `a, b, c and 2 more`."""
    rest = f" and {len(items) - shown_max} more" if len(items) > shown_max else ""
    return ", ".join(map(str, items[:shown_max])) + rest


def format_bytes(size_bytes: float) -> str:
    """Format an approximate size, such as `1.5 GiB` or `52 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{round(size_bytes, 1 if size_bytes < 10 else 0):g} {unit}"
        size_bytes /= 1024
    return f"{round(size_bytes, 1):g} TiB"


def format_bytes_short(size_bytes: float) -> str:
    """Format an approximate size for a narrow column, such as `5.2M` or `150M`. Units are powers of 1024."""
    for unit in "BKMGT":
        if size_bytes < 1000 or unit == "T":
            break
        size_bytes /= 1024
    return f"{size_bytes:.0f}{unit}" if unit == "B" or size_bytes >= 100 else f"{size_bytes:.1f}{unit}"


def in_largest_unit(duration_s: float, count_min: int = 1) -> tuple[int, str]:
    """Round a duration down to the largest of `DURATION_UNITS_S` that it holds `count_min` times, as in `(3, "h")`."""
    unit = next((unit for unit, unit_s in DURATION_UNITS_S.items() if duration_s >= count_min * unit_s), "s")
    return int(max(0, duration_s) // DURATION_UNITS_S[unit]), unit
