"""Wait for a condition with a deadline. Tests use these functions instead of sleeping."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from tests.support.virtual_time import VirtualTimeLoop
from vagrant.lab.timeouts import RETRIED_ERRORS, TIMEOUT_MULTIPLIER, wait_until

__all__ = ["TIMEOUT_MULTIPLIER", "async_wait_until", "wait_until"]


async def async_wait_until(description: str, probe: Callable[[], object], timeout_s: float = 30.0) -> Any:
    """Like `wait_until`, without blocking the event loop. `probe` may return an awaitable."""
    timeout_s *= TIMEOUT_MULTIPLIER
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    last_result: object = None
    while (elapsed_s := loop.time() - started_s) < timeout_s:
        try:
            last_result = probe()
            if inspect.isawaitable(last_result):
                last_result = await last_result
            if last_result:
                return last_result
        except RETRIED_ERRORS as error:
            last_result = error
        # On virtual time, the probes are the only cost of a long wait.
        await asyncio.sleep(min(max(0.01, elapsed_s / 4), 1.0) if isinstance(loop, VirtualTimeLoop) else 0.01)
    raise AssertionError(f"timed out after {timeout_s:g} s waiting until {description}; last result: {last_result!r}")
