"""Parse the output of HAProxy's `show stat` command.

Source: HAProxy 2.6 management manual, section 9.1.
"""

from __future__ import annotations

import csv
from collections.abc import Collection


def parse_stats(response: str, columns: Collection[str]) -> dict[str, dict[str, int]]:
    """Return the numeric `columns` of each backend, by HAProxy's name for it. An empty value is 0.

    `response` may be the output of several commands. Error messages, frontends and servers are skipped.
    """
    backends = {}
    indexes: dict[str, int] = {}
    for row in csv.reader(response.splitlines()):
        if row[:1] == ["# pxname"]:
            indexes = {column: row.index(column) for column in columns}
        elif row[1:2] == ["BACKEND"]:
            backends[row[0]] = {column: int(row[index] or 0) for column, index in indexes.items()}
    return backends
