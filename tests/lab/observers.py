"""Observe a lab's apps from outside during faults: HTTP load, and a monitor for singleton jobs."""

from __future__ import annotations

import http.client
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from typing import NamedTuple

REQUEST_INTERVAL_S = 0.02


class RequestResult(NamedTuple):
    """One request: its start time, its duration, and its error if it failed."""

    started_s: float
    duration_s: float
    failure: str


@contextmanager
def http_load(
    app: str,
    addresses: Sequence[str],
    path: str = "/",
    *,
    keep_alive: bool = False,
    has_fallback: bool = False,
    interval_s: float = REQUEST_INTERVAL_S,
) -> Iterator[list[RequestResult]]:
    """Send sequential requests for an app to each address, and yield the growing list of results.

    With `keep_alive`, each client reuses its connection, as browsers do. With `has_fallback`, a client that cannot
    connect tries the other addresses, as for a name with several A records. No request is ever sent twice.
    """
    results: list[RequestResult] = []
    stop = threading.Event()

    def send_requests(address: str) -> None:
        with closing(http.client.HTTPConnection(address, timeout=15)) as connection:
            while not stop.wait(interval_s):
                started_s, failure = time.monotonic(), ""
                try:
                    if has_fallback and connection.sock is None:
                        connection.sock = _connect_to_any([address, *(item for item in addresses if item != address)])
                    connection.request("GET", path, headers={"Host": f"{app}.flynn.test"})
                    with connection.getresponse() as response:
                        response.read()
                    failure = "" if response.status == 200 else str(response.status)
                except (OSError, http.client.HTTPException) as error:
                    failure = repr(error)
                results.append(RequestResult(started_s, time.monotonic() - started_s, failure))
                if failure or not keep_alive:
                    connection.close()

    with _running_threads([lambda address=address: send_requests(address) for address in addresses], stop):
        yield results


def _connect_to_any(addresses: Sequence[str]) -> socket.socket:
    for address in addresses:
        with suppress(OSError):
            sock = socket.create_connection((address, http.client.HTTP_PORT), timeout=1)
            sock.settimeout(15)
            return sock
    raise ConnectionError("no node accepts connections")


class SingletonMonitor:
    """Records where and when a singleton ran, from UDP heartbeats sent over a link that is never cut."""

    def __init__(self, address: str) -> None:
        self.lifetimes: dict[bytes, tuple[str, float, float]] = {}
        """The node and the times of the first and last heartbeat, for each process."""
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((address, 0))
        self._socket.settimeout(0.5)
        self.address = "{}:{}".format(*self._socket.getsockname())

    @contextmanager
    def listening(self) -> Iterator[None]:
        stop = threading.Event()

        def listen() -> None:
            while not stop.is_set():
                with suppress(TimeoutError):
                    process_id, (node, _) = self._socket.recvfrom(16)
                    now_s = time.monotonic()
                    self.lifetimes[process_id] = (node, self.lifetimes.get(process_id, ("", now_s))[1], now_s)

        with self._socket, _running_threads([listen], stop):
            yield

    def is_silent(self) -> bool:
        """Return whether no heartbeat has arrived for a second."""
        return time.monotonic() - max(last_s for _, _, last_s in self.lifetimes.values()) > 1

    def overlaps(self) -> list[str]:
        """Describe each period in which two processes ran at once."""
        lifetimes = sorted(self.lifetimes.values(), key=lambda process: process[1])
        return [f"on {a[0]} and {b[0]} for {a[2] - b[1]:.2f} s" for a, b in pairwise(lifetimes) if b[1] <= a[2]]


@contextmanager
def _running_threads(targets: Sequence[Callable[[], None]], stop: threading.Event) -> Iterator[None]:
    threads = [threading.Thread(target=target) for target in targets]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
