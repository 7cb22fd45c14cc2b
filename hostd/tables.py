"""The store tables that hostd reads or writes."""

from __future__ import annotations

import discovery.tables
from discovery.kit.table import BackupPolicy, Owner, Table, TableCatalog
from hostd.types import PROBLEMS_PREFIX, Condition

CATALOG = TableCatalog(discovery.tables.CATALOG)

PROBLEMS = CATALOG.add(
    Table(PROBLEMS_PREFIX, list[Condition], owner=Owner.CLUSTER, backup=BackupPolicy.OMIT, is_derived=True)
)
"""The current conditions of each source, which `hostd doctor` and the alerts report."""
