"""Allocate host ports to jobs, avoiding ports that other jobs or host processes use."""

from __future__ import annotations

import itertools
import socket
from contextlib import suppress
from functools import partial
from typing import Literal

from hostd.errors import HostFull, PortTaken
from hostd.types.network import Port
from netns.addresses import PortPool
from netns.errors import AlreadyAllocated, PoolExhausted


class PortAllocator:
    """The host ports of this node's jobs. Automatic ports come from `low` to `high`, inclusive."""

    def __init__(self, low: int, high: int) -> None:
        self._pool = PortPool(low, high)
        self._bound_sockets: dict[str, list[socket.socket]] = {}

    def allocate(self, job_id: str, ports: tuple[Port, ...]) -> tuple[int, ...]:
        """Allocate a job's ports and return their numbers in the order of `ports`.

        Explicit ports are reserved first, so that an automatic port cannot collide with them.

        Raises:
            PortTaken: An explicit port is in use.
            HostFull: No automatic port is free.
        """
        for port in ports:
            if port.number:
                self._reserve_explicit(job_id, port)
        return tuple(port.number or self._allocate_automatic(job_id, port) for port in ports)

    def _reserve_explicit(self, job_id: str, port: Port) -> None:
        try:
            is_sole_owner = self._pool.reserve(port.number, job_id, is_shared=port.is_shared)
        except AlreadyAllocated as error:
            raise PortTaken(f"port {port.number} is in use by another job", number=port.number) from error
        if is_sole_owner and not _is_port_free(port.number, port.protocol):
            raise PortTaken(
                f"port {port.number} is in use by another process on this host",
                hint=f"to find the process, run: ss -lnp 'sport = :{port.number}'",
                number=port.number,
            )

    def bind(self, job_id: str, ports: tuple[Port, ...]) -> None:
        """Bind a job's explicit ports, so that host processes cannot listen on them.

        Traffic to these ports is forwarded to the job. A route on the same port must therefore fail with an error, or
        its clients would reach another app's job.
        """
        for port in (port for port in ports if port.number):
            sock = socket.socket(type=socket.SOCK_STREAM if port.protocol == "tcp" else socket.SOCK_DGRAM)
            self._bound_sockets.setdefault(job_id, []).append(sock)
            if port.protocol == "tcp":  # ignore the router's connections in TIME_WAIT
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            with suppress(OSError):  # other users' TIME_WAIT connections block this for a minute
                sock.bind(("0.0.0.0", port.number))  # noqa: S104 — never listens

    def adopt(self, job_id: str, ports: tuple[Port, ...], numbers: tuple[int, ...]) -> None:
        """Reserve the ports of a job that was already running when hostd started."""
        shared_numbers = {port.number for port in ports if port.is_shared}
        for number in numbers:
            self._pool.reserve(number, job_id, is_shared=number in shared_numbers)

    def release(self, job_id: str) -> None:
        """Free all ports of a job. Does nothing for an unknown job."""
        for sock in self._bound_sockets.pop(job_id, ()):
            sock.close()
        self._pool.release(job_id)

    def close(self) -> None:
        """Close the bound sockets, so that the next hostd process can bind them."""
        for sock in itertools.chain(*self._bound_sockets.values()):
            sock.close()
        self._bound_sockets.clear()

    def _allocate_automatic(self, job_id: str, port: Port) -> int:
        """Allocate the next port that neither a job nor a host process uses."""
        is_free = partial(_is_port_free, protocol=port.protocol)
        try:
            if port.ranges:
                numbers = (number for first, last in port.ranges for number in range(first, last + 1))
                return self._pool.allocate_from(numbers, job_id, is_free=is_free)
            return self._pool.allocate(job_id, is_free=is_free)
        except PoolExhausted as error:
            raise HostFull(str(error)) from error


def _is_port_free(number: int, protocol: Literal["tcp", "udp"]) -> bool:
    """Return whether no host process uses this port, by binding it briefly."""
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as probe:
        if protocol == "tcp":
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore connections in TIME_WAIT
        try:
            probe.bind(("0.0.0.0", number))  # noqa: S104 — never listens
        except OSError:
            return False
    return True
