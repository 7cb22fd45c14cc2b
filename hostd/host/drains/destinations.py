"""Connect to a host that a user chose, without giving the user hostd's position in the network (SSRF).

A drain may reach only addresses that a job could, and of the nodes only the router. The name is resolved once for each
connection, and that same address is checked and used, so DNS rebinding has no effect.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network

from discovery.wire.keepalive import enable_keepalive
from hostd.config import HostdConfig
from hostd.types.cluster import Node
from hostd.types.network import APP_PORTS
from netns.nat import JOB_SOURCE_PORTS, METADATA_NETWORKS

_ROUTER_PORTS = (80, 443)
_SPECIAL_NETWORKS = ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", *METADATA_NETWORKS)


class DrainDialer:
    """Opens checked TCP connections for one drain. Like jobs, it uses only IPv4."""

    def __init__(self, config: HostdConfig, nodes: Callable[[], Iterable[Node]]) -> None:
        self._config = config
        self._nodes = nodes
        self._lookups: dict[str, Future[tuple[str, list[str], list[str]]]] = {}

    async def connect(self, host: str, port: int) -> socket.socket:
        """Connect to a random address of `host`. Raises `PermissionError` if it is refused, or another `OSError`."""
        loop = asyncio.get_running_loop()
        address = secrets.choice(await self._resolve(host))
        if reason := self._refusal(address, port):
            raise PermissionError(f"{address}:{port} is not allowed, because it is {reason}")
        sock = socket.socket()
        try:
            sock.setblocking(False)
            enable_keepalive(sock)
            # With this source port, another node treats the drain as a job, also at addresses that are unknown here.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("", secrets.choice(JOB_SOURCE_PORTS)))
            await loop.sock_connect(sock, (address, port))
        except BaseException:
            sock.close()
            raise
        return sock

    async def _resolve(self, host: str) -> list[str]:
        """Resolve a name in a thread of its own, so that a slow name server delays no other drain and no job.

        A lookup cannot be interrupted. If its caller gives up, the next attempt waits for the same one.
        """
        if host not in self._lookups or self._lookups[host].done():
            thread = ThreadPoolExecutor(1, thread_name_prefix="drain-dns")
            self._lookups[host] = thread.submit(socket.gethostbyname_ex, host)
            thread.shutdown(wait=False)
        _, _, addresses = await asyncio.wrap_future(self._lookups[host])
        return addresses

    def _refusal(self, address: str, port: int) -> str:
        config = self._config
        if _is_in(address, (*_SPECIAL_NETWORKS, config.subnet)):
            return "a loopback, metadata, multicast or job address"
        node_addresses = {text for node in self._nodes() for text in (node.address, node.endpoint.partition(":")[0])}
        if address in (*node_addresses, config.host_ip, config.external_ip):
            return "" if port in _ROUTER_PORTS else "a node, where only ports 80 and 443 are open to drains"
        if _is_local(address):
            return "an internal address of this node"
        if port in APP_PORTS:
            return "in the port range of apps"
        return "in blocked_networks" if _is_in(address, filter(None, config.blocked_networks.split(","))) else ""


def _is_in(address: str, networks: Iterable[str]) -> bool:
    return any(IPv4Address(address) in IPv4Network(network) for network in networks)


def _is_local(address: str) -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
            probe.connect((address, 9))  # This sends nothing. `bind` alone always succeeds with ip_nonlocal_bind.
        except OSError:
            return False
    return True
