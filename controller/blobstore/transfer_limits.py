"""Limit the resources that clients can consume: memory for transfers, and disk space for each app's new blobs."""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from controller.blobstore.errors import QuotaExceeded
from discovery import clock
from hostd.types.limits import MIB

log = logging.getLogger(__name__)

QUOTA_WINDOW_S = 3 * 3600.0
"""The quota period. It exceeds the retention of unused blobs, so it also covers blobs awaiting garbage collection."""


class TransferPool:
    """Limit concurrent transfers to `transfers_max`, and disconnect any that makes no progress for `stall_timeout_s`.

    Each transfer buffers a few chunks, so this limits the memory in use. Waiting clients buffer nothing.
    """

    def __init__(self, transfers_max: int, stall_timeout_s: float) -> None:
        self._slots = asyncio.Semaphore(transfers_max)
        self._stall_timeout_s = stall_timeout_s

    @asynccontextmanager
    async def slot(self, transport: asyncio.Transport) -> AsyncIterator[Callable[[], None]]:
        """Wait for a slot, and yield the function that reports progress. Raises `ConnectionError` after a stall."""
        loop = asyncio.get_running_loop()
        async with self._slots:
            try:
                async with asyncio.timeout(self._stall_timeout_s) as deadline:
                    yield lambda: deadline.reschedule(loop.time() + self._stall_timeout_s)
            except TimeoutError as error:
                log.info(
                    "disconnecting %s: no progress in %g s", transport.get_extra_info("peername"), self._stall_timeout_s
                )
                _reset(transport)
                raise ConnectionAbortedError("the transfer stalled") from error


def _reset(transport: asyncio.Transport) -> None:
    """Close with a TCP reset, so that the kernel drops unsent data too (SO_LINGER in socket(7))."""
    if (sock := transport.get_extra_info("socket")) is not None:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()


class AppQuotas:
    """Limit the bytes of slugs and git bundles that each app stores through one instance in `QUOTA_WINDOW_S`."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._charges: list[tuple[float, str, int]] = []

    @property
    def paid_off_s(self) -> float:
        """When the charges may be forgotten without raising any app's average rate, on the monotonic clock."""
        times_s: dict[str, float] = {}
        for charged_s, app_id, size_bytes in self._charges:
            times_s[app_id] = max(times_s.get(app_id, 0.0), charged_s) + QUOTA_WINDOW_S * size_bytes / self._max_bytes
        return max(times_s.values(), default=0.0)

    def charge(self, app_id: str, size_bytes: int) -> None:
        """Charge a blob to the app's quota. Raises `QuotaExceeded` without charging it if it does not fit."""
        now_s = clock.monotonic_s()
        self._charges = [charge for charge in self._charges if charge[0] > now_s - QUOTA_WINDOW_S]
        used_bytes = sum(charged_bytes for _, owner, charged_bytes in self._charges if owner == app_id)
        if used_bytes + size_bytes > self._max_bytes:
            raise QuotaExceeded(
                f"this app's pushes stored {used_bytes // MIB} MiB in the last {QUOTA_WINDOW_S / 3600:g} hours, and "
                f"another {size_bytes // MIB} MiB would exceed the limit of {self._max_bytes // MIB} MiB",
                hint="push again later, and reduce the slug's size with .slugignore",
            )
        self._charges.append((now_s, app_id, size_bytes))
