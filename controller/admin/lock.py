"""Keep administrative commands from running at the same time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from controller.admin.rootcommand import print_line
from discovery import clock
from discovery.client import Store
from discovery.errors import TransactionFailed
from discovery.wire.errors import Conflict, ServiceError

LOCK_TTL_S = 20
_POLL_INTERVAL_S = 0.5


@contextlib.asynccontextmanager
async def hold_lock(store: Store, key: str, owner: bytes, conflict_message: str) -> AsyncIterator[None]:
    """Keep `owner` at `key` under a lease. Raises `Conflict` if a running command holds the key.

    The lease can expire during a partition, so the caller must check the key before each phase.
    """
    deadline_s = clock.monotonic_s() + 1.5 * LOCK_TTL_S
    if await store.get(key):
        print_line("Waiting for the lock of an earlier command to expire")
    while await store.get(key) and clock.monotonic_s() < deadline_s:
        await asyncio.sleep(_POLL_INTERVAL_S)
    lease = await store.lease_grant(LOCK_TTL_S)
    try:
        await store.create(key, owner, lease=lease)
    except TransactionFailed:
        raise Conflict(conflict_message, hint="wait until it has finished") from None

    async def renew() -> None:
        while True:
            await asyncio.sleep(LOCK_TTL_S / 5)
            with contextlib.suppress(ServiceError):
                await store.lease_keep_alive(lease)

    renew_task = asyncio.ensure_future(renew())  # a TaskGroup would wrap the caller's error in an ExceptionGroup
    try:
        yield
    finally:
        renew_task.cancel()
        with contextlib.suppress(ServiceError):
            await store.lease_revoke(lease)
