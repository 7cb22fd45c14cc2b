"""Probe the other nodes' clocks, versions and path MTUs, and set the `clock`, `version` and `mtu` conditions.

The probes are UDP datagrams between the nodes' API port numbers. They do not use the API itself, because a clock that
is wrong by days makes every TLS handshake fail. The measurement is needed most in that case. Each socket is connected
to one node, so the kernel drops datagrams from any other address. A reply must echo the probe's random nonce.
A reply contains only the time and the node's version.

The offset is estimated as in SNTP (RFC 4330, section 5). The peer read its clock at some moment during the round trip,
so the error is at most half the round trip. A slow node therefore widens the error, but never appears to be wrong.

Padded probes measure the path MTU. On a mesh, the result becomes the MTU of the route to that node. The device keeps
its own MTU, so that larger probes can still be sent and the route recovers with the path.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.kit.workqueue import WorkQueue
from discovery.wire.errors import Unavailable
from hostd.conditions import CLOCK_SKEW_MAX_S, Conditions, clock_condition, version_condition
from hostd.node.cluster import mesh, pathmtu
from hostd.types.cluster import Node
from hostd.types.conditions import Condition
from netns.links import device_mtu

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 3.0
_REPLY_TIMEOUT_S = 1.0
_SAMPLE_TTL_S = 10.0
_PACKET_MAX_BYTES = pathmtu.PROBE_SIZES_BYTES[-1]
_HEADER_BYTES = 28  # IPv4 and UDP
_IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE, _IP_MTU = 10, 3, 14  # ip(7)


class _PathProbe(msgspec.Struct, tag=True):
    nonce: int


class _PathProbeReply(msgspec.Struct, tag=True):
    nonce: int
    time_s: float
    version: str


_DECODER = msgspec.json.Decoder(_PathProbe | _PathProbeReply)


class _ClockSample(NamedTuple):
    """The peer's wall-clock time `time_s` at the local monotonic time `monotonic_s`."""

    time_s: float
    monotonic_s: float
    version: str


class _PeerLink:
    """The socket to one peer. It replies to the peer's probes and keeps the peer's latest reply."""

    def __init__(self, local_address: tuple[str, int], address: str, version: str) -> None:
        """Open the socket. Raises `OSError` if the port is in use or there is no route to the peer."""
        self.address = address
        self.sample: _ClockSample | None = None
        self.mtu_search = pathmtu.MtuSearch()
        self._padded_sizes_bytes: dict[int, int] = {}  # the size of each padded probe of this round, by nonce
        self._delivered_sizes_bytes: set[int] = set()
        self._version = version
        self._nonce, self._sent_at_s = -1, 0.0
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # all links share the local port
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)  # never fragment
            self._socket.bind(local_address)
            self._socket.connect((address, local_address[1]))
        except OSError:
            self._socket.close()
            raise
        asyncio.get_running_loop().add_reader(self._socket, self._receive)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def route_mtu_bytes(self) -> int:
        """Return the kernel's MTU for the route to the peer, in bytes, or 0 if there is no route."""
        try:
            return min(self._socket.getsockopt(socket.IPPROTO_IP, _IP_MTU), _PACKET_MAX_BYTES)
        except OSError:
            return 0

    def probe(self, ceiling_bytes: int) -> None:
        """Start a round: padded probes of at most `ceiling_bytes`, then a small one whose reply ends the round."""
        is_responding = self.sample is not None and self.sample.monotonic_s >= self._sent_at_s
        sizes_bytes = self.mtu_search.sizes_bytes(ceiling_bytes) if is_responding and ceiling_bytes else []
        self._padded_sizes_bytes, self._delivered_sizes_bytes = (
            {secrets.randbits(63): size_bytes for size_bytes in sizes_bytes},
            set(),
        )
        for nonce, size_bytes in self._padded_sizes_bytes.items():
            self._send(_PathProbe(nonce), size_bytes)
        self._nonce, self._sent_at_s = secrets.randbits(63), clock.monotonic_s()
        self._send(_PathProbe(self._nonce))

    def _send(self, message: _PathProbe | _PathProbeReply, packet_bytes: int = 0) -> None:
        with contextlib.suppress(OSError):  # equivalent to a lost datagram
            self._socket.send(msgspec.json.encode(message).ljust(packet_bytes - _HEADER_BYTES))

    def _receive(self) -> None:
        try:
            message = _DECODER.decode(self._socket.recv(_PACKET_MAX_BYTES))
        except (OSError, ValueError):  # an ICMP error for an earlier probe, or a malformed datagram
            return
        round_trip_s = clock.monotonic_s() - self._sent_at_s
        if isinstance(message, _PathProbe):
            self._send(_PathProbeReply(message.nonce, clock.now_s(), self._version))
        elif message.nonce in self._padded_sizes_bytes:
            self._delivered_sizes_bytes.add(self._padded_sizes_bytes[message.nonce])
        elif message.nonce == self._nonce and round_trip_s <= _REPLY_TIMEOUT_S:
            self.sample = _ClockSample(message.time_s, self._sent_at_s + round_trip_s / 2, message.version)
            if self._padded_sizes_bytes:
                self.mtu_search.record(self._delivered_sizes_bytes)
                self._padded_sizes_bytes = {}


