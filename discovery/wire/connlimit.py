"""Limits how many connections a listening socket holds, at the cost of those that ask for nothing.

A connection is busy while a request on it is being answered, and idle otherwise. Beyond the limit, the source address
that has the most idle connections loses the one that has been idle longest: HTTP and DNS let a server close an idle
connection at any time (RFC 9112, 9.5; RFC 7766, 6.2.3). So a crowd of silent clients only ever costs itself. When all
others are busy, the address with the most of those loses the one that has been busy longest: clients that never read
their answers would otherwise keep everybody out for good.

Called by `wire.serve` and `discovery.registry.dns`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

log = logging.getLogger(__name__)


class ConnectionLimit:
    """The connections of one listening socket; `count`, which the listener sets, tells how many there are."""

    def __init__(self, connections_max: int, first_request_s: float) -> None:
        self.count: Callable[[], int] = int
        self._connections_max = connections_max
        self._first_request_s = first_request_s
        self._links: WeakKeyDictionary[Any, _Link] = WeakKeyDictionary()
        self._moments = itertools.count()
        self._is_full = False

    def opened(self, transport: Any) -> None:
        """Count in a new connection; it is closed unless it asks something within `first_request_s`."""
        self._note(transport, is_busy=False).is_silent = True
        asyncio.get_running_loop().call_later(self._first_request_s, self._close_if_silent, transport)
        is_full = self.count() > self._connections_max
        if is_full:
            source = self._close_one()
            if not self._is_full:
                log.warning("%d connections: the oldest are closed, now of %s", self._connections_max, source)
        self._is_full = is_full

    def set_busy(self, transport: Any) -> None:
        """Take note that a request has come."""
        self._note(transport, is_busy=True).is_silent = False

    def set_idle(self, transport: Any) -> None:
        """Take note that nothing is being answered."""
        self._note(transport, is_busy=False)

    def stop_reading(self) -> None:
        """Shut down the read side of every open socket.

        A closing TLS transport otherwise stays open for 30 s if the client does not answer its close_notify.
        """
        for link in list(self._links.values()):
            if link.is_open():
                link.shut_down(socket.SHUT_RD)

    def _note(self, transport: Any, *, is_busy: bool) -> _Link:
        link = self._links.get(transport) or self._links.setdefault(transport, _Link(transport))
        link.is_busy, link.since = is_busy, next(self._moments)
        return link

    def _close_one(self) -> str:
        """Close one with an open socket, also if it is being closed: its client may not take the last bytes."""
        links = sorted((link for link in self._links.values() if link.is_open()), key=lambda link: link.since)
        idle, busy = [link for link in links if not link.is_busy], [link for link in links if link.is_busy]
        found = busy if busy and len(idle) <= 1 else idle  # the new one is idle, too: it has yet to ask
        if not found:
            return ""
        greediest = Counter(link.source for link in found).most_common(1)[0][0]
        next(link for link in found if link.source == greediest).shut_down()
        return greediest

    def _close_if_silent(self, transport: Any) -> None:
        if self._links[transport].is_silent:
            transport.abort()


class _Link:
    """What is below a transport, who is at its other end, and since which moment it is busy or idle."""

    def __init__(self, transport: Any) -> None:
        peer = transport.get_extra_info("peername")
        self.source = str(peer[0]) if peer else ""
        self.is_busy = self.is_silent = False
        self.since = 0
        self._socket = transport.get_extra_info("socket")
        self._is_shut_down = False

    def is_open(self) -> bool:
        return not self._is_shut_down and self._socket.fileno() >= 0

    def shut_down(self, how: int = socket.SHUT_RDWR) -> None:
        """End it; not by `abort`: a file that is being sent would wait for ever for a closed socket (asyncio)."""
        self._is_shut_down = True
        with suppress(OSError):
            self._socket.shutdown(how)
