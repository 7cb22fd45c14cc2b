"""Create a socket in another network namespace."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

from netns import syscalls


def tcp_socket_in(netns_fd: int, family: socket.AddressFamily) -> socket.socket:
    """Return a TCP socket that belongs to a namespace, and keeps it alive until it is closed. Raises `OSError`.

    setns(2) moves only the calling thread. That thread ends here, so no other code ever runs in the namespace.
    """

    def create() -> socket.socket:
        syscalls.setns(netns_fd, syscalls.CLONE_NEWNET)
        return socket.socket(family, socket.SOCK_STREAM)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()
