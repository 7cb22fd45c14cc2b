"""Limit the open connections of a listener, evicting idle connections first.

A connection is busy while a request is being handled, and idle otherwise. Above the limit, the source address with the
most idle connections loses the one that has been idle longest. HTTP and DNS allow a server to close an idle connection
at any time (RFC 9112 section 9.5, RFC 7766 section 6.2.3). A flood of idle connections therefore evicts only itself.

If all other connections are busy, the address with the most busy connections loses the one that has been busy longest.
Otherwise, clients that never read their responses could lock out all others.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv6Address, IPv6Network
from typing import Any
from weakref import WeakKeyDictionary

log = logging.getLogger(__name__)


class ConnectionLimit:
    """The connection limit of one listener, which must set `count_connections` to count its open connections."""

    def __init__(self, connections_max: int, first_request_timeout_s: float) -> None:
        self.count_connections: Callable[[], int] = int
        self._connections_max = connections_max
        self._first_request_timeout_s = first_request_timeout_s
        self._connections: WeakKeyDictionary[Any, _ConnectionState] = WeakKeyDictionary()
        self._sequence = itertools.count()
        self._is_full = False

    def on_opened(self, transport: Any) -> None:
        """Register a new connection, which is closed unless it sends a request within `first_request_timeout_s`."""
        # A request that arrives with the end of the TLS handshake can reach `set_busy` before this call.
        if transport not in self._connections:
            self._set_state(transport, is_busy=False).awaits_first_request = True
        connection = self._connections[transport]  # The timer must not keep a closed transport's buffers.
        asyncio.get_running_loop().call_later(self._first_request_timeout_s, self._close_if_unused, connection)
        is_full = self.count_connections() > self._connections_max
        if is_full:
            source = self._evict_one()
            if not self._is_full:
                log.warning(
                    "reached the limit of %d connections; evicting those from %s", self._connections_max, source
                )
        self._is_full = is_full

    def set_busy(self, transport: Any) -> None:
        """Record that a request has arrived."""
        self._set_state(transport, is_busy=True).awaits_first_request = False

    def set_idle(self, transport: Any) -> None:
        """Record that no request is in flight."""
        self._set_state(transport, is_busy=False)

    def stop_reading(self) -> None:
        """Shut down the read side of every open socket.

        A closing TLS transport otherwise stays open for 30 s if the client does not answer its close_notify.
        """
        for connection in list(self._connections.values()):
            if connection.is_open():
                connection.shut_down(socket.SHUT_RD)

    def _set_state(self, transport: Any, *, is_busy: bool) -> _ConnectionState:
        connection = self._connections.get(transport) or self._connections.setdefault(
            transport, _ConnectionState(transport)
        )
        connection.is_busy, connection.sequence_number = is_busy, next(self._sequence)
        return connection

    def _evict_one(self) -> str:
        """Evict one connection and return its source address.

        A transport that is already closing is a candidate too, because its client may never read the last bytes.
        """
        connections = sorted(
            (connection for connection in self._connections.values() if connection.is_open()),
            key=lambda connection: connection.sequence_number,
        )
        idle_connections, busy_connections = (
            [connection for connection in connections if not connection.is_busy],
            [connection for connection in connections if connection.is_busy],
        )
        # The new connection itself counts as idle.
        candidates = busy_connections if busy_connections and len(idle_connections) <= 1 else idle_connections
        if not candidates:
            return ""
        top_source = Counter(connection.source for connection in candidates).most_common(1)[0][0]
        next(connection for connection in candidates if connection.source == top_source).shut_down()
        return top_source

    def _close_if_unused(self, connection: _ConnectionState) -> None:
        # `transport.abort` raises `AttributeError` on a TLS transport that has been closed twice.
        if connection.awaits_first_request and connection.is_open():
            connection.shut_down()


def _source_of(address: str) -> str:
    """Return a client's IPv4 address or its IPv6 network, because an IPv6 client can use any address in its /64."""
    with suppress(ValueError):
        ipv6_address = IPv6Address(address)
        return str(ipv6_address.ipv4_mapped or IPv6Network((int(ipv6_address), 64), strict=False))
    return address


class _ConnectionState:
    """The socket of a transport, its source address, and the sequence number of its last state change."""

    def __init__(self, transport: Any) -> None:
        peer = transport.get_extra_info("peername")
        self.source = _source_of(str(peer[0])) if peer else ""
        self.is_busy = self.awaits_first_request = False
        self.sequence_number = 0
        self._socket = transport.get_extra_info("socket")
        self._is_shut_down = False

    def is_open(self) -> bool:
        return not self._is_shut_down and self._socket.fileno() >= 0

    def shut_down(self, how: int = socket.SHUT_RDWR) -> None:
        """Shut the socket down. `transport.abort` would leave a running `loop.sendfile` blocked forever."""
        self._is_shut_down = True
        with suppress(OSError):
            self._socket.shutdown(how)
