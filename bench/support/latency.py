"""A network link with a fixed delay. It relays IP packets between two TUN devices, because some kernels lack netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from vagrant.lab.sandbox import entered_namespace, sh

_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000  # linux/if_tun.h
_LINK = "delayed"
_CLIENT_ADDRESS, _SERVER_ADDRESS = "198.19.255.1", "198.19.255.2"


@contextmanager
def distant_namespace(server_netns: str, round_trip_s: float) -> Iterator[str]:
    """Create a network namespace whose only link leads to `server_netns`, and yield its name."""
    client_netns = f"{server_netns}-client"
    with ExitStack() as cleanup:
        sh("ip", "netns", "add", client_netns)
        cleanup.callback(sh, "ip", "netns", "del", client_netns)
        client_fd = cleanup.enter_context(_tun_device(client_netns, _CLIENT_ADDRESS))
        server_fd = cleanup.enter_context(_tun_device(server_netns, _SERVER_ADDRESS))
        sh("ip", "-n", client_netns, "route", "add", "default", "dev", _LINK)
        stop = threading.Event()
        for source_fd, target_fd in ((client_fd, server_fd), (server_fd, client_fd)):
            thread = threading.Thread(target=_relay, args=(source_fd, target_fd, round_trip_s / 2, stop))
            thread.start()
            cleanup.callback(thread.join)
            cleanup.callback(stop.set)
        yield client_netns


@contextmanager
def _tun_device(netns: str, address: str) -> Iterator[int]:
    with entered_namespace(netns):
        fd = os.open("/dev/net/tun", os.O_RDWR)
    try:
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", _LINK.encode(), _IFF_TUN | _IFF_NO_PI))
        sh("ip", "-n", netns, "addr", "add", f"{address}/30", "dev", _LINK)
        sh("ip", "-n", netns, "link", "set", _LINK, "up")
        yield fd
    finally:
        os.close(fd)


def _relay(source_fd: int, target_fd: int, delay_s: float, stop: threading.Event) -> None:
    in_flight: deque[tuple[float, bytes]] = deque()
    while not stop.is_set():
        wait_s = in_flight[0][0] - time.monotonic() if in_flight else 0.2
        if wait_s <= 0:
            os.write(target_fd, in_flight.popleft()[1])
        elif select.select([source_fd], [], [], wait_s)[0]:
            in_flight.append((time.monotonic() + delay_s, os.read(source_fd, 65536)))
