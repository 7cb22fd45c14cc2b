"""Determine the client's address in a platform service that runs as a job behind the router.

The router replaces `X-Forwarded-For`, but an app's job can connect to a published port directly and send any header.
The header is therefore used only if the connection does not come from a job. The firewall, which no job controls, makes
jobs recognizable: one on this node has an address of the job network, and one on another node has a source port in
`JOB_SOURCE_PORTS`. Machines outside the cluster cannot reach a published port.
"""

from __future__ import annotations

import socket
from functools import cache
from ipaddress import IPv4Address, IPv4Network, ip_address
from pathlib import Path

from starlette.requests import HTTPConnection

JOB_SOURCE_PORTS = range(16384, 32768)
"""Equal to `netns.nat.JOB_SOURCE_PORTS`, which this package may not import."""


def client_address(connection: HTTPConnection) -> str:
    """Return the IP address of a request's client, or an empty string on a Unix socket."""
    if connection.client is None:
        return ""
    host, port = connection.client
    if port in JOB_SOURCE_PORTS or any(ip_address(host) in network for network in _job_networks()):
        return host
    return normalize_address(connection.headers.get("X-Forwarded-For", "")) or host


def normalize_address(text: str) -> str:
    """Return an IP address in canonical form and without a zone, or an empty string if the text is not one."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)


@cache
def _job_networks() -> list[IPv4Network]:
    """Return this job's gateway and directly connected networks, from its routing table (proc_net(5))."""
    networks = []
    for fields in map(str.split, Path("/proc/net/route").read_text(encoding="utf-8").splitlines()[1:]):
        destination, gateway, mask = (IPv4Address(socket.ntohl(int(fields[index], 16))) for index in (1, 2, 7))
        networks.append(IPv4Network(gateway if int(gateway) else f"{destination}/{mask}"))
    return networks
