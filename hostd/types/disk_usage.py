"""What uses the disk of a node, and what a cleanup has removed."""

from __future__ import annotations

import msgspec


class DiskUsageEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The disk space used by one kind of object, and how much of it garbage collection would free now."""

    kind: str
    count: int
    size_bytes: int
    reclaimable_bytes: int = 0


class RemovedObject(msgspec.Struct, frozen=True, kw_only=True):
    """An object that garbage collection removed, and the disk space that it used."""

    kind: str
    name: str
    size_bytes: int
