"""The ports that are served: sockets of the router's own, which every HAProxy inherits (`bind fd@N`).

HAProxy binds no port itself. So a taken port cannot stop its start, a new process takes nothing away from the old one,
and while none runs the kernel lets clients wait instead of refusing them.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection


class Ports:
    """The sockets by port, all on one address (empty: every IPv4 address of the host)."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._sockets: dict[int, socket.socket] = {}

    def open(self, port: int, owner: int = -1) -> None:
        """Take a port unless it is ours already; HAProxy listens on it once it is ready.

        Only routers may share it, so that one can replace another without a gap: the kernel lets sockets of the same
        `owner` (a user id; -1: who we are) share a port. Raises `OSError`: somebody else has it.
        """
        if port in self._sockets:
            return
        sock = socket.socket(socket.AF_INET6 if ":" in self._address else socket.AF_INET)
        try:
            os.fchown(sock.fileno(), owner, -1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.bind((self._address, port))
        except OSError:
            sock.close()
            raise
        self._sockets[port] = sock

    def descriptors(self) -> dict[int, int]:
        return {port: sock.fileno() for port, sock in self._sockets.items()}

    def keep(self, ports: Collection[int]) -> None:
        """Give back all other ports."""
        for port in self._sockets.keys() - set(ports):
            self._sockets.pop(port).close()
