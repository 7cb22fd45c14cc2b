"""Inspect a job's sockets, and wait for its connections to close before it is stopped.

A job is deregistered before it is drained, so no new connections are expected. Sockets are read from the job's own
`/proc/<pid>/net/tcp{,6}`, because connections forwarded by NAT do not appear in the host's table.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path

from discovery import clock

MIN_DRAIN_S = 0.3
"""Time for the watchers that do not confirm a deregistration: links, DNS and UDP routes."""
_POLL_INTERVAL_S = 0.05
_POLL_DELAY_PER_CONNECTION_S = 0.0001
"""Keeps the share of time that hostd spends counting small, even for a job with thousands of WebSockets."""
_TCP_ESTABLISHED, _TCP_LISTEN, _UDP_UNCONNECTED = "01", "0A", "07"


def count_connections(pid: int, ports: Collection[int]) -> int:
    """Count established TCP connections to `ports` in the network namespace of `pid`, or 0 if it has exited."""
    return sum(state == _TCP_ESTABLISHED and port in ports for state, _, port, _ in _sockets(pid))


def count_outgoing_connections(pid: int) -> int:
    """Count established TCP connections in the network namespace of `pid` whose local port has no listener."""
    counts = Counter((state, port) for state, _, port, _ in _sockets(pid))
    return sum(
        count for (state, port), count in counts.items() if state == _TCP_ESTABLISHED and not counts[_TCP_LISTEN, port]
    )


class SharedPortOwner:
    """Checks whether the processes of one network namespace hold a socket that listens on a port."""

    def __init__(self, pids: Callable[[], Iterable[int]], port: int) -> None:
        self._pids = pids
        self._port = port
        self._last_match: tuple[Path, str] | None = None

    def is_listening(self) -> bool:
        """Try the descriptor that matched last. A search makes the kernel visit every connection on the host."""
        with contextlib.suppress(OSError):
            if self._last_match and str(self._last_match[0].readlink()) == self._last_match[1]:
                return True
        self._last_match = _find_listener(self._pids(), self._port)
        return self._last_match is not None


def _find_listener(pids: Iterable[int], port: int) -> tuple[Path, str] | None:
    """Return the path in /proc and the link target of a descriptor that listens on `port`."""
    links: set[str] | None = None
    for pid in pids:
        if links is None:
            inodes = [inode for state, _, number, inode in _sockets(pid) if state == _TCP_LISTEN and number == port]
            links = {f"socket:[{inode}]" for inode in inodes}
        with contextlib.suppress(OSError):
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                if (link := str(fd.readlink())) in links:
                    return fd, link
    return None


def reachable_ports(pid: int, protocol: str) -> set[int]:
    """Return the listening ports in the network namespace of `pid`, except those on loopback."""
    addresses = (address.rpartition(":") for address in listen_addresses(pid, protocol))
    return {int(number) for host, _, number in addresses if not ip_address(host.strip("[]")).is_loopback}


def listen_addresses(pid: int, protocol: str = "tcp") -> list[str]:
    """Return the listening addresses in the network namespace of `pid`, each as `ADDRESS:PORT`."""
    addresses = set()
    for state, hex_ip, port, _ in _sockets(pid, protocol):
        if state == (_TCP_LISTEN if protocol == "tcp" else _UDP_UNCONNECTED):
            # The address consists of 32-bit words in host byte order.
            packed_ip = b"".join(struct.pack("=I", int(hex_ip[i : i + 8], 16)) for i in range(0, len(hex_ip), 8))
            address = str(ip_address(packed_ip))
            addresses.add(f"{f'[{address}]' if ':' in address else address}:{port}")
    return sorted(addresses)


def _sockets(pid: int, protocol: str = "tcp") -> Iterator[tuple[str, str, int, str]]:
    """Yield (state, local address, port, inode) for each socket in the network namespace of `pid`."""
    for table in (protocol, f"{protocol}6"):
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
                fields = line.split()
                address, _, port = fields[1].partition(":")
                yield fields[3], address, int(port, 16), fields[9]


async def drain(pid: int, ports: Collection[int], timeout_s: float, withdrawn: Awaitable[object]) -> int:
    """Wait until the connections to `ports` have closed, and return the number that remain open.

    Connections are counted only after `withdrawn`, because a router may open another one until then.
    Waits for at least `MIN_DRAIN_S` and at most `timeout_s`.
    """
    started_at_s = clock.monotonic_s()
    min_wait_s = min(MIN_DRAIN_S, timeout_s)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await withdrawn
    while True:
        open_count = count_connections(pid, ports)
        waited_s = clock.monotonic_s() - started_at_s
        if (open_count == 0 and waited_s >= min_wait_s) or waited_s >= timeout_s:
            return open_count
        await asyncio.sleep(max(_POLL_INTERVAL_S, open_count * _POLL_DELAY_PER_CONNECTION_S))
