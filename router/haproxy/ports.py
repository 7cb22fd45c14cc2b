"""Listening sockets that the router owns and every HAProxy process inherits (`bind fd@N`).

HAProxy binds no port itself. A port that is in use therefore cannot stop it from starting, and a reload does not
disturb the old process's listeners. While no HAProxy is running, the kernel queues clients instead of refusing them.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection

TLS_TERMINATOR_PORT = 0
"""Stands for the Unix socket on which HAProxy terminates TLS for TCP routes."""
_SUN_PATH_BYTES = 108


class ListeningSockets:
    """Sockets by port, all bound to one address (empty for every IPv4 address of the host)."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._sockets: dict[int, socket.socket] = {}

    def open(self, port: int, owner_uid: int = -1) -> None:
        """Bind a port unless it is already bound. HAProxy calls listen(2) on it when it is ready.

        `SO_REUSEPORT` lets one router replace another without a gap. The kernel only allows sockets with the same
        `owner_uid` (-1 for the current user) to share a port. Raises `OSError` if the port is in use.
        """
        if port in self._sockets:
            return
        sock = socket.socket(socket.AF_INET6 if ":" in self._address else socket.AF_INET)
        try:
            os.fchown(sock.fileno(), owner_uid, -1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.bind((self._address, port))
        except OSError:
            sock.close()
            raise
        self._sockets[port] = sock

    def open_tls_terminator(self, name: str) -> None:
        """Bind an abstract Unix socket as `TLS_TERMINATOR_PORT`, unless it is already bound. Raises `OSError`."""
        if TLS_TERMINATOR_PORT in self._sockets:
            return
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.bind(f"\0{name}".ljust(_SUN_PATH_BYTES, "\0"))  # HAProxy's `abns@` pads the name.
        except OSError:
            sock.close()
            raise
        self._sockets[TLS_TERMINATOR_PORT] = sock

    def descriptors(self) -> dict[int, int]:
        """Return the file descriptors by port."""
        return {port: sock.fileno() for port, sock in self._sockets.items()}

    def close_except(self, ports: Collection[int]) -> None:
        """Close every socket whose port is not in `ports`."""
        for port in self._sockets.keys() - set(ports):
            self._sockets.pop(port).close()
