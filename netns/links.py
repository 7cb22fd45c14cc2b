"""Manage the bridge, veth pairs, addresses, routes and conntrack entries through pyroute2.

Each job gets a veth pair whose inner end is created directly in the job's namespace. The outer end is a bridge port
in hairpin mode, locked to the job's MAC address. The port is isolated, so jobs communicate only through the host, where
the firewall filters their packets.

Deleting a veth waits about 28 ms for an RCU grace period. Jobs therefore do not delete their pairs. The kernel deletes
each pair together with its namespace. Netlink requests block on the kernel's lock during that cleanup. `Links.connect`
therefore runs in a worker thread. It sends pyroute2's messages on plain sockets, because `IPRoute` needs three times
the CPU time for each job, and holds the GIL meanwhile.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import struct
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from errno import ENODEV, ENXIO
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from socket import AF_BRIDGE, AF_INET
from typing import Any

from pyroute2 import AsyncIPRoute, AsyncNFCTSocket, NetlinkError
from pyroute2.netlink import (
    NLA_F_NESTED,
    NLM_F_ACK,
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    NLM_F_REQUEST,
    nlmsgerr,
    rtnl,
)
from pyroute2.netlink.nfnetlink.nfctsocket import IPS_NAT_MASK, IPS_SEEN_REPLY, NFCTAttrTuple
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import NTF_MASTER, NUD_NOARP, NUD_PERMANENT, ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from netns.errors import KernelError
from netns.syscalls import closing

JOB_INTERFACE_NAME = "eth0"
_SIOCGIFMTU, _SIOCGIFINDEX, _IFREQ_INT = 0x8921, 0x8933, struct.Struct("16si20x")
_CREATE, _REPLACE = NLM_F_CREATE | NLM_F_EXCL, NLM_F_CREATE | NLM_F_REPLACE
_ACK_MAX_BYTES = 4096
_MIN_PREFIX_LENGTH = 8
_MAIN_TABLE = 254
_REPLIED_OR_TRANSLATED = IPS_SEEN_REPLY | IPS_NAT_MASK
_NF_CALL_IPTABLES = ("linkinfo", "data", "br_nf_call_iptables")
_INTERNAL_LINK_KINDS = ("bridge", "veth", "tun", "wireguard")
"""Device kinds that other software uses for containers, virtual machines and VPN clients."""
_JOB_PORT_OPTIONS = (
    ("IFLA_BRPORT_ISOLATED", 1),  # no traffic to other isolated ports
    ("IFLA_BRPORT_MODE", 1),  # hairpin: a job can reach its own published ports
    ("IFLA_BRPORT_LOCKED", 1),  # accept frames only from MAC addresses that have an FDB entry for this port
    ("IFLA_BRPORT_LEARNING", 0),
    ("IFLA_BRPORT_UNICAST_FLOOD", 0),
    ("IFLA_BRPORT_MCAST_FLOOD", 0),
    ("IFLA_BRPORT_BCAST_FLOOD", 0),
)
"""Options of a job's bridge port. Source: bridge(8), and IFLA_BRPORT_* in linux/if_link.h."""


@contextmanager
def _kernel_errors(request: str, target: str) -> Iterator[None]:
    """Convert a `NetlinkError` to a `KernelError` that names the request and its target."""
    try:
        yield
    except NetlinkError as error:
        raise KernelError(int(error.code), request, target) from error


def link_index(name: str) -> int:
    """Return a link's index, or 0 if the link does not exist."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return 0


def device_mtu(name: str) -> int:
    """Return a device's MTU in bytes, or 0 if the device does not exist."""
    with socket.socket(AF_INET, socket.SOCK_DGRAM) as any_socket, suppress(OSError):
        return _query_device(any_socket, _SIOCGIFMTU, name)
    return 0


def _query_device(any_socket: socket.socket, request: int, name: str) -> int:
    """Return an integer property of a device in the socket's namespace. Source: netdevice(7)."""
    return int(_IFREQ_INT.unpack(fcntl.ioctl(any_socket, request, _IFREQ_INT.pack(name.encode(), 0)))[1])


def mac_address(address: IPv4Address) -> str:
    """Derive a MAC address from an IP address, so that reusing the address never leaves a stale neighbour entry."""
    return (b"\x02\x64" + address.packed).hex(":")


