"""Wait for a condition with a deadline. Tests use these functions instead of sleeping."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

from vagrant.lab.timeouts import RETRIED_ERRORS, TIMEOUT_MULTIPLIER, wait_until

__all__ = ["TIMEOUT_MULTIPLIER", "async_wait_until", "wait_until"]


async def async_wait_until(description: str, probe: Callable[[], object], timeout_s: float = 30.0) -> Any:
    """Like `wait_until`, without blocking the event loop. `probe` may return an awaitable."""
    timeout_s *= TIMEOUT_MULTIPLIER
    deadline_s = time.monotonic() + timeout_s
    last_result: object = None
    while time.monotonic() < deadline_s:
        try:
            last_result = probe()
            if inspect.isawaitable(last_result):
                last_result = await last_result
            if last_result:
                return last_result
        except RETRIED_ERRORS as error:
            last_result = error
        await asyncio.sleep(0.01)
    raise AssertionError(f"timed out after {timeout_s:g} s waiting until {description}; last result: {last_result!r}")
