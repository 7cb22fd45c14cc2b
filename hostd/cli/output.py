"""Format command output: JSON, sizes and ages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from discovery import clock
from discovery.kit.cli import print_table
from discovery.text import in_largest_unit
from hostd.types.limits import MIB


def print_json(value: object) -> None:
    """Print a value as indented JSON."""
    print(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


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
    count, unit = in_largest_unit(age_s)
    return f"{count}{unit}"
