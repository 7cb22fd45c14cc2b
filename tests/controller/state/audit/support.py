"""Shared helpers for the tests in tests/controller/state/audit."""

from __future__ import annotations

import math

from controller.model.audit import AuditEntry
from controller.state.audit import storage
from discovery.client import Store


async def read_all(store: Store, limit: int = 1000) -> list[AuditEntry]:
    entries: list[AuditEntry] = []
    cursor = str(math.inf)
    while cursor:
        page = await storage.read_page(store, lambda _: True, limit, before=float(cursor))
        entries, cursor = entries + page.entries, page.next_cursor
    return entries
