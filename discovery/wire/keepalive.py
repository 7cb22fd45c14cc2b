"""Detect a peer that vanished without closing the connection, for example after a power failure. See tcp(7)."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

DEAD_PEER_TIMEOUT_S = 10
_KEEPALIVE_OPTIONS = ((socket.TCP_KEEPIDLE, 4), (socket.TCP_KEEPINTVL, 2), (socket.TCP_KEEPCNT, 3))


def enable_keepalive(sock: socket.socket | TransportSocket) -> None:
    """Enable TCP keepalive, so that an idle connection to a dead peer fails after `DEAD_PEER_TIMEOUT_S`.

    Accepted sockets inherit the setting from their listener. While sent data is unacknowledged, the kernel retransmits
    instead of probing, for as long as `tcp_retries2` allows.
    """
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE_OPTIONS:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_retransmission(sock: socket.socket | TransportSocket, timeout_s: int = DEAD_PEER_TIMEOUT_S) -> None:
    """Fail a TCP connection whose data stays unacknowledged for `timeout_s`, a case that keepalive does not cover."""
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1000)
