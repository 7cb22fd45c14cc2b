"""Shared helpers for the tests in tests/controller/appliances."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any


@contextlib.asynccontextmanager
async def in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `work` during the block. Its first virtual second has passed on entry."""
    async with asyncio.TaskGroup() as group:
        running = group.create_task(work)
        await asyncio.sleep(1)
        yield
        running.cancel()
