"""Add, announce and remove the address that moves between the hosts of a cluster.

Source: rtnetlink(7), packet(7), RFC 826 and RFC 5227.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface

from pyroute2 import AsyncIPRoute

LABEL = "hostd:floating"
"""Marks the address, so that it is found again after a crash."""
_ETH_P_ARP, _ETH_P_IP, _ARPHRD_ETHER, _ARPOP_REQUEST = 0x0806, 0x0800, 1, 1
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_PROBE_COUNT, _PROBE_INTERVAL_S = 3, 0.3


async def host_addresses(excluded_devices: Collection[str]) -> dict[IPv4Interface, str]:
    """Return the device of each IPv4 address of this host, except the floating one and those on loopback."""
    names = dict(socket.if_nameindex())
    async with AsyncIPRoute() as iproute:
        return {
            IPv4Interface(f"{entry.get('local')}/{entry['prefixlen']}"): names[entry["index"]]
            async for entry in await iproute.addr("dump", family=socket.AF_INET)
            if entry.get("label") != LABEL and names.get(entry["index"], "lo") not in ("lo", *excluded_devices)
        }


async def gateways() -> set[str]:
    """Return the addresses of the routers that this host's IPv4 routes lead through."""
    async with AsyncIPRoute() as iproute:
        routes = [route async for route in await iproute.route("dump", family=socket.AF_INET)]
    return {gateway for route in routes if (gateway := route.get("gateway"))}


async def ensure_floating(address: IPv4Address | None, device: str = "") -> None:
    """Give the host exactly this floating address, or none. Raises `pyroute2.NetlinkError` or `OSError`.

    It is added as a /32, so that the kernel adds no route and keeps the host's own address as the source.
    """
    desired = {(socket.if_nametoindex(device), str(address))} if address else set()
    async with AsyncIPRoute() as iproute:
        entries = [entry async for entry in await iproute.addr("dump", family=socket.AF_INET)]
        present = {(entry["index"], entry.get("local")) for entry in entries if entry.get("label") == LABEL}
        for index, local in present - desired:
            await iproute.addr("del", index=index, address=local, prefixlen=32)
        # With a provider's floating IP, the operator may have configured it on every host.
        if all(entry.get("local") != str(address) for entry in entries if entry.get("label") != LABEL):
            for index, local in desired - present:
                await iproute.addr("add", index=index, address=local, prefixlen=32, label=LABEL)


def _open_arp(device: str) -> socket.socket:
    arp = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
    try:
        arp.bind((device, _ETH_P_ARP))
    except OSError:
        arp.close()
        raise
    return arp


def _broadcast_request(arp: socket.socket, sender: IPv4Address, target: IPv4Address) -> None:
    device, _, _, hardware_type, mac = arp.getsockname()
    if hardware_type == _ARPHRD_ETHER:
        request = _ARP.pack(_ARPHRD_ETHER, _ETH_P_IP, 6, 4, _ARPOP_REQUEST, mac, sender.packed, b"", target.packed)
        arp.sendto(request, (device, _ETH_P_ARP, 0, 0, b"\xff" * 6))


def announce(address: IPv4Address, device: str) -> None:
    """Make the neighbours send the address's traffic to this host. Raises `OSError`."""
    with _open_arp(device) as arp:
        _broadcast_request(arp, address, address)


async def is_in_use(address: IPv4Address, device: str) -> bool:
    """Return whether another machine on the device's network has the address. Takes about a second."""
    with _open_arp(device) as arp:
        for _ in range(_PROBE_COUNT):
            _broadcast_request(arp, IPv4Address(0), address)
            with suppress(TimeoutError):
                async with asyncio.timeout(_PROBE_INTERVAL_S):
                    while True:
                        packet = await asyncio.get_running_loop().sock_recv(arp, _ARP.size)
                        if len(packet) == _ARP.size and _ARP.unpack(packet)[6] == address.packed:
                            return True
    return False