class Links:
    """The links of the network namespace in which `open_links` was entered."""

    def __init__(self, iproute: Any, thread: ThreadPoolExecutor) -> None:
        self._iproute = iproute
        self._thread = thread
        self._dump_lock = asyncio.Lock()

    async def _dump(self, kind: str, **filters: Any) -> list[Any]:
        """Return all entries of a kind. Dumps are serialized, because a second one on a socket fails with EBUSY."""
        async with self._dump_lock:
            return [entry async for entry in await getattr(self._iproute, kind)("dump", **filters)]

    async def ensure_bridge(self, name: str, gateway: IPv4Interface, mtu: int) -> None:
        """Create the bridge with its address, or update an existing bridge to match.

        IPv6 is disabled on the bridge, because the firewall has no rules for link-local addresses.
        """
        with _kernel_errors("RTM_NEWLINK", name):
            if not link_index(name):
                await self._iproute.link("add", ifname=name, kind="bridge", br_stp_state=0, br_mcast_snooping=0)
            index = link_index(name)
            _disable_ipv6(name)
            # Without a fixed MAC address, a bridge adopts the lowest one of its ports, and the jobs' neighbour entries
            # become stale.
            (link,) = await self._iproute.link("get", index=index)
            if link.get("address") != mac_address(gateway.ip):  # setting the MAC flushes all neighbour entries
                await self._iproute.link("set", index=index, address=mac_address(gateway.ip))
            if (link.get("mtu"), link.get("state")) != (mtu, "up"):
                await self._iproute.link("set", index=index, mtu=mtu, state="up")
        with _kernel_errors("RTM_NEWADDR", f"{gateway} on {name}"):
            if await self._addresses(index) == [gateway]:
                return
            await self._iproute.addr(
                "replace", index=index, address=str(gateway.ip), prefixlen=gateway.network.prefixlen
            )
            for address in await self._addresses(index):
                if address != gateway:
                    await self._iproute.addr(
                        "del", index=index, address=str(address.ip), prefixlen=address.network.prefixlen
                    )

    async def device_group(self, name: str) -> int:
        """Return a device's group, a number that firewall rules can match. Source: ip-link(8)."""
        with _kernel_errors("RTM_GETLINK", name):
            (link,) = await self._iproute.link("get", ifname=name)
        return int(link.get("group"))

    async def set_device_group(self, name: str, group: int) -> None:
        """Move a device to a group from 0 to 2**31 - 1."""
        with _kernel_errors("RTM_SETLINK", name):
            # An index together with a name is a rename, which kernels before 6.2 refuse for a device that is up.
            await self._iproute.link("set", ifname=name, group=group)

    async def filter_bridges(self, ignored_bridge: str, ignored_prefix: str) -> list[str]:
        """Pass the other bridges' IPv4 traffic to the firewall whatever the value of `bridge-nf-call-iptables`.

        Returns the names of the bridges that did not have this option, `nf_call_iptables`, before.
        """
        changed_names = []
        for index, name in socket.if_nameindex():
            link = None if name == ignored_bridge or name.startswith(ignored_prefix) else await self._link(index, name)
            if link and link.get(("linkinfo", "kind")) == "bridge" and not link.get(_NF_CALL_IPTABLES):
                with _kernel_errors("RTM_SETLINK", name):
                    await self._iproute.link("set", index=index, kind="bridge", br_nf_call_iptables=1)
                changed_names.append(name)
        return changed_names

    async def _addresses(self, index: int = 0) -> list[IPv4Interface]:
        """Return the IPv4 addresses of a device, or of all devices if `index` is 0."""
        filters = {"index": index} if index else {}
        entries = await self._dump("addr", family=AF_INET, **filters)
        return [IPv4Interface(f"{entry.get('address')}/{entry['prefixlen']}") for entry in entries]

    async def device_network(self, device: str) -> IPv4Network | None:
        """Return the network of a device's first IPv4 address, or None if it has none."""
        index = link_index(device)
        addresses = await self._addresses(index) if index else []
        return addresses[0].network if addresses else None

    async def routed_networks(self, exclude_device: str) -> frozenset[IPv4Network]:
        """Return the networks that this host has routes to, including its own addresses.

        Routes through `exclude_device` are skipped. So are routes wider than /8, which act as default routes.
        """
        index, networks = link_index(exclude_device), set()
        for route in await self._dump("route", family=AF_INET):
            if route["dst_len"] >= _MIN_PREFIX_LENGTH and route.get("oif") != index:
                networks.add(IPv4Network(f"{route.get('dst')}/{route['dst_len']}"))
        return frozenset(networks)

    async def flush_udp_flows(self, port: int, keep: IPv4Address | None = None) -> int:
        """Delete the conntrack entries of UDP flows to a port of this host, and return how many were deleted.

        Flows that are translated to `keep` remain. Without this, a client that keeps sending would stay mapped to a job
        that has exited. TCP needs no such cleanup, because its connections end with the job.
        """
        local_addresses = {str(interface.ip) for interface in await self._addresses()}
        deleted_count = 0
        async with AsyncNFCTSocket() as conntrack:
            with _kernel_errors("IPCTNL_MSG_CT_GET", f"udp port {port}"):
                query = NFCTAttrTuple(proto=socket.IPPROTO_UDP, dport=port)
                flows = [flow async for flow in await conntrack.dump(tuple_orig=query)]
            for flow in flows:
                original = NFCTAttrTuple.from_netlink(AF_INET, flow.get_attr("CTA_TUPLE_ORIG"))
                reply = NFCTAttrTuple.from_netlink(AF_INET, flow.get_attr("CTA_TUPLE_REPLY"))
                if original.dport == port and original.daddr in local_addresses and reply.saddr != str(keep):
                    with suppress(NetlinkError):  # the entry has already expired
                        await conntrack.entry("del", tuple_orig=original)
                        deleted_count += 1
        return deleted_count

    async def flush_untranslated_flows(self, subnet: IPv4Network) -> None:
        """Delete the conntrack entries of flows that left `subnet` without NAT and got no reply.

        The first packet of a flow decides its NAT. A connection that began while the rules were missing would
        otherwise retransmit its SYN untranslated until it times out, after two minutes.
        """
        async with AsyncNFCTSocket() as conntrack:
            with _kernel_errors("IPCTNL_MSG_CT_GET", str(subnet)):
                flows = [flow async for flow in await conntrack.dump(status=0, status_mask=_REPLIED_OR_TRANSLATED)]
            for flow in flows:
                original = NFCTAttrTuple.from_netlink(AF_INET, flow.get_attr("CTA_TUPLE_ORIG"))
                has_left = IPv4Address(original.saddr) in subnet and IPv4Address(original.daddr) not in subnet
                if has_left and not flow.get_attr("CTA_STATUS") & _REPLIED_OR_TRANSLATED:  # for kernels before 5.15
                    with suppress(NetlinkError):  # the entry has already expired
                        await conntrack.entry("del", tuple_orig=original)

    async def connect(
        self, name: str, bridge: str, netns_fd: int, netlink_fd: int, address: IPv4Interface, mtu: int
    ) -> None:
        """Connect a network namespace to the bridge with a veth pair, and configure the namespace.

        The outer end is called `name`. The inner end is `eth0`, with `address` and a default route through the first
        host of the address's network. `netlink_fd` is a NETLINK_ROUTE socket that was opened inside the namespace.

        Takes ownership of both file descriptors and closes them, even on failure or cancellation.

        Raises:
            KernelError: The bridge does not exist, or the kernel rejected a request.
        """

        def connect_in_thread() -> None:
            with closing(netns_fd), socket.socket(fileno=netlink_fd) as netlink:
                _add_veth(name, bridge, netns_fd, address.ip, mtu)
                _configure_namespace(netlink, address)

        await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, connect_in_thread))

    async def reattach(self, bridge: str, addresses: Mapping[str, IPv4Address]) -> list[str]:
        """Attach the veths again whose static neighbour entry is gone, and return their names.

        The kernel drops those entries when the bridge is deleted, goes down or loses its address. `addresses` has the
        address of the namespace behind each veth.
        """
        with _kernel_errors("RTM_GETNEIGH", bridge):
            entries = await self._dump("neigh", family=AF_INET, ifindex=link_index(bridge), state=NUD_PERMANENT)
        static_addresses = {entry.get("dst") for entry in entries}
        names = [name for name, address in addresses.items() if str(address) not in static_addresses]
        for name in names:
            try:
                await asyncio.get_running_loop().run_in_executor(self._thread, _reattach, name, bridge, addresses[name])
            except KernelError:
                if link_index(name):  # Otherwise its job has just ended.
                    raise
        return names

    async def bridge_ports(self, bridge: str) -> frozenset[str]:
        """Return the names of the bridge's ports. The result is empty if the bridge does not exist."""
        if not (master := link_index(bridge)):
            return frozenset()
        return frozenset(str(link.get("ifname")) for link in await self._dump("link") if link.get("master") == master)

    async def remove(self, name: str) -> None:
        """Delete a link if it exists. This is slow, because the kernel waits for an RCU grace period."""
        if not (index := link_index(name)):
            return
        try:
            await self._iproute.link("del", index=index)
        except NetlinkError as error:
            if error.code not in (ENODEV, ENXIO):
                raise KernelError(int(error.code), "RTM_DELLINK", name) from error

    async def egress_mtu(self) -> int:
        """Return the MTU, in bytes, of the default route's device, or 0 if there is no default route."""
        all_routes = await self._dump("route", family=AF_INET, table=_MAIN_TABLE)
        routes = [route for route in all_routes if route["dst_len"] == 0 and route.get("oif")]
        if not routes:
            return 0
        default_route = min(routes, key=lambda route: int(route.get("priority") or 0))
        return await self._mtu(int(default_route.get("oif")))

    async def uplinks(self, addresses: Collection[str], ignored_prefix: str) -> frozenset[str]:
        """Return the names of the devices that face external networks.

        These are the devices with a default route or one of `addresses`, and all whose kind is not in
        `_INTERNAL_LINK_KINDS`, such as network cards, bonds and VLANs. Names that start with `ignored_prefix` are
        skipped, because a host has hundreds of them.
        """
        routes = await self._dump("route", family=AF_INET, table=_MAIN_TABLE)
        address_entries = await self._dump("addr", family=AF_INET)
        primary_indexes = {route.get("oif") for route in routes if route["dst_len"] == 0}
        primary_indexes |= {entry["index"] for entry in address_entries if entry.get("local") in addresses}
        names = set()
        for index, name in socket.if_nameindex():
            if name == "lo" or name.startswith(ignored_prefix):
                continue
            if index in primary_indexes or await self._is_external_device(index, name):
                names.add(name)
        return frozenset(names)

    async def _is_external_device(self, index: int, name: str) -> bool:
        link = await self._link(index, name)
        return link is not None and link.get(("linkinfo", "kind")) not in _INTERNAL_LINK_KINDS

    async def _link(self, index: int, name: str) -> Any:
        """Return a link's attributes, or None if it was deleted since it was listed."""
        try:
            return (await self._iproute.link("get", index=index))[0]
        except NetlinkError as error:
            if error.code == ENODEV:
                return None
            raise KernelError(int(error.code), "RTM_GETLINK", name) from error

    async def _mtu(self, index: int) -> int:
        links = await self._iproute.link("get", index=index)
        return int(links[0].get("mtu"))