class PeerProber:
    """Probes the other nodes from `local_address`, which is this node's (address, API port).

    `mesh_device` names the WireGuard device through which they are reached. It is empty without a mesh.
    """

    def __init__(
        self,
        name: str,
        local_address: tuple[str, int],
        version: str,
        nodes: Callable[[], Mapping[str, Node]],
        mesh_device: str = "",
    ) -> None:
        self._mesh_device = mesh_device
        self._node_id = name
        self._local_address = local_address
        self._version = version
        self._nodes = nodes
        self._links: dict[str, _PeerLink] = {}

    def clock_offsets_s(self) -> dict[str, float]:
        """Return each node's clock offset from the local clock, within 0.5 s. Omit nodes that do not reply."""
        # Samples are tied to the monotonic clock, so a step of the local wall clock is detected immediately.
        monotonic_s, now_s = clock.monotonic_s(), clock.now_s()
        offsets_s = {
            name: sample.time_s + (monotonic_s - sample.monotonic_s) - now_s for name, sample in self._samples().items()
        }
        return offsets_s | {self._node_id: 0.0}

    def _samples(self) -> dict[str, _ClockSample]:
        oldest_s = clock.monotonic_s() - _SAMPLE_TTL_S
        return {
            name: link.sample
            for name, link in self._links.items()
            if link.sample and link.sample.monotonic_s > oldest_s
        }

    def start(self, supervisor: Supervisor, conditions: Conditions) -> WorkQueue:
        """Probe and update the conditions. Wake the returned loop when a node joins, because it rests without peers."""
        supervisor.on_cancel(self._close_links)
        return supervisor.loop("peer probes", partial(self._probe, conditions))

    async def _probe(self, conditions: Conditions) -> float | None:
        self._reconcile_links()
        for link in self._links.values():
            link.probe(self._mtu_ceiling_bytes(link))
        await asyncio.sleep(_REPLY_TIMEOUT_S)
        skew_max_s = CLOCK_SKEW_MAX_S - (2 if conditions.has("clock") else 0)  # hysteresis
        conditions.set("clock", clock_condition(self._node_id, self.clock_offsets_s(), skew_max_s))
        versions = {name: sample.version for name, sample in self._samples().items()}
        conditions.set("version", version_condition(self._node_id, versions | {self._node_id: self._version}))
        conditions.set("mtu", await self._apply_mtus())
        has_peers = self._links or self._nodes().keys() - {self._node_id}
        return PROBE_INTERVAL_S - _REPLY_TIMEOUT_S if has_peers else None

    def _close_links(self) -> None:
        self._nodes = dict  # A pass that starts before its cancellation arrives must not open new links.
        self._reconcile_links()

    def _mtu_ceiling_bytes(self, link: _PeerLink) -> int:
        return min(device_mtu(self._mesh_device), _PACKET_MAX_BYTES) if self._mesh_device else link.route_mtu_bytes()

    async def _apply_mtus(self) -> Condition | None:
        """Set each mesh route to its path MTU, and return a condition for routes that remain too large."""
        path_mtus_bytes = {}
        for name in self._samples():
            link = self._links[name]
            ceiling_bytes = self._mtu_ceiling_bytes(link)
            mtu_bytes = link.mtu_search.mtu_bytes(ceiling_bytes)
            if mtu_bytes in (0, link.route_mtu_bytes()):
                continue
            if self._mesh_device:
                try:
                    await mesh.set_route_mtu(
                        self._mesh_device, link.address, mtu_bytes if mtu_bytes < ceiling_bytes else 0
                    )
                    log.info("the path MTU to node %s is %d bytes", name, mtu_bytes)
                    continue
                except Unavailable as error:
                    log.warning("cannot set the MTU of the route to node %s: %s", name, error.message)
            if mtu_bytes < link.route_mtu_bytes():
                path_mtus_bytes[name] = mtu_bytes
        return pathmtu.condition(self._node_id, path_mtus_bytes, is_on_mesh=bool(self._mesh_device))

    def _reconcile_links(self) -> None:
        addresses = {name: node.address for name, node in self._nodes().items() if name != self._node_id}
        for name in [name for name, link in self._links.items() if addresses.get(name) != link.address]:
            self._links.pop(name).close()
        for name in addresses.keys() - self._links.keys():
            try:
                self._links[name] = _PeerLink(self._local_address, addresses[name], self._version)
            except OSError as error:
                log.debug("cannot probe node %s: %s", name, error)
