"""Shared helpers for the tests in tests/buildpack/receive."""

from __future__ import annotations

import socket
import struct

from buildpack.receive import proxyheader
from tests.buildpack.conftest import ROUTER_TOKEN

STATIC_SITE_FILES = {"index.html": "<h1>hello</h1>", "style.css": "h1 { color: red }"}


def header(address: str, token: str = ROUTER_TOKEN) -> bytes:
    """Return the header that HAProxy sends with `send-proxy-v2 proxy-v2-options unique-id`."""
    family, code = (socket.AF_INET6, 0x21) if ":" in address else (socket.AF_INET, 0x11)
    body = 2 * socket.inet_pton(family, address) + struct.pack("!HH", 40000, 2222)
    unique_id = proxyheader.signature_of(socket.inet_pton(family, address), token)
    body += b"\x05" + struct.pack("!H", len(unique_id)) + unique_id
    return proxyheader.SIGNATURE + struct.pack("!BBH", 0x21, code, len(body)) + body
