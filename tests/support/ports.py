"""Choose ports for servers that cannot bind port 0 themselves.

A port from `bind` to port 0 is in the kernel's ephemeral range, so any outgoing connection can take it before the
server starts. These ports are below that range, and each process has its own block, also across concurrent runs.
"""

from __future__ import annotations

import itertools
import socket

_PORTS_PER_BLOCK = 500


def _reserve_block() -> int:
    """Return the first port of a block. An abstract socket (unix(7)) reserves it until this process exits."""
    with socket.socket(socket.AF_UNIX) as lock:
        for first_port in range(20_000, 32_000, _PORTS_PER_BLOCK):
            try:
                lock.bind(f"\0hostd-test-ports-{first_port}")
            except OSError:
                continue
            lock.detach()
            return first_port
    raise RuntimeError("other test processes have reserved every block of ports; wait until one of them ends")


_FIRST_PORT = _reserve_block()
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