@asynccontextmanager
async def open_links() -> AsyncIterator[Links]:
    """Open a netlink connection to the network namespace of the calling thread."""
    async with AsyncIPRoute() as iproute:
        with ThreadPoolExecutor(1, thread_name_prefix="netns-links") as thread:
            yield Links(iproute, thread)


def _add_veth(name: str, bridge: str, netns_fd: int, address: IPv4Address, mtu: int) -> None:
    """Create a veth pair between the bridge and a namespace."""
    if not (bridge_index := link_index(bridge)):
        raise KernelError(ENODEV, "RTM_NEWLINK", f"{name} on {bridge}")
    mac = mac_address(address)
    peer = [("IFLA_IFNAME", JOB_INTERFACE_NAME), ("IFLA_ADDRESS", mac), ("IFLA_MTU", mtu), ("IFLA_NET_NS_FD", netns_fd)]
    info = [("IFLA_INFO_KIND", "veth"), ("IFLA_INFO_DATA", {"attrs": [("VETH_INFO_PEER", {"attrs": peer})]})]
    link = [("IFLA_IFNAME", name), ("IFLA_MTU", mtu), ("IFLA_MASTER", bridge_index), ("IFLA_LINKINFO", {"attrs": info})]
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE) as netlink:
        with _kernel_errors("RTM_NEWLINK", name):
            _send(netlink, _encode(ifinfmsg(), rtnl.RTM_NEWLINK, _CREATE, flags=IFF_UP, change=IFF_UP, attrs=link))
            # The port needs no link-local address, and a new one makes Chromium on this host abort its requests.
            _disable_ipv6(name)
            index = _query_device(netlink, _SIOCGIFINDEX, name)
        _configure_port(netlink, index, bridge_index, address)


