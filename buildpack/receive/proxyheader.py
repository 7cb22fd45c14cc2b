"""Parse the PROXY protocol version 2 header, in which the router passes on the client's address.

Any peer could send such a header, and a router on another host has the same source address as that host's jobs. The
router therefore signs the client's address with a token and puts the signature in the unique ID field. Unsigned headers
are refused. The header travels in cleartext, so it never contains the token. An eavesdropper can replay only the
address that was signed.

Source: HAProxy's doc/proxy-protocol.txt, section 2.2.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Iterator
from ipaddress import ip_address

from buildpack.errors import ProxyHeaderRefused

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HEADER_MAX_BYTES = 536
"""The largest header that a proxy may send."""
_FIXED_HEADER = struct.Struct("!12sBBH")
_VERSION_2_PROXY = 0x21
_ADDRESS_BYTES = {0x11: 4, 0x21: 16}
"""TCP over IPv4 and over IPv6."""
_PORTS_BYTES = 4
_PP2_TYPE_UNIQUE_ID = 0x05


def signature_of(address: bytes, token: str) -> bytes:
    """Return the HMAC-SHA256 of a packed address in uppercase hexadecimal, as HAProxy's `hmac` and `hex` format it."""
    return hmac.digest(token.encode(), address, "sha256").hex().upper().encode()


def read(data: bytes, tokens: str) -> tuple[str, bytes] | None:
    """Return the client's address and the data after the header, or `None` if the header is incomplete.

    `tokens` is a comma-separated list. Raises `ProxyHeaderRefused`.
    """
    if len(data) < _FIXED_HEADER.size:
        return None
    signature, command, family, body_bytes = _FIXED_HEADER.unpack_from(data)
    address_bytes = _ADDRESS_BYTES.get(family, 0)
    fields_offset_bytes = 2 * address_bytes + _PORTS_BYTES
    header_bytes = _FIXED_HEADER.size + body_bytes
    if signature != SIGNATURE or command != _VERSION_2_PROXY or not address_bytes:
        raise ProxyHeaderRefused("not a PROXY version 2 header for a TCP connection")
    if body_bytes < fields_offset_bytes or header_bytes > HEADER_MAX_BYTES:
        raise ProxyHeaderRefused(f"invalid header length: {header_bytes} bytes")
    if len(data) < header_bytes:
        return None
    body = data[_FIXED_HEADER.size : header_bytes]
    unique_id = dict(_fields(body[fields_offset_bytes:])).get(_PP2_TYPE_UNIQUE_ID, b"")
    address = body[:address_bytes]
    if not any(hmac.compare_digest(unique_id, signature_of(address, token)) for token in tokens.split(",") if token):
        raise ProxyHeaderRefused("the header is not signed with the router's token")
    return str(ip_address(address)), data[header_bytes:]


def _fields(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        if len(data) < 3 or len(data) < 3 + int.from_bytes(data[1:3]):
            raise ProxyHeaderRefused("a field of the header is truncated")
        end = 3 + int.from_bytes(data[1:3])
        yield data[0], data[3:end]
        data = data[end:]
