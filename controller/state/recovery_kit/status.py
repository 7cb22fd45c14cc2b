"""Wait for the leader to write the recovery kit."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.model.recovery_kit import KitStatus
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Unavailable

VERSION_TIMEOUT_S = 120.0
_VERSION_POLL_S = 0.2


async def wait_until_written(store: Store) -> None:
    """Have the leader write the current state to the kit. Raises `Unavailable` on timeout."""
    revision = await store.put(tables.KIT_REQUEST.key(), b"")
    deadline_s = clock.monotonic_s() + VERSION_TIMEOUT_S
    while (status := await tables.KIT_STATUS.get(store) or KitStatus()).revision < revision:
        if clock.monotonic_s() >= deadline_s:
            reason = status.error or f"the controller wrote no version within {VERSION_TIMEOUT_S:g} s"
            hint = "run `hostd doctor`, and then `hostd kit check`"
            raise Unavailable(f"the recovery kit is not current: {reason}", hint=hint)
        await asyncio.sleep(_VERSION_POLL_S)
