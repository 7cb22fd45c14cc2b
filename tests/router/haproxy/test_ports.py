"""The listening sockets that HAProxy inherits."""

from __future__ import annotations

import socket

from router.haproxy.ports import bindable_udp_hosts


def test_udp_port_of_another_program_is_not_offered_for_http3() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        assert [bindable_udp_hosts(host, port) for host in ("127.0.0.1", "127.0.0.77")] == [(), ("127.0.0.77",)]
