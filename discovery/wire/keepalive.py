"""Detect a peer that failed without closing the connection, for example after a power failure. See tcp(7).

macOS and Windows get only keepalives. There, the caller's own timeout detects a peer that fails with data in flight.
"""

from __future__ import annotations

import socket
import struct
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

DEAD_PEER_TIMEOUT_S = 10
_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 4, "TCP_KEEPALIVE": 4, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
"""Each is set if the system has it. TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS."""
_UNANSWERED_PROBES_MAX = 3
_TCP_INFO = struct.Struct("=2xBB48xII168xI")
"""`retransmits`, `probes`, `last_data_recv`, `last_ack_recv` and `snd_wnd` of `struct tcp_info` in linux/tcp.h."""


def enable_keepalive(sock: socket.socket | TransportSocket) -> None:
    """Enable TCP keepalive, so that an idle connection to a dead peer fails after `DEAD_PEER_TIMEOUT_S`.

    Accepted sockets inherit the setting from their listener. While sent data is unacknowledged, the kernel retransmits
    instead of probing, for as long as `tcp_retries2` allows.
    """
    if sock.family in (socket.AF_INET, socket.AF_INET6):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_retransmission(sock: socket.socket | TransportSocket, timeout_s: int = DEAD_PEER_TIMEOUT_S) -> None:
    """Fail a TCP connection whose data stays unacknowledged for `timeout_s`, a case that keepalive does not cover.

    This also fails the connection if a live peer does not read for that long. Use `is_peer_dead` where that is normal.
    """
    if sys.platform == "linux" and sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1000)


def is_peer_dead(sock: socket.socket | TransportSocket) -> bool:
    """Return whether a peer has been silent for `DEAD_PEER_TIMEOUT_S` although it owes an acknowledgement.

    A peer that does not read closes its window, but still answers window probes. The interval between those grows to
    two minutes, so a peer that dies behind a closed window is detected within six. Raises `OSError` after a close.
    """
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return False
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    retransmits, probes, data_age_ms, ack_age_ms, window_bytes = _TCP_INFO.unpack(info)
    is_overdue = (retransmits > 0 and window_bytes > 0) or probes >= _UNANSWERED_PROBES_MAX
    return bool(is_overdue and min(data_age_ms, ack_age_ms) >= DEAD_PEER_TIMEOUT_S * 1000)
