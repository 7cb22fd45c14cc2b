"""A job cannot choose the address under which a platform service sees it."""

from __future__ import annotations

import pytest
from starlette.requests import HTTPConnection

from discovery.wire.http.forwarded import client_address
from netns.nat import JOB_SOURCE_PORTS

PEER = "233.252.0.1"
"""A multicast address, which is in none of this machine's networks."""


@pytest.mark.parametrize(
    ("client", "header", "expected"),
    [
        (None, "192.0.2.9", ""),
        ((PEER, JOB_SOURCE_PORTS[0]), "192.0.2.9", PEER),
        ((PEER, JOB_SOURCE_PORTS[-1]), "192.0.2.9", PEER),
        ((PEER, JOB_SOURCE_PORTS.stop), "::ffff:192.0.2.9", "192.0.2.9"),
        ((PEER, 40000), "FE80::0:1%any text", "fe80::1"),
        ((PEER, 40000), "192.0.2.9, 192.0.2.8", PEER),
    ],
)
def test_only_a_valid_header_that_no_job_sent_is_believed(client: object, header: str, expected: str) -> None:
    scope = {"type": "http", "client": client, "headers": [(b"x-forwarded-for", header.encode())]}
    assert client_address(HTTPConnection(scope)) == expected
