"""Limit the requests that one client keeps unfinished.

All clients arrive through the router, so a listener's connection limit cannot tell them apart. Without this limit, one
client could fill a daemon's memory with partial bodies, and make it evict the streams of all other clients.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from controller.model.errors import TooManyAttempts

UNFINISHED_BODIES_MAX = 64


class UnfinishedBodies:
    """The number of request bodies that each client is sending."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    @contextmanager
    def count(self, client: str) -> Iterator[None]:
        """Count a body while the block reads it. `client` is a user or a network. Raises `TooManyAttempts`."""
        if self._counts[client] >= UNFINISHED_BODIES_MAX:
            raise TooManyAttempts(f"you have {UNFINISHED_BODIES_MAX} unfinished requests", hint="send fewer at a time")
        self._counts[client] += 1
        try:
            yield
        finally:
            self._counts[client] -= 1
            if not self._counts[client]:
                del self._counts[client]


def network_of(address: str) -> str:
    """Return the unit that is limited: an IPv4 address, or the IPv6 /48 that one customer typically controls."""
    try:
        parsed = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((int(parsed), 48), strict=False))
