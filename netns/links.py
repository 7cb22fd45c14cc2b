"""Bridge, veth, addresses, routes, tracked connections: the only importer of pyroute2, through its asyncio classes.

What every job needs (`add_veth`, `configure_inside`) is packed by `netns.rtnetlink` instead, which is quicker.

A veth is made with its far end straight inside the job's namespace, so it is never seen on the host, and the
bridge port is isolated (jobs talk only through the host, where the firewall sees them), in hairpin mode, and locked to
its own hardware address.
A veth is never deleted in a job's way (it waits 28 ms for RCU): the death of its namespace takes it along. That makes
who asks for one meanwhile wait for the kernel's lock, hence `connect` asks in a thread of this file.
Called by `hostd.runtime.network.manager`.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from errno import ENODEV, ENXIO
from importlib.util import find_spec, module_from_spec
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any

from netns import rtnetlink
from netns.errors import KernelError

# pyroute2's `__init__` only gathers names, and imports every netlink family for that, Wi-Fi too: it is not run.
if _spec := find_spec("pyroute2"):
    sys.modules.setdefault("pyroute2", module_from_spec(_spec))

import pyroute2.config.log  # noqa: F401 — keeps its log quiet
from pyroute2.iproute import AsyncIPRoute
from pyroute2.netlink.exceptions import NetlinkError
from pyroute2.netlink.nfnetlink.nfctsocket import AsyncNFCTSocket, NFCTAttrTuple

INNER_NAME = "eth0"
_SIOCGIFMTU, _IFREQ_MTU = 0x8921, struct.Struct("16si20x")
_NETWORK_BITS_MIN = 8
_GUEST_KINDS = ("bridge", "veth", "tun", "wireguard")
"""The kinds of device behind which other software puts containers, virtual machines and VPN clients."""


@contextmanager
def _refusals(request: str, target: str) -> Iterator[None]:
    """Turn netlink's refusal into a `KernelError` that names what it was about."""
    try:
        yield
    except NetlinkError as error:
        raise KernelError(int(error.code), request, target) from error


def index_of(name: str) -> int:
    """Return a link's index, 0 when there is none of that name."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return 0


def device_mtu(name: str) -> int:
    """Return the MTU of a device, in bytes; 0 if there is none of that name. Source: netdevice(7)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket, suppress(OSError):
        return int(_IFREQ_MTU.unpack(fcntl.ioctl(any_socket, _SIOCGIFMTU, _IFREQ_MTU.pack(name.encode(), 0)))[1])
    return 0


def mac_of(address: IPv4Address) -> str:
    """Return the fixed hardware address of an IP address, so that neighbour entries are never stale."""
    return _packed_mac(address).hex(":")


def _packed_mac(address: IPv4Address) -> bytes:
    return b"\x02\x64" + address.packed


