"""Choose ports for servers that cannot bind port 0 themselves.

A port from `bind` to port 0 is in the kernel's ephemeral range, so any outgoing connection can take it before the
server starts. These ports are below that range, and each pytest-xdist worker has its own block.
"""

from __future__ import annotations

import itertools
import os
import socket

_BLOCK_COUNT, _PORTS_PER_BLOCK = 12, 1000
_WORKER_NUMBER = int(os.environ.get("PYTEST_XDIST_WORKER", f"gw{os.getpid()}").removeprefix("gw"))
_FIRST_PORT = 20_000 + _WORKER_NUMBER % _BLOCK_COUNT * _PORTS_PER_BLOCK
_candidate_ports = itertools.cycle(range(_FIRST_PORT, _FIRST_PORT + _PORTS_PER_BLOCK))


def free_port() -> int:
    """Return a port that is unused for TCP and UDP on every IPv4 address. Raises `RuntimeError` if there is none."""
    for port in itertools.islice(_candidate_ports, _PORTS_PER_BLOCK):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("", port))
                udp.bind(("", port))
            except OSError:
                continue
        return port
    raise RuntimeError(f"all {_PORTS_PER_BLOCK} ports from {_FIRST_PORT} on are in use")


def free_ports(count: int) -> list[int]:
    """Return `count` different ports from `free_port`."""
    return [free_port() for _ in range(count)]
