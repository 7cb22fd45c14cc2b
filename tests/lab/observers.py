"""Who watches a lab's apps from outside while machines and cables fail: visitors, and the witness of a singleton."""

from __future__ import annotations

import http.client
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import NamedTuple

PAUSE_S = 0.02


class Visit(NamedTuple):
    """One request: when it began, how long it took, and what went wrong."""

    at_s: float
    took_s: float
    failure: str


@contextmanager
def visitors(app: str, addresses: Sequence[str], path: str = "/", *, is_kept: bool = False) -> Iterator[list[Visit]]:
    """Ask for an app all the time, one request after the other at each address; yield what becomes of them.

    `is_kept`: by the same connection each time, as browsers do.
    """
    visits: list[Visit] = []
    is_over = threading.Event()

    def visit(address: str) -> None:
        connection = http.client.HTTPConnection(address, timeout=15)
        while not is_over.wait(PAUSE_S):
            began, failure = time.monotonic(), ""
            try:
                connection.request("GET", path, headers={"Host": f"{app}.flynn.test"})
                answer = connection.getresponse()
                answer.read()
                failure = "" if answer.status == 200 else str(answer.status)
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
            visits.append(Visit(began, time.monotonic() - began, failure))
            if failure or not is_kept:
                connection.close()

    with _threads([lambda address=address: visit(address) for address in addresses], is_over):  # type: ignore[misc]
        yield visits


class Witness:
    """Hears every tick of a singleton, by a cable that is never cut: the shared log of where and when it ran."""

    def __init__(self, address: str) -> None:
        self.lives: dict[bytes, tuple[str, float, float]] = {}
        """The node, the first and the last tick of each process that ever ran."""
        self._ignored_until_s: dict[str, float] = {}
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((address, 0))
        self._socket.settimeout(0.5)
        self.address = "{}:{}".format(*self._socket.getsockname())

    @contextmanager
    def listening(self) -> Iterator[None]:
        is_over = threading.Event()

        def listen() -> None:
            while not is_over.is_set():
                with suppress(TimeoutError):
                    life, (node, _) = self._socket.recvfrom(16)
                    now = time.monotonic()
                    if now >= self._ignored_until_s.get(node, 0):
                        self.lives[life] = (node, self.lives.get(life, ("", now))[1], now)

        with self._socket, _threads([listen], is_over):
            yield

    def ignore(self, address: str, duration_s: float) -> None:
        """Discard the ticks of one node for a while."""
        self._ignored_until_s[address] = time.monotonic() + duration_s

    def is_silent(self) -> bool:
        """Tell whether no tick has come for a second."""
        return time.monotonic() - max(last for _, _, last in self.lives.values()) > 1

    def overlaps(self) -> list[str]:
        """Say when two were there at a time."""
        lives = sorted(self.lives.values(), key=lambda life: life[1])
        return [f"on {a[0]} and {b[0]} for {a[2] - b[1]:.2f} s" for a, b in pairwise(lives) if b[1] <= a[2]]


@contextmanager
def _threads(acts: Sequence[Callable[[], None]], is_over: threading.Event) -> Iterator[None]:
    threads = [threading.Thread(target=act) for act in acts]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
