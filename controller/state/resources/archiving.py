"""Ask a primary about its WAL, and find out whether a database's newest data can be restored."""

from __future__ import annotations

import asyncio
import contextlib
import secrets

from msgspec import UNSET

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.errors import ResourceNotReady
from controller.model.resources import Inventory, Resource
from controller.model.restore_points import PositionRequest
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.reports import current_history
from controller.state.resources.windows import ready_at
from discovery.client import Store

ANSWER_TIMEOUT_S = 5.0
ARCHIVE_TIMEOUT_S = 20.0
_CLOCK_SKEW_S = 60.0


async def ask_primary(
    store: Store, appliance_id: str, database: str, sender: str, *, archive_timeout_s: float = 0
) -> PositionRequest:
    """Return the answer to a request for the WAL position, which is also archived if `archive_timeout_s` is set.

    Raises `TimeoutError`. The next request of the same `sender` replaces one that is left behind.
    """
    table, name = tables.POSITION_REQUESTS, f"{appliance_id}/positions/{database}-{sender}"
    request = PositionRequest(token=secrets.token_hex(8), database=database, archives=bool(archive_timeout_s) or UNSET)
    await table.put(store, name, request)
    try:
        timeout = asyncio.timeout(archive_timeout_s or ANSWER_TIMEOUT_S)
        async with timeout, contextlib.aclosing(store.watch(table.key(name))) as events:
            while True:
                event = await anext(events)
                answer = table.decode(name, event.value) if event.value else request
                if answer.token == request.token and answer.is_answered:
                    return answer
    finally:
        await table.delete(store, name)


async def archive_now(store: Store, inventory: Inventory, resource: Resource, timeout_s: float) -> str:
    """Have a server with WAL archive all its commits. Return why that has failed, or an empty string."""
    if not find_provider(resource.provider).has_wal_positions:
        return ""
    appliance_id = inventory.appliances[resource.appliance].id
    try:
        answer = await ask_primary(store, appliance_id, resource.database.name, "archive", archive_timeout_s=timeout_s)
    except TimeoutError:
        return f"its server did not archive it within {timeout_s:g} s"
    return answer.error


async def require_restorable(store: Store, inventory: Inventory, copy: Resource) -> None:
    """Raise `ResourceNotReady` unless a finished copy can be restored from its own backups.

    The error's detail `is_failing` is false while a backup is only in progress.
    """
    appliance = inventory.appliances[copy.appliance]
    if appliance.is_disposable or copy.is_cache:
        return
    history = current_history(appliance, status := await InventoryStore(store).status(appliance.id))
    # A dedicated server is asked for a full backup once it has been filled.
    is_requested = history.request != appliance.backup_request or history.is_request_failed
    if not history.backups or (is_requested and not appliance.is_shared):
        error = history.error if status.has_primary else "its server has no primary"
    elif not appliance.is_shared or history.restorable_until_at > ready_at(copy) + _CLOCK_SKEW_S:
        return
    elif not (error := await archive_now(store, inventory, copy, ARCHIVE_TIMEOUT_S)):
        return
    raise ResourceNotReady(
        f"{copy.name} is not backed up yet" + (f": {error}" if error else ""),
        hint="the app switches only to data that can be restored; to do without, remove its current resource first",
        is_failing=bool(error),
    )
