"""Format command output: JSON, tables, sizes and ages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from discovery import clock
from hostd.types.limits import MIB


def print_json(value: object) -> None:
    """Print a value as indented JSON."""
    print(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


def print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table with left-aligned columns."""
    table = [header, *rows]
    widths = [max(len(row[column]) for row in table) for column in range(len(header))]
    for row in table:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def print_list(items: object, header: Sequence[str], rows: Iterable[Sequence[str]], *, as_json: bool) -> None:
    """Print `items` as JSON, or `rows` as a table."""
    if as_json:
        print_json(items)
    else:
        print_table(header, rows)


def format_mib(size_bytes: int) -> str:
    """Format a size in MiB, with one decimal place."""
    return f"{size_bytes / MIB:.1f} MiB"


def format_age(timestamp_s: float) -> str:
    """Format the time since a Unix timestamp in its largest unit. Returns `-` if it is 0 or in the future."""
    age_s = int(clock.now_s() - timestamp_s) if timestamp_s else -1
    if age_s < 0:
        return "-"
    for unit, unit_s in (("d", 86400), ("h", 3600), ("m", 60)):
        if age_s >= unit_s:
            return f"{age_s // unit_s}{unit}"
    return f"{age_s}s"
