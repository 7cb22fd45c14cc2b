"""Which port numbers of the host its jobs have; refuses those that somebody holds. Called by `network`."""

from __future__ import annotations

import itertools
import socket
from contextlib import suppress
from functools import partial
from typing import Literal

from hostd.errors import HostFull, PortTaken
from hostd.types import Port
from netns.addresses import PortPool
from netns.errors import Exhausted, Taken


class Ports:
    """The numbers from `low` to `high`, and whatever others are asked for."""

    def __init__(self, low: int, high: int) -> None:
        self._pool = PortPool(low, high)
        self._bound: dict[str, list[socket.socket]] = {}

    def take(self, job_id: str, ports: tuple[Port, ...]) -> tuple[int, ...]:
        """Take the numbers asked for first, so that no automatic one is in their way."""
        for port in ports:
            if port.number:
                self._take_asked(job_id, port)
        return tuple(port.number or self._take_next(job_id, port) for port in ports)

    def _take_asked(self, job_id: str, port: Port) -> None:
        try:
            is_alone = self._pool.take(port.number, job_id, is_shared=port.is_shared)
        except Taken as error:
            raise PortTaken(f"port {port.number} is taken by another job", number=port.number) from error
        if is_alone and not _is_free(port.number, port.protocol):
            raise PortTaken(
                f"port {port.number} of this host is taken by a process that is no job",
                hint=f"see who: ss -lnp 'sport = :{port.number}'",
                number=port.number,
            )

    def bind(self, job_id: str, ports: tuple[Port, ...]) -> None:
        """Keep the host's processes off the numbers that a job asked for: what is sent there goes to the job.

        So a TCP route to such a port is said to have a problem, instead of leading to another app's job.
        """
        for number in (port.number for port in ports if port.number and port.protocol == "tcp"):
            bound = socket.socket()
            self._bound.setdefault(job_id, []).append(bound)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # a router's ended connections are no hindrance
            with suppress(OSError):  # those of others are, for a minute: `_is_free` has looked
                bound.bind(("0.0.0.0", number))  # noqa: S104 — never listens

    def adopt(self, job_id: str, ports: tuple[Port, ...], numbers: tuple[int, ...]) -> None:
        """Take the numbers that a job has had since before a restart."""
        shared = {port.number for port in ports if port.is_shared}
        for number in numbers:
            self._pool.take(number, job_id, is_shared=number in shared)

    def give_back(self, job_id: str) -> None:
        """Free all that a job has; nothing is fine."""
        for bound in self._bound.pop(job_id, ()):
            bound.close()
        self._pool.give_back(job_id)

    def close(self) -> None:
        """Let go of the sockets, for the next hostd."""
        for bound in itertools.chain(*self._bound.values()):
            bound.close()
        self._bound.clear()

    def _take_next(self, job_id: str, port: Port) -> int:
        """Take the next number that neither a job nor a process of the host has."""
        is_free = partial(_is_free, protocol=port.protocol)
        try:
            if port.ranges:
                numbers = (number for first, last in port.ranges for number in range(first, last + 1))
                return self._pool.take_from(numbers, job_id, is_free=is_free)
            return self._pool.take_next(job_id, is_free=is_free)
        except Exhausted as error:
            raise HostFull(str(error)) from error


def _is_free(number: int, protocol: Literal["tcp", "udp"]) -> bool:
    """Whether no process of the host has this port, by taking it for a moment."""
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as probe:
        if protocol == "tcp":
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # finished connections are no hindrance
        try:
            probe.bind(("0.0.0.0", number))  # noqa: S104 — never listens
        except OSError:
            return False
    return True
