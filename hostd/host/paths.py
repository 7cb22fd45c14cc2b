"""Test the network paths that apps depend on, with sockets in the namespace of a running controller job.

A destination can be down for reasons of its own, which have their own problems. A path therefore counts as blocked only
if it works from the host, and fails from the job both before and after that.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hostd.jobs.context import HostContext
from netns.sockets import socket_in

_TIMEOUT_S = 1.2
"""Allows for one lost SYN. Three attempts must fit into the time that another node waits for a report."""
_LOOKUP_TIMEOUT_S = 3.5
_SERVFAIL = 2
# Queries for an A record, with recursion desired. Source: RFC 1035, section 4.1.
_LOCAL_QUERY, _PUBLIC_QUERY = (
    b"\0\1\1\0\0\1\0\0\0\0\0\0" + name + b"\0\0\1\0\1" for name in (b"\5hostd\11discoverd", b"\7example\3com")
)
_RESPONSE_MAX_BYTES = 512


@dataclass(frozen=True)
class NetworkPath:
    """A TCP port, or a DNS server if there is a `query`. `hook` is where netfilter decides about a job's packets."""

    name: str
    hook: str
    address: tuple[str, int]
    query: bytes = b""


async def find_path_problems(context: HostContext) -> list[str]:
    """Describe what jobs cannot reach. Nothing is tested while no controller runs here.

    The other platform jobs would not do, because a connection wakes them when they are idle.
    """
    config = context.config
    for job in (record.job for record in context.records.active()):
        if job.status != "running" or job.spec.labels.get("app_name") != "controller" or not job.ports:
            continue
        with context.launcher.network_namespace(job.spec.id) as netns_fd:
            if netns_fd is None:
                continue
            database_ports = context.network.internal_routes.ports_to_test()
            paths = [
                NetworkPath("other jobs", "forward", (config.host_ip, job.ports[0])),
                *(NetworkPath("databases", "forward", (config.gateway, port)) for port in database_ports),
            ]
            problems = await check_paths(netns_fd, (config.gateway, 53), paths, context.network.firewall_fix)
        has_ended = all(record.job.spec.id != job.spec.id for record in context.records.active())
        return [] if has_ended else problems
    return []


async def check_paths(
    netns_fd: int, nameserver: tuple[str, int], paths: Sequence[NetworkPath], fix: Callable[[set[str]], str]
) -> list[str]:
    """Test DNS and `paths` from a namespace, within four seconds. `fix` returns the advice for the blocked hooks."""
    dns = NetworkPath("DNS", "input", nameserver, _LOCAL_QUERY)
    all_paths = [dns, *paths]
    results, is_upstream_dead = await asyncio.gather(
        asyncio.gather(*(_is_blocked(netns_fd, path) for path in all_paths)), _is_upstream_dead(netns_fd, dns)
    )
    problems = []
    if blocked := [path for path, is_blocked in zip(all_paths, results, strict=True) if is_blocked]:
        names = " or ".join(dict.fromkeys(path.name for path in blocked))
        advice = (
            fix({path.hook for path in blocked}) or "; check the host's firewalls for rules that drop their packets"
        )
        problems.append(f"jobs cannot reach {names}, although the host can{advice}")
    if is_upstream_dead:
        problems.append("jobs cannot look up example.com; check the name servers in the host's /etc/resolv.conf")
    return problems


async def _is_blocked(netns_fd: int, path: NetworkPath) -> bool:
    async def works(source_fd: int | None) -> bool:
        return await _exchange(source_fd, path.address, path.query, _TIMEOUT_S) is not None

    return not await works(netns_fd) and await works(None) and not await works(netns_fd)


async def _is_upstream_dead(netns_fd: int, dns: NetworkPath) -> bool:
    """Return whether the node's DNS server responds, but cannot forward. One lost query is not enough."""
    queries = (dns.query, _PUBLIC_QUERY, _PUBLIC_QUERY)
    local, *public = await asyncio.gather(*(_exchange(netns_fd, dns.address, q, _LOOKUP_TIMEOUT_S) for q in queries))
    return local is not None and all(response is None or response[3] & 0x0F == _SERVFAIL for response in public)


async def _exchange(netns_fd: int | None, address: tuple[str, int], query: bytes, timeout_s: float) -> bytes | None:
    """Send a UDP query and return the response, or without a query connect by TCP. Return None after a failure."""
    loop, kind = asyncio.get_running_loop(), socket.SOCK_DGRAM if query else socket.SOCK_STREAM
    with socket.socket(type=kind) if netns_fd is None else socket_in(netns_fd, socket.AF_INET, kind) as client:
        client.setblocking(False)
        try:
            async with asyncio.timeout(timeout_s):
                await loop.sock_connect(client, address)
                if not query:
                    return b""
                await loop.sock_sendall(client, query)
                return await loop.sock_recv(client, _RESPONSE_MAX_BYTES)
        except OSError:  # includes TimeoutError
            return None
