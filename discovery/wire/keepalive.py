"""Notices that the other side of a connection has gone without a word, as after a power cut. Source: tcp(7)."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

DEAD_PEER_TIMEOUT_S = 10
_PROBES = ((socket.TCP_KEEPIDLE, 4), (socket.TCP_KEEPINTVL, 2), (socket.TCP_KEEPCNT, 3))


def enable_keepalive(link: socket.socket | TransportSocket) -> None:
    """Have a quiet connection break with an error when nobody has been there for `SILENCE_S`.

    What a listening socket accepts inherits that. Where data was sent and not acknowledged, the kernel sends it again
    instead, for as long as its `tcp_retries2` says.
    """
    if link.family != socket.AF_UNIX:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _PROBES:
            link.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_retransmission(link: socket.socket | TransportSocket, timeout_s: int = DEAD_PEER_TIMEOUT_S) -> None:
    """Break a TCP connection whose data stays unacknowledged for `timeout_s`; keepalives do not cover that case."""
    if link.family != socket.AF_UNIX:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1000)
