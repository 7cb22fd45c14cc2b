from __future__ import annotations

import socket
import struct

import pytest

from buildpack.errors import HeaderRefused
from buildpack.receive import proxyheader
from tests.buildpack.conftest import ROUTER_TOKEN

REST = b"SSH-2.0-test\r\n"


def header(address: str, token: str = ROUTER_TOKEN) -> bytes:
    """Return the header that HAProxy sends with `send-proxy-v2 proxy-v2-options unique-id`."""
    family, code = (socket.AF_INET6, 0x21) if ":" in address else (socket.AF_INET, 0x11)
    body = 2 * socket.inet_pton(family, address) + struct.pack("!HH", 40000, 2222)
    unique_id = proxyheader.signature_of(socket.inet_pton(family, address), token)
    body += b"\x05" + struct.pack("!H", len(unique_id)) + unique_id
    return proxyheader.SIGNATURE + struct.pack("!BBH", 0x21, code, len(body)) + body


@pytest.mark.parametrize("address", ["203.0.113.7", "2001:db8::7"])
def test_address_is_returned_once_header_is_complete(address: str) -> None:
    whole = header(address)
    assert all(proxyheader.read(whole[:end], ROUTER_TOKEN) is None for end in range(len(whole)))
    assert proxyheader.read(whole + REST, ROUTER_TOKEN) == (address, REST)


GOOD = header("203.0.113.7")
REFUSED = {
    "another token": header("203.0.113.7", "x" * 32),
    "no token": header("203.0.113.7", ""),
    "the signature of another address": GOOD[:16] + b"\x0a" + GOOD[17:],
    "no field at all": GOOD[:14] + b"\0\x0c" + GOOD[16:28],
    "the LOCAL command": GOOD[:12] + b"\x20\0" + GOOD[14:],
    "version 1 after the signature": GOOD[:12] + b"\x11" + GOOD[13:],
    "too long": GOOD[:14] + b"\xff\xff",
    "too short for its addresses": GOOD[:14] + b"\0\x04" + GOOD[16:],
    "a truncated field": GOOD[:14] + b"\0\x10" + GOOD[16:],
    "a field that is longer than the header": GOOD[:30] + b"\xff" + GOOD[31:],
}


@pytest.mark.parametrize("data", REFUSED.values(), ids=REFUSED)
def test_invalid_header_is_refused(data: bytes) -> None:
    with pytest.raises(HeaderRefused):
        proxyheader.read(data, ROUTER_TOKEN)


def test_all_headers_are_refused_without_configured_token() -> None:
    with pytest.raises(HeaderRefused):
        proxyheader.read(header("203.0.113.7", ""), "")
