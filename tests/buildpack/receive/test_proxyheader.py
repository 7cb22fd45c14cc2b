from __future__ import annotations

import pytest

from buildpack.errors import ProxyHeaderRefused
from buildpack.receive import proxyheader
from tests.buildpack.conftest import ROUTER_TOKEN
from tests.buildpack.receive.support import header

PAYLOAD = b"SSH-2.0-test\r\n"


@pytest.mark.parametrize("address", ["203.0.113.7", "2001:db8::7"])
def test_address_is_returned_once_header_is_complete(address: str) -> None:
    full_header = header(address)
    assert all(proxyheader.read(full_header[:end], ROUTER_TOKEN) is None for end in range(len(full_header)))
    assert proxyheader.read(full_header + PAYLOAD, ROUTER_TOKEN) == (address, PAYLOAD)


VALID_HEADER = header("203.0.113.7")
INVALID_HEADERS = {
    "another token": header("203.0.113.7", "x" * 32),
    "no token": header("203.0.113.7", ""),
    "the signature of another address": VALID_HEADER[:16] + b"\x0a" + VALID_HEADER[17:],
    "no field at all": VALID_HEADER[:14] + b"\0\x0c" + VALID_HEADER[16:28],
    "the LOCAL command": VALID_HEADER[:12] + b"\x20\0" + VALID_HEADER[14:],
    "version 1 after the signature": VALID_HEADER[:12] + b"\x11" + VALID_HEADER[13:],
    "too long": VALID_HEADER[:14] + b"\xff\xff",
    "too short for its addresses": VALID_HEADER[:14] + b"\0\x04" + VALID_HEADER[16:],
    "a truncated field": VALID_HEADER[:14] + b"\0\x10" + VALID_HEADER[16:],
    "a field that is longer than the header": VALID_HEADER[:30] + b"\xff" + VALID_HEADER[31:],
}


@pytest.mark.parametrize("data", INVALID_HEADERS.values(), ids=INVALID_HEADERS)
def test_invalid_header_is_refused(data: bytes) -> None:
    with pytest.raises(ProxyHeaderRefused):
        proxyheader.read(data, ROUTER_TOKEN)


def test_all_headers_are_refused_without_configured_token() -> None:
    with pytest.raises(ProxyHeaderRefused):
        proxyheader.read(header("203.0.113.7", ""), "")


def test_source_address_is_read_with_any_token_from_a_header_of_up_to_536_bytes() -> None:
    def padded(size_bytes: int) -> bytes:
        padding = bytes(size_bytes - len(VALID_HEADER) - 6)
        body = (
            VALID_HEADER[16:20]
            + bytes(8)
            + b"\x04"
            + len(padding).to_bytes(2)
            + padding
            + VALID_HEADER[28:]
            + b"\x04\0\0"
        )
        return VALID_HEADER[:14] + len(body).to_bytes(2) + body

    assert proxyheader.read(padded(536), f"new,{ROUTER_TOKEN}") == ("203.0.113.7", b"")
    for data, reason in (
        (padded(537), "length"),
        (INVALID_HEADERS["too short for its addresses"], "length"),
        (b"x" + VALID_HEADER[1:], "not a PROXY"),
        (VALID_HEADER[:13] + b"\x12" + VALID_HEADER[14:], "not a PROXY"),
    ):
        with pytest.raises(ProxyHeaderRefused, match=reason):
            proxyheader.read(data, ROUTER_TOKEN)