def _reattach(name: str, bridge: str, address: IPv4Address) -> None:
    """Make a veth a port of the bridge. It is down meanwhile, because a new port is not isolated."""
    index, bridge_index = link_index(name), link_index(bridge)
    attrs = [("IFLA_IFNAME", name), ("IFLA_MASTER", bridge_index)]
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE) as netlink:
        with _kernel_errors("RTM_SETLINK", name):
            _send(netlink, _encode(ifinfmsg(), rtnl.RTM_SETLINK, flags=0, change=IFF_UP, attrs=attrs))
            _configure_port(netlink, index, bridge_index, address)
            _send(netlink, _encode(ifinfmsg(), rtnl.RTM_SETLINK, index=index, flags=IFF_UP, change=IFF_UP))


def _configure_port(netlink: socket.socket, index: int, bridge_index: int, address: IPv4Address) -> None:
    """Isolate a port. Static FDB and neighbour entries tie its addresses to it, so no other job can claim them."""
    mac = mac_address(address)
    port = [("IFLA_PROTINFO", {"attrs": _JOB_PORT_OPTIONS}, NLA_F_NESTED)]
    fdb_entry = {"family": AF_BRIDGE, "state": NUD_NOARP, "flags": NTF_MASTER, "attrs": [("NDA_LLADDR", mac)]}
    neighbour = {"family": AF_INET, "state": NUD_PERMANENT, "attrs": [("NDA_DST", str(address)), ("NDA_LLADDR", mac)]}
    with _kernel_errors("RTM_SETLINK", f"the port of {address}"):
        _send(netlink, _encode(ifinfmsg(), rtnl.RTM_SETLINK, family=AF_BRIDGE, index=index, attrs=port))
    with _kernel_errors("RTM_NEWNEIGH", f"{address} at {mac}"):
        _send(netlink, _encode(ndmsg(), rtnl.RTM_NEWNEIGH, _REPLACE, ifindex=index, **fdb_entry))
        _send(netlink, _encode(ndmsg(), rtnl.RTM_NEWNEIGH, _REPLACE, ifindex=bridge_index, **neighbour))


