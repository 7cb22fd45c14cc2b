"""The store tables of the discovery service."""

from __future__ import annotations

from discovery.kit.table import TableCatalog

CATALOG = TableCatalog()
