"""Cancel a block when what it relies on, such as a lock, is lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager


@asynccontextmanager
async def interrupted_by(keep: Callable[[], Awaitable[None]], error: Exception) -> AsyncIterator[None]:
    """Run `keep` beside the block. If `keep` ends first, cancel the block and raise `error` in its place."""
    block = asyncio.timeout(None)

    async def keep_then_cancel() -> None:
        try:
            await keep()
        except Exception as cause:  # noqa: BLE001 — reported as the cause of `error`
            error.__cause__ = cause
        block.reschedule(0)

    keeper = asyncio.ensure_future(keep_then_cancel())  # A TaskGroup would wrap the block's error in a group.
    try:
        async with block:
            yield
    except TimeoutError:
        if block.expired():
            raise error from error.__cause__
        raise
    finally:
        keeper.cancel()
