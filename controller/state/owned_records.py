"""Find the records of an app or a deployment through the catalog, so that no code lists their prefixes."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from controller import tables
from controller.model.deployments import Deployment
from discovery.kit.table import Owner, Table
from discovery.types import Delete
from router.types import CertificateRecord, Route


def owning_app_id(table: Table[Any], name: str, record: object) -> str:
    """Return the ID of the app that a record belongs to, or an empty string. `record` is `None` if it is unreadable."""
    if table.owner is Owner.APP:
        return table.owner_id(name)
    if isinstance(record, Deployment):
        return record.app_id
    return record.owner if isinstance(record, Route | CertificateRecord) else ""


def owned_deletes(owner: Owner, owner_id: str, *, keep: Collection[Table[Any]] = ()) -> list[Delete]:
    """Build the writes that delete an owner's records, readable or not, from all tables except those in `keep`."""
    deletes = []
    for table in tables.CATALOG:
        if table.owner is owner and table not in keep:
            deletes += [Delete(table.key(owner_id)), Delete(table.key(owner_id + table.separator), is_prefix=True)]
    return deletes
