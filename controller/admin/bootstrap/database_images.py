"""Have the images of existing database servers rebuilt after an update that has changed their recipes.

An update gives these servers the platform's new code, but otherwise leaves their Debian packages as they are.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from controller import tables
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact

_CHANGED_IMAGES = ("mariadb", "postgres", "postgres-extensions")
_DONE_MARKER = "database-images-1-2"
"""Release 1.2 has added time zone names to those images. A later change of a recipe needs a new name here."""


async def request_rebuilds(store: Store) -> None:
    """Request what `flynn resource update` does, once per cluster, for the changed images that it has built.

    The controller's leader then builds them, and restarts the members one at a time. If a build fails, the servers keep
    their image, and the problem `database-image` says so.
    """

    async def request(transaction: Transaction) -> None:
        if await transaction.exists(tables.BOOTSTRAP_OUTPUTS, _DONE_MARKER):
            return
        await transaction.put(tables.BOOTSTRAP_OUTPUTS, _DONE_MARKER, {})
        for name in _CHANGED_IMAGES:
            status = await transaction.get(tables.APPLIANCE_IMAGES, name)
            if status and status.artifact_id:
                await transaction.put(
                    tables.APPLIANCE_IMAGES, name, replace(status, is_update_requested=True, error="")
                )

    with suppress(RecordUnreadable):  # It must not fail the update. The record check reports it.
        await transact(store, request)
