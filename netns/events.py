"""Subscribe to the kernel's notifications of changed nftables rules, links and routes.

Every job start causes notifications of both kinds. They are told from the others by a few header fields, because
decoding them with pyroute2 would slow the start down.

Source: netlink(7), rtnetlink(7) and linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from errno import ENOBUFS

from pyroute2.netlink import NETLINK_NETFILTER, rtnl

ANY_TABLE = "*"
"""Stands for the tables of lost notifications."""
_HEADER = struct.Struct("=IH6xI")  # nlmsghdr: length, type, the requester's port ID
_FIRST_ATTRIBUTE = struct.Struct("=20xH2x")  # its length, after nlmsghdr and nfgenmsg
_NETCONF_INDEX = struct.Struct("=24xi")  # NETCONFA_IFINDEX, after nlmsghdr and netconfmsg
_NFNLGRP_NFTABLES, _NFT_NEWGEN = 7, 0x0A0F
_RTNLGRP_LINK, _RTNLGRP_IPV4_IFADDR, _RTNLGRP_IPV4_ROUTE, _RTNLGRP_IPV4_NETCONF = 1, 5, 7, 24
_RTM_NEWNETCONF, _ALL_DEVICES = 80, -1
_FEATURES_EVENT = struct.pack("=HHI", 8, 44, 2)
"""The attribute IFLA_EVENT with the value IFLA_EVENT_FEATURES. A bridge sends it whenever it gains or loses a port."""
_SO_RCVBUFFORCE = 33
_BUFFER_BYTES = 32 * 1024 * 1024
"""An overflow counts as a foreign change, so this must hold a rewrite of all rules. Only queued messages use memory."""
_DATAGRAM_MAX_BYTES = 32 * 1024


class _Subscription:
    """A netlink socket in the namespace of the creating thread. `read` runs whenever it has messages."""

    def __init__(self, protocol: int, groups: Iterable[int], read: Callable[[], None]) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, protocol)
        with suppress(PermissionError):  # as in a user namespace
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        self._socket.bind((0, sum(1 << (group - 1) for group in groups)))
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, read)

    def _datagrams(self) -> Iterator[bytes | None]:
        """Yield the queued datagrams, and None where the kernel has dropped some."""
        while True:
            try:
                yield self._socket.recv(_DATAGRAM_MAX_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != ENOBUFS:
                    raise
                yield None

    def close(self) -> None:
        """End the subscription."""
        self._loop.remove_reader(self._socket)
        self._socket.close()


class NftablesEvents(_Subscription):
    """Calls `on_change` with the names of the tables that other programs have changed.

    libnftables does not reveal its port ID, and the PID in a notification belongs to the first PID namespace. The
    caller therefore identifies its own socket by creating or deleting `marker_table`.
    """

    def __init__(self, marker_table: str, on_change: Callable[[set[str]], None]) -> None:
        super().__init__(NETLINK_NETFILTER, [_NFNLGRP_NFTABLES], self.read)
        self._marker_table = marker_table
        self._on_change = on_change
        self._own_port_id: int | None = None

    def read(self) -> None:
        """Handle the notifications of all transactions so far."""
        tables = set()
        for datagram in self._datagrams():
            if datagram is None:
                tables.add(ANY_TABLE)
                continue
            _, _, port_id = _HEADER.unpack_from(datagram)  # A datagram belongs to one transaction.
            if port_id == self._own_port_id:
                continue
            names = set(_table_names(datagram))
            if self._marker_table in names:
                self._own_port_id = port_id
            else:
                tables |= names
        if tables:
            self._on_change(tables)


def _table_names(datagram: bytes) -> Iterator[str]:
    """Yield the table of each message. It is the first attribute, except in the message that ends a transaction."""
    offset_bytes = 0
    while offset_bytes < len(datagram):
        length_bytes, message_type, _ = _HEADER.unpack_from(datagram, offset_bytes)
        if message_type != _NFT_NEWGEN:
            (attribute_bytes,) = _FIRST_ATTRIBUTE.unpack_from(datagram, offset_bytes)
            value = datagram[offset_bytes + _FIRST_ATTRIBUTE.size :][: attribute_bytes - 4]
            yield value.rstrip(b"\0").decode(errors="replace")
        offset_bytes += (length_bytes + 3) & ~3


class LinkEvents(_Subscription):
    """Calls `on_change` after a change of a link, an IPv4 address, a default route or `ip_forward`.

    Links whose names start with `ignored_prefix` do not count.
    """

    def __init__(self, ignored_prefix: str, on_change: Callable[[], None]) -> None:
        groups = (_RTNLGRP_LINK, _RTNLGRP_IPV4_IFADDR, _RTNLGRP_IPV4_ROUTE, _RTNLGRP_IPV4_NETCONF)
        super().__init__(socket.NETLINK_ROUTE, groups, self._read)
        self._ignored_prefix = ignored_prefix.encode()
        self._on_change = on_change

    def _read(self) -> None:
        for message in self._datagrams():
            if message is None or self._is_relevant(message):
                self._on_change()

    def _is_relevant(self, message: bytes) -> bool:
        _, message_type, _ = _HEADER.unpack_from(message)
        if message_type in (rtnl.RTM_NEWLINK, rtnl.RTM_DELLINK):
            return self._ignored_prefix not in message and _FEATURES_EVENT not in message
        if message_type in (rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE):
            return message[_HEADER.size + 1] == 0  # rtm_dst_len
        if message_type == _RTM_NEWNETCONF:
            return bool(_NETCONF_INDEX.unpack_from(message)[0] == _ALL_DEVICES)
        return message_type in (rtnl.RTM_NEWADDR, rtnl.RTM_DELADDR)
