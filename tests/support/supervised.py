"""Run a component's background tasks as one coroutine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery.kit.supervisor import Supervisor, supervise


async def run_supervised(start: Callable[[Supervisor], object]) -> None:
    """Call `start` with a new supervisor, and run its tasks until cancelled."""
    async with supervise() as supervisor:
        start(supervisor)
        await asyncio.Event().wait()
