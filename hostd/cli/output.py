"""How every command prints: JSON, tables, ages."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from discovery.wire import clock


def print_json(value: Any) -> None:
    print(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


def print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    table = [header, *rows]
    widths = [max(len(row[column]) for row in table) for column in range(len(header))]
    for row in table:
        print("  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)).rstrip())


def print_list(arguments: argparse.Namespace, found: Any, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print what was found as JSON if `--json` says so, else its rows as a table."""
    if arguments.json:
        print_json(found)
    else:
        print_table(header, rows)


def mebibytes(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:.1f} MiB"


def age(at: float) -> str:
    seconds = int(clock.now_s() - at) if at else -1
    if seconds < 0:
        return "-"
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= length:
            return f"{seconds // length}{unit}"
    return f"{seconds}s"