class Links:
    """The links of the network namespace in which `open_links` was entered."""

    def __init__(self, route: Any, per_job: socket.socket, thread: ThreadPoolExecutor) -> None:
        self._route = route
        self._per_job = per_job
        self._thread = thread
        self._dumping = asyncio.Lock()

    async def _dump(self, kind: str, **chosen: Any) -> list[Any]:
        """Return all entries of a kind; one dump at a time, for the kernel refuses a second one on a socket (EBUSY)."""
        async with self._dumping:
            return [entry async for entry in await getattr(self._route, kind)("dump", **chosen)]

    async def ensure_bridge(self, name: str, gateway: IPv4Interface, mtu: int) -> None:
        """Make the bridge with its address, or bring an existing one to that state.

        IPv6 is off on it: no rule of ours guards link-local addresses, so the host must not listen there.
        """
        with _refusals("RTM_NEWLINK", name):
            if not index_of(name):
                await self._route.link("add", ifname=name, kind="bridge", br_stp_state=0, br_mcast_snooping=0)
            index = index_of(name)
            _disable_ipv6(name)
            # An address of its own: by itself a bridge takes its ports' lowest, and jobs' neighbour entries go stale.
            if await self._mac(index) != mac_of(gateway.ip):  # setting even the same one forgets all neighbours
                await self._route.link("set", index=index, address=mac_of(gateway.ip))
            await self._route.link("set", index=index, mtu=mtu, state="up")
        with _refusals("RTM_NEWADDR", f"{gateway} on {name}"):
            await self._route.addr("replace", index=index, address=str(gateway.ip), prefixlen=gateway.network.prefixlen)
            for stale in await self._addresses(index):
                if stale != gateway:
                    await self._route.addr("del", index=index, address=str(stale.ip), prefixlen=stale.network.prefixlen)

    async def _mac(self, index: int) -> str:
        links = await self._route.link("get", index=index)
        return str(links[0].get("address"))

    async def _addresses(self, index: int = 0) -> list[IPv4Interface]:
        """Return the addresses of a device, or of all."""
        chosen = {"index": index} if index else {}
        found = await self._dump("addr", family=socket.AF_INET, **chosen)
        return [IPv4Interface(f"{entry.get('address')}/{entry['prefixlen']}") for entry in found]

    async def network_of(self, device: str) -> IPv4Network | None:
        """Return the network that a device has an address in, `None` without one."""
        index = index_of(device)
        found = await self._addresses(index) if index else []
        return found[0].network if found else None

    async def networks(self, but: str) -> frozenset[IPv4Network]:
        """Return all networks that this host has routes to, its own addresses among them, except by the device `but`.

        Routes to more than a /8 lead everywhere, like the default route: no network is meant by them.
        """
        index, found = index_of(but), set()
        for route in await self._dump("route", family=socket.AF_INET):
            if route["dst_len"] >= _NETWORK_BITS_MIN and route.get("oif") != index:
                found.add(IPv4Network(f"{route.get('dst')}/{route['dst_len']}"))
        return frozenset(found)

    async def forget_udp_flows(self, number: int, but: IPv4Address | None = None) -> int:
        """Make the kernel forget the UDP flows to this port of the host that do not lead to `but`; return how many.

        Otherwise a client that keeps sending reaches the ended job for ever. TCP connections end with the job.
        """
        own = {str(interface.ip) for interface in await self._addresses()}
        forgotten = 0
        async with AsyncNFCTSocket() as tracking:
            with _refusals("IPCTNL_MSG_CT_GET", f"udp port {number}"):
                wanted = NFCTAttrTuple(proto=socket.IPPROTO_UDP, dport=number)
                flows = [flow async for flow in await tracking.dump(tuple_orig=wanted)]
            for flow in flows:
                there = NFCTAttrTuple.from_netlink(socket.AF_INET, flow.get_attr("CTA_TUPLE_ORIG"))
                back = NFCTAttrTuple.from_netlink(socket.AF_INET, flow.get_attr("CTA_TUPLE_REPLY"))
                if there.dport == number and there.daddr in own and back.saddr != str(but):
                    with suppress(NetlinkError):  # it ended by itself
                        await tracking.entry("del", tuple_orig=there)
                        forgotten += 1
        return forgotten

    async def connect(
        self, name: str, bridge: str, netns_fd: int, netlink_fd: int, address: IPv4Interface, mtu: int
    ) -> None:
        """Make a veth into a namespace and set it up inside; the first host of the address's network is its router.

        Takes both fds over: they are closed afterwards, also on failure, and also if nobody waits any more.
        """

        def make() -> None:
            try:
                self.add_veth(name, bridge, netns_fd, address.ip, mtu)
            except BaseException:
                os.close(netlink_fd)
                raise
            finally:
                os.close(netns_fd)
            configure_inside(netlink_fd, address, address.network[1])

        await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, make))

    def add_veth(self, name: str, bridge: str, netns_fd: int, address: IPv4Address, mtu: int) -> None:
        """Make a veth: `name` is a port of the bridge, its far end `eth0` in the namespace, to be configured there.

        The bridge and the host have static entries for both addresses, so no other job can claim them.
        """
        if not (index := index_of(bridge)):
            raise KernelError(ENODEV, "RTM_NEWLINK", f"{name} on {bridge}")
        mac = _packed_mac(address)
        veth = rtnetlink.new_veth(name, index, mtu, INNER_NAME, mac, netns_fd)
        rtnetlink.exchange(self._per_job, [veth, rtnetlink.isolate_port(name)])
        pins = [rtnetlink.pin_sender(index_of(name), mac), rtnetlink.pin_neighbour(index, address, mac)]
        rtnetlink.exchange(self._per_job, pins)

    async def ports(self, bridge: str) -> frozenset[str]:
        """Return the names of all links that are ports of the bridge; none without a bridge."""
        if not (master := index_of(bridge)):
            return frozenset()
        return frozenset(str(link.get("ifname")) for link in await self._dump("link") if link.get("master") == master)

    async def remove(self, name: str) -> None:
        """Delete a link (slow: waits for RCU); one that is not there is fine."""
        if not (index := index_of(name)):
            return
        try:
            await self._route.link("del", index=index)
        except NetlinkError as error:
            if error.code not in (ENODEV, ENXIO):
                raise KernelError(int(error.code), "RTM_DELLINK", name) from error

    async def egress_mtu(self) -> int:
        """Return the MTU, in bytes, of the device that the default route leads to; 0 without one."""
        found = await self._dump("route", family=socket.AF_INET, table=254)
        routes = [route for route in found if route["dst_len"] == 0 and route.get("oif")]
        if not routes:
            return 0
        best = min(routes, key=lambda route: int(route.get("priority") or 0))
        return await self._mtu(int(best.get("oif")))

    async def uplinks(self, addresses: Collection[str], ignored_prefix: str) -> frozenset[str]:
        """Return the names of the devices that face other machines.

        These are the devices with a default route or one of `addresses`, and all that are not of `_GUEST_KINDS`:
        network cards, bonds and VLANs. Names with `ignored_prefix` are skipped, because a host has hundreds of them.
        """
        routes = await self._dump("route", family=socket.AF_INET, table=254)
        assigned = await self._dump("addr", family=socket.AF_INET)
        primary = {route.get("oif") for route in routes if route["dst_len"] == 0}
        primary |= {entry["index"] for entry in assigned if entry.get("local") in addresses}
        found = set()
        for index, name in socket.if_nameindex():
            if name == "lo" or name.startswith(ignored_prefix):
                continue
            if index in primary or await self._is_external(index, name):
                found.add(name)
        return frozenset(found)

    async def _is_external(self, index: int, name: str) -> bool:
        try:
            links = await self._route.link("get", index=index)
        except NetlinkError as error:
            if error.code == ENODEV:  # deleted since it was listed
                return False
            raise KernelError(int(error.code), "RTM_GETLINK", name) from error
        return links[0].get(("linkinfo", "kind")) not in _GUEST_KINDS

    async def _mtu(self, index: int) -> int:
        links = await self._route.link("get", index=index)
        return int(links[0].get("mtu"))


