"""The isolation rules of both NAT backends, with real packets."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from netns.nat import (
    JOB_SOURCE_PORTS,
    AddressPolicy,
    IsolationRules,
    Nat,
    NatBackend,
    PortGrant,
    PortMapping,
    Transport,
)
from netns.nat_backends import open_nat
from tests.netns import namespaces, topology
from tests.netns.support import CONFIG, GATEWAY_IP, BridgedJobs, list_rules
from tests.netns.support import backend as backend
from tests.netns.support import external_network as external_network
from tests.netns.support import jobs as jobs
from tests.netns.topology import MEMBER_IP, NODE_IP, NON_MEMBER_IP, ExternalNetwork
from vagrant.lab.sandbox import sh

pytestmark = pytest.mark.needs_root


CLIENT_IP, SERVER_IP = IPv4Address("100.100.0.2"), IPv4Address("100.100.0.3")
PORT, FIXED_PORT, DATABASE_PORT = 57008, 5000, 15700
ALL_PORTS = ((FIXED_PORT, FIXED_PORT), (DATABASE_PORT, DATABASE_PORT), (PORT, PORT + 7))
OTHER_PORTS = tuple((first, first + 7) for first in range(57000, 57320, 16))
CLOSED = IsolationRules(
    members=frozenset(map(IPv4Address, (NODE_IP, MEMBER_IP))),
    closed_ports=((57000, 65535), (FIXED_PORT, FIXED_PORT)),
    grants=(PortGrant(addresses=(SERVER_IP,), ports=ALL_PORTS), PortGrant(addresses=(CLIENT_IP,), ports=OTHER_PORTS)),
)
OPEN = replace(CLOSED, grants=(*CLOSED.grants, PortGrant(addresses=(CLIENT_IP,), ports=ALL_PORTS)))


@pytest.fixture
def nat(external_network: ExternalNetwork, backend: NatBackend) -> Iterator[Nat]:
    with closing(open_nat(replace(CONFIG, gateway_tcp_ports=range(15700, 15956), flows_max=1000), backend)) as nat:
        yield nat


def is_reachable(
    client_fd: int, server_fd: int | None, address: str, port: int, protocol: Transport = "tcp", source_port: int = 0
) -> bool:
    """Return whether a first packet arrives at a new listener."""
    with namespaces.enter(client_fd):
        client = socket.socket(type=socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM)
    with client, topology.serve(port, server_fd, is_udp=protocol == "udp") as listener:
        client.bind(("", source_port))
        client.setblocking(False)
        if client.connect_ex((address, port)) == 0:
            client.send(b"x")
        return listener in select.select([listener, client], [], [], 1.0)[0]


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_closed_ports_need_a_grant(
    nat: Nat, jobs: BridgedJobs, external_network: ExternalNetwork, protocol: Transport
) -> None:
    client, server, outside = jobs.netns_fd("a"), jobs.netns_fd("b"), external_network.netns_fd
    await nat.publish(PortMapping(job_id="b", port=n, protocol=protocol, address=SERVER_IP) for n in (PORT, FIXED_PORT))
    for rules in (CLOSED, OPEN, None):
        await nat.set_isolation(rules)
        await nat.ensure_base_rules()
        is_open = rules is not CLOSED
        for port in (PORT, FIXED_PORT):
            for target, address in ((server, NODE_IP), (server, GATEWAY_IP), (outside, MEMBER_IP)):
                assert is_reachable(client, target, address, port, protocol) == is_open, (address, port)
        assert is_reachable(client, None, GATEWAY_IP, DATABASE_PORT) == is_open
        assert is_reachable(client, outside, NON_MEMBER_IP, PORT, protocol)
        assert is_reachable(client, outside, MEMBER_IP, 443, protocol)
        assert is_reachable(outside, server, NODE_IP, PORT, protocol), "another node's router"
    assert "57000" not in list_rules()
    await nat.set_isolation(CLOSED)
    assert not is_reachable(client, server, str(SERVER_IP), PORT, protocol)
    await nat.remove_all()
    assert not list_rules()


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_internal_job_opens_only_granted_connections(
    nat: Nat, jobs: BridgedJobs, external_network: ExternalNetwork, protocol: Transport
) -> None:
    client, server, outside = jobs.netns_fd("a"), jobs.netns_fd("b"), external_network.netns_fd
    router = PortMapping(job_id="router", port=80, protocol=protocol, is_public=True)
    await nat.publish([router, PortMapping(job_id="b", port=PORT, protocol=protocol, address=SERVER_IP)])
    granted = [(server, NODE_IP, PORT), (outside, MEMBER_IP, PORT), (None, GATEWAY_IP, 53)]
    others = [(outside, NON_MEMBER_IP, 443), (outside, NON_MEMBER_IP, PORT), (outside, MEMBER_IP, 443)]
    for internal in ((CLIENT_IP, SERVER_IP), ()):
        await nat.set_isolation(replace(OPEN, internal_addresses=internal))
        await nat.ensure_base_rules()
        for target in (*granted, *others, (None, NODE_IP, 80)):
            assert is_reachable(client, *target, protocol) == (target in granted or not internal), target
        assert is_reachable(client, None, GATEWAY_IP, DATABASE_PORT)
        assert is_reachable(outside, server, NODE_IP, PORT, protocol), "another node's router"


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_outbound_job_reaches_the_internet_and_dns_but_no_router_or_public_port(
    nat: Nat, jobs: BridgedJobs, external_network: ExternalNetwork, protocol: Transport
) -> None:
    client, server, outside = jobs.netns_fd("a"), jobs.netns_fd("b"), external_network.netns_fd
    await nat.publish([PortMapping(job_id="router", port=80, protocol=protocol, is_public=True)])
    await nat.publish(PortMapping(job_id="b", port=n, protocol=protocol, address=SERVER_IP) for n in (PORT, 2525))
    allowed = [
        (server, NODE_IP, PORT),
        (outside, MEMBER_IP, PORT),
        (outside, NON_MEMBER_IP, 443),
        (None, GATEWAY_IP, 53),
    ]
    others = [(outside, MEMBER_IP, 443), (None, NODE_IP, 80), (None, GATEWAY_IP, 80), (server, NODE_IP, 2525)]
    for outbound in ((CLIENT_IP,), ()):
        await nat.set_isolation(replace(OPEN, outbound_addresses=outbound))
        await nat.ensure_base_rules()
        for target in (*allowed, *others):
            assert is_reachable(client, *target, protocol) == (target in allowed or not outbound), target
        assert is_reachable(client, None, GATEWAY_IP, DATABASE_PORT)
    await nat.set_isolation(replace(OPEN, outbound_addresses=(CLIENT_IP,), floating_address=IPv4Address(NON_MEMBER_IP)))
    assert not is_reachable(client, outside, NON_MEMBER_IP, 443, protocol)


async def test_confined_job_reaches_the_store_only_with_permission(backend: NatBackend, jobs: BridgedJobs) -> None:
    with closing(
        open_nat(replace(CONFIG, store=(IPv4Address(GATEWAY_IP), 1111), gateway_tcp_ports=range(15700, 15956)), backend)
    ) as with_store:
        await with_store.ensure_base_rules()
        for rules in (
            replace(CLOSED, internal_addresses=(CLIENT_IP,)),
            replace(CLOSED, outbound_addresses=(CLIENT_IP,)),
        ):
            await with_store.set_isolation(rules)
            for is_allowed in (True, False):
                await with_store.set_policies([AddressPolicy(address=CLIENT_IP, allow_store_access=is_allowed)])
                assert is_reachable(jobs.netns_fd("a"), None, GATEWAY_IP, 1111) == is_allowed


async def test_removing_a_grant_resets_open_connections(nat: Nat, jobs: BridgedJobs) -> None:
    await nat.publish([PortMapping(job_id="b", port=PORT, address=SERVER_IP)])
    await nat.set_isolation(OPEN)
    with namespaces.enter(jobs.netns_fd("a")):
        client = socket.socket()
    with client, topology.serve(PORT, jobs.netns_fd("b")) as listener:
        client.settimeout(3.0)
        client.bind(("", 60000))  # Replies to a closed port must pass.
        client.connect((NODE_IP, PORT))
        with listener.accept()[0] as server:
            await nat.set_isolation(OPEN)
            server.send(b"x")
            assert client.recv(1) == b"x"
            await nat.set_isolation(CLOSED)
            with pytest.raises(ConnectionResetError):  # noqa: PT012 — a delayed ACK can cause the reset earlier
                client.send(b"y")
                client.recv(1)


async def test_other_nodes_jobs_cannot_use_a_secondary_address(
    nat: Nat, jobs: BridgedJobs, external_network: ExternalNetwork
) -> None:
    topology.ip("addr", "add", "192.0.2.9/24", "dev", "up0")
    await nat.publish([PortMapping(job_id="b", port=PORT, address=SERVER_IP)])
    peers = external_network.netns_fd, jobs.netns_fd("b")
    assert is_reachable(*peers, "192.0.2.9", PORT, source_port=JOB_SOURCE_PORTS[0])
    await nat.set_isolation(CLOSED)
    assert not is_reachable(*peers, "192.0.2.9", PORT, source_port=JOB_SOURCE_PORTS[1])
    assert is_reachable(*peers, NODE_IP, PORT, source_port=JOB_SOURCE_PORTS[2])


async def test_saved_ruleset_can_be_loaded(nat: Nat, backend: NatBackend, jobs: BridgedJobs) -> None:
    """An operator's saved firewall includes these rules. If one is refused, the host boots without a firewall."""
    await nat.publish([PortMapping(job_id="b", port=PORT, protocol="tcp", address=SERVER_IP)])
    await nat.set_forwards({DATABASE_PORT: (SERVER_IP, PORT)})
    confined = replace(OPEN, internal_addresses=(CLIENT_IP,), outbound_addresses=(SERVER_IP,))
    await nat.set_isolation(replace(confined, forward_grants=OPEN.grants))
    script = {
        "nft": "nft list ruleset | unshare --net sh -c 'nft -f - && nft list ruleset'",
        "legacy": "iptables-legacy-save | unshare --net sh -c 'iptables-legacy-restore && iptables-legacy-save'",
    }
    assert str(DATABASE_PORT) in sh("sh", "-c", script[backend])
