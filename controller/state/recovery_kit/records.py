"""Decide which keys of the store a recovery kit holds.

The decision needs only the key, so it is cheap enough for every change. A restore then selects among these records as
`hostd backup` does among those of the store.
"""

from __future__ import annotations

from controller import tables
from discovery.kit.table import OMIT
from hostd.tables import CLUSTER_VERSION, PROBLEMS

ROTATION_KEY = PROBLEMS.key("rotation")
"""It exists while `hostd rotate` is unfinished."""
_EXTRA_TABLES = (
    tables.TRASH,
    tables.TOMBSTONES,
    tables.VOLUME_BACKUPS,
    tables.BACKUP_HISTORIES,
    tables.BACKUP_WINDOWS,
    tables.HISTORIES,
    tables.RESTORE_POINTS,
    tables.CHANGES,
    tables.BUCKET,
    tables.RECOVERY_KIT,
    CLUSTER_VERSION,
)
"""The tables that a backup file omits, but that a restore needs to select records and to find the data."""


def is_in_kit(key: str) -> bool:
    """Return whether the kit holds a key, provided that it has no lease."""
    table = tables.CATALOG.table_of(key)
    return table is None or table.backup is not OMIT or table in _EXTRA_TABLES or key == ROTATION_KEY