@asynccontextmanager
async def open_links() -> AsyncIterator[Links]:
    """Speak to the network namespace of the calling thread."""
    async with AsyncIPRoute() as route:
        with rtnetlink.open_socket() as per_job, ThreadPoolExecutor(1, thread_name_prefix="netns-links") as thread:
            yield Links(route, per_job, thread)


def configure_inside(netlink_fd: int, address: IPv4Interface, gateway: IPv4Address) -> None:
    """Through a netlink socket that was opened inside a namespace: lo and eth0 up, address, default route.

    Takes the fd over: it is closed afterwards, also on failure.
    """
    with rtnetlink.open_socket(netlink_fd) as inner:
        up = [rtnetlink.raise_link("lo"), rtnetlink.raise_link(INNER_NAME), rtnetlink.get_link(INNER_NAME)]
        index = rtnetlink.index_in(rtnetlink.exchange(inner, up)[0])
        default = rtnetlink.new_default_route(index, gateway)
        rtnetlink.exchange(inner, [rtnetlink.new_address(index, address), default])


def _disable_ipv6(device: str) -> None:
    """Write the switch where the kernel has IPv6 at all."""
    switch = Path("/proc/sys/net/ipv6/conf") / device / "disable_ipv6"
    if switch.exists():
        switch.write_text("1")