def _configure_namespace(netlink: socket.socket, address: IPv4Interface) -> None:
    """Bring up `lo` and `eth0`, and add the address and the default route, in the namespace of `netlink`."""
    gateway = address.network[1]
    for name in ("lo", JOB_INTERFACE_NAME):
        with _kernel_errors("RTM_SETLINK", name):
            _send(netlink, _link_up_request(name))
    with _kernel_errors("RTM_NEWADDR", str(address)):
        index = _query_device(netlink, _SIOCGIFINDEX, JOB_INTERFACE_NAME)
        fields = {"family": AF_INET, "prefixlen": address.network.prefixlen, "attrs": [("IFA_LOCAL", str(address.ip))]}
        _send(netlink, _encode(ifaddrmsg(), rtnl.RTM_NEWADDR, _CREATE, index=index, **fields))
    with _kernel_errors("RTM_NEWROUTE", f"default via {gateway}"):
        _send(netlink, _default_route_request(gateway))


@lru_cache
def _link_up_request(name: str) -> bytes:
    return _encode(ifinfmsg(), rtnl.RTM_SETLINK, flags=IFF_UP, change=IFF_UP, attrs=[("IFLA_IFNAME", name)])


@lru_cache
def _default_route_request(gateway: IPv4Address) -> bytes:
    route = {"family": AF_INET, "table": _MAIN_TABLE, "proto": rtnl.rt_proto["static"], "type": rtnl.rt_type["unicast"]}
    return _encode(rtmsg(), rtnl.RTM_NEWROUTE, _CREATE, attrs=[("RTA_GATEWAY", str(gateway))], **route)


def _encode(message: Any, request_type: int, request_flags: int = 0, /, **fields: Any) -> bytes:
    """Fill an empty pyroute2 message, and encode it as a request. Source: rtnetlink(7)."""
    message.update(fields)
    message["header"].update(type=request_type, flags=NLM_F_REQUEST | NLM_F_ACK | request_flags)
    message.encode()
    return bytes(message.data)


def _send(netlink: socket.socket, request: bytes) -> None:
    """Send a request and check its acknowledgement, which the kernel queues during the send. Raises `NetlinkError`."""
    netlink.send(request)
    ack = nlmsgerr(netlink.recv(_ACK_MAX_BYTES, socket.MSG_DONTWAIT))
    ack.decode()
    if ack["error"]:
        raise NetlinkError(-ack["error"])


def _disable_ipv6(device: str) -> None:
    """Disable IPv6 on a device, if the kernel supports IPv6."""
    sysctl = Path("/proc/sys/net/ipv6/conf") / device / "disable_ipv6"
    if sysctl.exists():
        sysctl.write_text("1")
