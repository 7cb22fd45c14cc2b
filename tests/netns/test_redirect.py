"""NAT rules inside a job's network namespace, against the real kernel."""

from __future__ import annotations

import os
from collections.abc import Iterator
from ipaddress import IPv4Address

import pytest

from netns.errors import KernelError
from netns.redirect import redirect, set_forwards
from tests.netns import namespaces, topology

pytestmark = pytest.mark.needs_root
VIRTUAL_IP, TARGET_IP = IPv4Address("198.18.0.1"), IPv4Address(topology.MEMBER_IP)


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as network:
        yield network


@pytest.fixture
def netns_fd(external_network: topology.ExternalNetwork) -> Iterator[int]:
    """The namespace of the test's thread, which stands for a job's."""
    fd = namespaces.open_current()
    yield fd
    os.close(fd)


async def test_published_port_is_redirected_to_the_programs_port(
    external_network: topology.ExternalNetwork, netns_fd: int
) -> None:
    await redirect(netns_fd, {("tcp", 55000): 8080})
    with topology.serve(8080) as listener, external_network.connect(topology.NODE_IP, 55000, topology.MEMBER_IP):
        assert topology.accept_peer(listener) == topology.MEMBER_IP
    with pytest.raises(KernelError, match="nft"):
        await redirect(netns_fd, {("tcp", 70000): 8080})


async def test_virtual_address_is_forwarded_to_its_current_targets_only(
    external_network: topology.ExternalNetwork, netns_fd: int
) -> None:
    await redirect(netns_fd, {})
    await set_forwards(netns_fd, {(VIRTUAL_IP, 80): [(TARGET_IP, 1)], (VIRTUAL_IP, 81): [(TARGET_IP, 5001)]})
    await set_forwards(netns_fd, {(VIRTUAL_IP, 80): [(TARGET_IP, 5001), (TARGET_IP, 5002)]})
    with (
        topology.serve(5001, external_network.netns_fd) as first,
        topology.serve(5002, external_network.netns_fd) as second,
    ):
        for _ in range(40):  # The chance that one target gets no connection is 2 ** -39.
            topology.connect(str(VIRTUAL_IP), 80).close()
        assert [topology.accept_peer(listener) for listener in (first, second)] == [topology.NODE_IP] * 2
        with pytest.raises(ConnectionRefusedError):
            topology.connect(str(VIRTUAL_IP), 81)


async def test_redirect_applies_only_to_its_protocol(external_network: topology.ExternalNetwork, netns_fd: int) -> None:
    await redirect(netns_fd, {("udp", 55000): 8080, ("tcp", 55001): 8080})
    with (
        topology.serve(8080, is_udp=True) as server,
        topology.serve(0, external_network.netns_fd, is_udp=True) as client,
    ):
        for port in (55001, 55000):
            client.sendto(b"%d" % port, (topology.NODE_IP, port))
        assert server.recv(10) == b"55000"
