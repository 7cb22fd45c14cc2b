"""Observers of an event in this process. One that fails does not keep the others from being notified.

`machine`, `member` and `mirror` have one `Listeners` for each event; the parts of the daemon listen.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Generic, TypeVar

log = logging.getLogger(__name__)

T = TypeVar("T")


class Listeners(Generic[T]):
    """The callbacks for one event. Call the instance with a callback to register it."""

    def __init__(self) -> None:
        self._listeners: list[Callable[[T], object]] = []

    def __call__(self, listener: Callable[[T], object], /) -> None:
        self._listeners.append(listener)

    def notify(self, event: T) -> None:
        """Call every listener. An exception is logged and does not affect the other listeners."""
        for listener in self._listeners:
            try:
                listener(event)
            except Exception:  # The event has already happened, so the remaining listeners must still run.
                log.exception("event listener failed")
