"""Tests for both NAT backends, with real packets between network namespaces."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from netns import nat_legacy, nat_nft
from netns.errors import KernelError, NatUnavailable
from netns.links import mac_address, open_links
from netns.nat import METADATA_NETWORKS, AddressPolicy, Nat, NatBackend, NatConfig, PortMapping
from netns.nat_backends import open_nat
from tests.netns import namespaces, topology
from tests.netns.support import CONFIG, GATEWAY_IP, BridgedJobs, list_rules, run_command
from tests.netns.support import backend as backend
from tests.netns.support import external_network as external_network
from tests.netns.support import jobs as jobs
from tests.support.waiting import TIMEOUT_MULTIPLIER

pytestmark = pytest.mark.needs_root


@pytest.fixture
def nat(external_network: topology.ExternalNetwork, backend: NatBackend) -> Iterator[Nat]:
    nat = open_nat(CONFIG, backend)
    yield nat
    nat.close()


def port_mapping(job_id: str, number: int, *, is_public: bool = False, last_octet: int = 2) -> PortMapping:
    return PortMapping(job_id=job_id, port=number, address=IPv4Address(f"100.100.0.{last_octet}"), is_public=is_public)


async def test_remove_all_leaves_no_rules(nat: Nat) -> None:
    before = list_rules()
    await nat.ensure_base_rules()
    await nat.publish([port_mapping("job-a", 55000, is_public=True)])
    await nat.set_members([IPv4Address(topology.MEMBER_IP)])
    assert list_rules() != before
    await nat.remove_all()
    assert list_rules() == before
    await nat.remove_all()


async def test_mappings_can_be_read_back_and_survive_ensure_base_rules(nat: Nat) -> None:
    mappings = (
        port_mapping("job-a", 55000),
        port_mapping("job-a", 55001, is_public=True),
        PortMapping(job_id="job-b", port=53, protocol="udp", address=IPv4Address("100.100.0.3")),
        PortMapping(job_id="router", port=80, is_public=True),
    )
    await nat.ensure_base_rules()
    await nat.publish(mappings)
    await nat.publish(mappings[:1])
    await nat.set_members([IPv4Address(topology.MEMBER_IP)])
    rules_before = list_rules()
    await nat.ensure_base_rules()
    assert list_rules() == rules_before
    assert await nat.mappings() == mappings
    assert await nat.members() == {IPv4Address(topology.MEMBER_IP)}


async def test_unpublish_is_idempotent_and_affects_only_one_job(nat: Nat) -> None:
    await nat.ensure_base_rules()
    await nat.publish([port_mapping("job-a", 55000, is_public=True), port_mapping("job-b", 55001)])
    await nat.unpublish("job-a")
    await nat.unpublish("job-a")
    await nat.unpublish("never-seen")
    assert await nat.mappings() == (port_mapping("job-b", 55001),)


async def test_reopened_backend_can_unpublish_after_a_crash(nat: Nat, backend: NatBackend) -> None:
    await nat.ensure_base_rules()
    await nat.publish([port_mapping("job-a", 55000)])
    reopened_nat = open_nat(CONFIG, backend)
    await reopened_nat.ensure_base_rules()
    await reopened_nat.unpublish("job-a")
    assert await nat.mappings() == ()
    await nat.unpublish("job-a")
    reopened_nat.close()


async def test_ensure_base_rules_restores_flushed_rules_and_preserves_foreign_rules(
    nat: Nat, backend: NatBackend
) -> None:
    await nat.ensure_base_rules()
    if backend == "nft":
        run_command("nft add table ip foreign")
        run_command("nft flush chain ip testnat forwarding")
    else:
        run_command("iptables-legacy -w -A FORWARD -s 198.51.100.1 -j DROP")
        run_command("iptables-legacy -w -F TESTNAT-FORWARD")
    remaining_rules = list_rules()
    await nat.ensure_base_rules()
    assert len(list_rules()) > len(remaining_rules)
    await nat.remove_all()
    assert ("table ip foreign" if backend == "nft" else "198.51.100.1") in list_rules()


async def test_backend_is_refused_while_the_other_is_active(nat: Nat, backend: NatBackend) -> None:
    await nat.ensure_base_rules()
    with pytest.raises(NatUnavailable, match="active"):
        open_nat(CONFIG, "legacy" if backend == "nft" else "nft")


@pytest.mark.parametrize("backend", ["nft"], indirect=True)
async def test_port_cannot_be_mapped_to_two_addresses(nat: Nat) -> None:
    """Legacy rules have no unique keys. With that backend, only the port allocator prevents duplicates."""
    await nat.ensure_base_rules()
    await nat.publish([port_mapping("job-a", 55000)])
    with pytest.raises(KernelError) as caught:
        await nat.publish([port_mapping("job-b", 55001, last_octet=3), port_mapping("job-b", 55000, last_octet=3)])
    assert caught.value.errno == errno.EEXIST
    assert await nat.mappings() == (port_mapping("job-a", 55000),)


async def test_host_and_jobs_reach_a_published_port_on_the_host_address(nat: Nat, jobs: BridgedJobs) -> None:
    await nat.publish([port_mapping("job-a", 55000)])
    with topology.serve(55000, jobs.netns_fd("a")) as listener:
        topology.connect(topology.NODE_IP, 55000).close()
        assert topology.accept_peer(listener) == topology.NODE_IP
        topology.connect(topology.NODE_IP, 55000, jobs.netns_fd("b")).close()
        assert topology.accept_peer(listener) == GATEWAY_IP
        topology.connect(topology.NODE_IP, 55000, jobs.netns_fd("a")).close()
        assert topology.accept_peer(listener) == GATEWAY_IP


async def test_non_members_reach_only_public_ports(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    await nat.publish([port_mapping("job-a", 55000), port_mapping("job-a", 55001, is_public=True)])
    with topology.serve(55000, jobs.netns_fd("a")) as internal, topology.serve(55001, jobs.netns_fd("a")) as public:
        external_network.connect(topology.NODE_IP, 55000, topology.MEMBER_IP).close()
        assert topology.accept_peer(internal) == topology.MEMBER_IP
        external_network.connect(topology.NODE_IP, 55001, topology.NON_MEMBER_IP).close()
        assert topology.accept_peer(public) == topology.NON_MEMBER_IP
        with pytest.raises(TimeoutError):
            external_network.connect(topology.NODE_IP, 55000, topology.NON_MEMBER_IP, timeout_s=0.5)


@pytest.mark.parametrize("is_on_host", [False, True])
async def test_removing_a_member_blocks_its_open_connections(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork, is_on_host: bool
) -> None:
    await nat.publish([PortMapping(job_id="job-a", port=55000) if is_on_host else port_mapping("job-a", 55000)])
    with (
        topology.serve(55000, None if is_on_host else jobs.netns_fd("a")) as listener,
        external_network.connect(topology.NODE_IP, 55000, topology.MEMBER_IP) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(3.0)
        client.sendall(b"before")
        assert server.recv(100) == b"before"
        await nat.set_members([IPv4Address(topology.NODE_IP)])
        client.sendall(b"after")
        server.settimeout(0.5)
        with pytest.raises(TimeoutError):
            server.recv(100)


async def test_host_network_ports_are_filtered_like_mapped_ports(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    await nat.publish([PortMapping(job_id="router", port=80, is_public=True), PortMapping(job_id="router", port=1936)])
    with topology.serve(80) as public, topology.serve(1936) as internal:
        external_network.connect(topology.NODE_IP, 80, topology.NON_MEMBER_IP).close()
        external_network.connect(topology.NODE_IP, 1936, topology.MEMBER_IP).close()
        topology.connect(topology.NODE_IP, 80, jobs.netns_fd("a")).close()
        topology.connect(topology.NODE_IP, 1936).close()
        with pytest.raises(TimeoutError):
            external_network.connect(topology.NODE_IP, 1936, topology.NON_MEMBER_IP, timeout_s=0.5)
        assert topology.accept_peer(public) == topology.NON_MEMBER_IP
        assert topology.accept_peer(internal) == topology.MEMBER_IP


async def test_job_cannot_reach_other_jobs_directly_or_unpublished_host_ports(nat: Nat, jobs: BridgedJobs) -> None:
    await nat.publish([port_mapping("job-a", 55000)])
    with topology.serve(55000, jobs.netns_fd("a")), topology.serve(8080, jobs.netns_fd("a")), topology.serve(9999):
        for port in (55000, 8080):
            with pytest.raises(OSError):
                topology.connect("100.100.0.2", port, jobs.netns_fd("b"), timeout_s=0.5)
        for address in (topology.NODE_IP, GATEWAY_IP):
            with pytest.raises(ConnectionRefusedError):
                topology.connect(address, 9999, jobs.netns_fd("b"))


async def test_external_hosts_cannot_route_into_the_job_subnet(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    with namespaces.enter(external_network.netns_fd):
        topology.ip("route", "add", "100.100.0.0/24", "via", topology.NODE_IP)
    with topology.serve(8080, jobs.netns_fd("a")), pytest.raises(TimeoutError):
        external_network.connect("100.100.0.2", 8080, topology.MEMBER_IP, timeout_s=0.5)


async def test_job_egress_is_masqueraded_and_gateway_dns_is_reachable(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    with topology.serve(7000, external_network.netns_fd) as remote:
        topology.connect(topology.MEMBER_IP, 7000, jobs.netns_fd("a")).close()
        assert topology.accept_peer(remote) == topology.NODE_IP
    with topology.serve(53, address=GATEWAY_IP, is_udp=True) as dns:
        with namespaces.enter(jobs.netns_fd("a")):
            client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with client:
            client.sendto(b"query", (GATEWAY_IP, 53))
            assert dns.recvfrom(10)[0] == b"query"


async def test_metadata_service_requires_permission(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    networks = [IPv4Network(network) for network in METADATA_NETWORKS]
    addresses = [str(network[-1]) for network in networks]
    with namespaces.enter(external_network.netns_fd):
        for address in addresses:
            topology.ip("addr", "add", f"{address}/32", "dev", "out0")
    metadata_policy = AddressPolicy(address=IPv4Address("100.100.0.2"), allow_metadata_access=True)
    with topology.serve(80, external_network.netns_fd):
        for policies in ([metadata_policy], []):
            await nat.set_policies(policies)
            await nat.ensure_base_rules()  # must preserve the policies
            for address in addresses:
                for name in "ab":
                    if policies and name == "a":
                        topology.connect(address, 80, jobs.netns_fd(name)).close()
                    else:
                        with pytest.raises(TimeoutError):
                            topology.connect(address, 80, jobs.netns_fd(name), timeout_s=0.3)


async def test_store_requires_permission(
    external_network: topology.ExternalNetwork, backend: NatBackend, jobs: BridgedJobs
) -> None:
    config = replace(CONFIG, store=(IPv4Address(GATEWAY_IP), 1111))
    nat = open_nat(config, backend)
    store_policy = AddressPolicy(address=IPv4Address("100.100.0.2"), allow_store_access=True)
    try:
        await nat.ensure_base_rules()
        with topology.serve(1111), topology.serve(1112):
            for policies in ([store_policy], []):
                await nat.set_policies(policies)
                await nat.ensure_base_rules()  # must preserve the policies
                for name in "ab":
                    for address, port in ((GATEWAY_IP, 1111), (topology.NODE_IP, 1111), (GATEWAY_IP, 1112)):
                        if policies and name == "a" and (address, port) == (GATEWAY_IP, 1111):
                            topology.connect(address, port, jobs.netns_fd(name)).close()
                        else:
                            with pytest.raises(ConnectionRefusedError):
                                topology.connect(address, port, jobs.netns_fd(name))
    finally:
        nat.close()


async def test_gateway_is_reachable_only_from_jobs_and_the_host(
    nat: Nat, external_network: topology.ExternalNetwork, jobs: BridgedJobs
) -> None:
    with namespaces.enter(external_network.netns_fd):
        topology.ip("route", "add", "100.100.0.0/24", "via", topology.NODE_IP)
    with topology.serve(53):
        topology.connect(GATEWAY_IP, 53, jobs.netns_fd("a")).close()
        topology.connect(GATEWAY_IP, 53).close()
        external_network.connect(topology.NODE_IP, 53, topology.MEMBER_IP).close()
        with pytest.raises(TimeoutError):
            external_network.connect(GATEWAY_IP, 53, topology.MEMBER_IP, timeout_s=0.5)


async def test_jobs_reach_the_tcp_port_range_only_on_the_gateway(backend: NatBackend, jobs: BridgedJobs) -> None:
    nat = open_nat(replace(CONFIG, gateway_tcp_ports=range(15700, 15956)), backend)
    try:
        await nat.ensure_base_rules()
        for port in (15699, 15700, 15955, 15956):
            with topology.serve(port):
                for address in (GATEWAY_IP, topology.NODE_IP):
                    if address == GATEWAY_IP and port in (15700, 15955):
                        topology.connect(address, port, jobs.netns_fd("a")).close()
                    else:
                        with pytest.raises(ConnectionRefusedError):
                            topology.connect(address, port, jobs.netns_fd("a"))
    finally:
        nat.close()


async def test_jobs_cannot_reach_closed_ports_of_members(
    external_network: topology.ExternalNetwork, backend: NatBackend, jobs: BridgedJobs
) -> None:
    nat = open_nat(replace(CONFIG, ports_closed_to_jobs=(1111, 1113)), backend)
    try:
        await nat.ensure_base_rules()
        with (
            topology.serve(1111, external_network.netns_fd),
            topology.serve(1113, external_network.netns_fd),
            topology.serve(80, external_network.netns_fd),
        ):
            for members in ([IPv4Address(topology.MEMBER_IP)], []):
                await nat.set_members(members)
                await nat.ensure_base_rules()  # must preserve the members
                topology.connect(topology.MEMBER_IP, 80, jobs.netns_fd("a")).close()
                topology.connect(topology.MEMBER_IP, 1111).close()  # the host itself is not restricted
                for port in (1111, 1113):
                    if members:
                        with pytest.raises(ConnectionRefusedError):
                            topology.connect(topology.MEMBER_IP, port, jobs.netns_fd("a"))
                    else:
                        topology.connect(topology.MEMBER_IP, port, jobs.netns_fd("a")).close()
    finally:
        nat.close()


def udp_socket(netns_fd: int) -> socket.socket:
    with namespaces.enter(netns_fd):
        return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)


async def test_jobs_reach_only_the_published_ports_of_another_member(
    external_network: topology.ExternalNetwork, backend: NatBackend, jobs: BridgedJobs
) -> None:
    with namespaces.enter(external_network.netns_fd):
        member_nat = open_nat(replace(CONFIG, subnet=IPv4Network("100.100.1.0/24")), backend)
        await member_nat.ensure_base_rules()
        await member_nat.set_members([IPv4Address(topology.NODE_IP), IPv4Address(topology.MEMBER_IP)])
        await member_nat.publish([PortMapping(job_id="router", port=80)])
        member_nat.close()
    job_netns_fd = jobs.netns_fd("a")
    with topology.serve(80, external_network.netns_fd), topology.serve(9999, external_network.netns_fd):
        topology.connect(topology.MEMBER_IP, 80, job_netns_fd).close()
        topology.connect(topology.MEMBER_IP, 9999).close()  # the host itself
        for address in (topology.MEMBER_IP, topology.NON_MEMBER_IP):  # the member has both addresses
            with pytest.raises(ConnectionRefusedError):
                topology.connect(address, 9999, job_netns_fd)
    with topology.serve(9999, external_network.netns_fd, is_udp=True) as listener, udp_socket(job_netns_fd) as client:
        client.bind(("", 40000))  # a port that the host could use
        client.sendto(b"job", (topology.MEMBER_IP, 9999))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as host_socket:
            host_socket.sendto(b"host", (topology.MEMBER_IP, 9999))
        assert listener.recv(10) == b"host"


async def test_jobs_can_send_only_tcp_udp_and_icmp_to_members(
    external_network: topology.ExternalNetwork, jobs: BridgedJobs
) -> None:
    experimental_protocol = 253  # RFC 3692
    echo_request = bytes.fromhex("0800f7ff00000000")
    for protocol, first_to_arrive in (
        (experimental_protocol, topology.NON_MEMBER_IP),
        (socket.IPPROTO_ICMP, topology.MEMBER_IP),
    ):
        with namespaces.enter(external_network.netns_fd):
            listener = socket.socket(socket.AF_INET, socket.SOCK_RAW, protocol)
        with listener, namespaces.enter(jobs.netns_fd("a")):
            listener.settimeout(3.0)
            with socket.socket(socket.AF_INET, socket.SOCK_RAW, protocol) as sender:
                sender.sendto(echo_request, (topology.MEMBER_IP, 0))
                if first_to_arrive == topology.NON_MEMBER_IP:
                    sender.sendto(echo_request, (topology.NON_MEMBER_IP, 0))
            assert socket.inet_ntoa(listener.recv(100)[16:20]) == first_to_arrive


async def test_anti_spoofing_drops_packets_with_another_source_address(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    job_address, forged_address = IPv4Address("100.100.0.2"), "100.100.0.77"
    with namespaces.enter(jobs.netns_fd("a")):
        topology.ip("addr", "add", f"{forged_address}/32", "dev", "eth0")

    def send(source: str, destination: str, port: int) -> None:
        with namespaces.enter(jobs.netns_fd("a")), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.bind((source, 0))
            client.sendto(source.encode(), (destination, port))

    with (
        topology.serve(7000, external_network.netns_fd, is_udp=True) as remote,
        topology.serve(53, address=GATEWAY_IP, is_udp=True) as dns,
    ):
        for has_anti_spoofing in (False, True):
            await nat.set_policies(
                [AddressPolicy(address=job_address, mac=mac_address(job_address))] if has_anti_spoofing else []
            )
            for listener, destination, port in ((remote, topology.MEMBER_IP, 7000), (dns, GATEWAY_IP, 53)):
                for source in (forged_address, str(job_address)):
                    send(source, destination, port)
                received = [listener.recv(20).decode() for _ in range(1 if has_anti_spoofing else 2)]
                assert received == ([str(job_address)] if has_anti_spoofing else [forged_address, str(job_address)])


async def test_flow_limit_applies_per_job(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    connections = []
    with topology.serve(7000, external_network.netns_fd) as remote:
        remote.listen(128)
        for _ in range(CONFIG.flows_max):
            connections.append(topology.connect(topology.MEMBER_IP, 7000, jobs.netns_fd("a")))
        with pytest.raises(TimeoutError):
            topology.connect(topology.MEMBER_IP, 7000, jobs.netns_fd("a"), timeout_s=0.5)
        topology.connect(topology.MEMBER_IP, 7000, jobs.netns_fd("b")).close()
        for connection in connections:
            connection.close()


async def test_udp_port_can_be_published(
    nat: Nat, jobs: BridgedJobs, external_network: topology.ExternalNetwork
) -> None:
    await nat.publish(
        [PortMapping(job_id="job-a", port=5353, protocol="udp", address=IPv4Address("100.100.0.2"), is_public=True)]
    )
    with namespaces.enter(external_network.netns_fd):
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client, topology.serve(5353, jobs.netns_fd("a"), is_udp=True) as listener:
        client.settimeout(3)
        client.sendto(b"ping", (topology.NODE_IP, 5353))
        request, peer = listener.recvfrom(10)
        listener.sendto(request + b"-pong", peer)
        assert client.recvfrom(20) == (b"ping-pong", (topology.NODE_IP, 5353))


async def test_legacy_backend_loses_no_rules_under_concurrent_changes(
    external_network: topology.ExternalNetwork,
) -> None:
    nat = open_nat(CONFIG, "legacy")
    await nat.ensure_base_rules()
    script = "for i in $(seq 40); do iptables-legacy -w -t nat -A INPUT -s 198.51.100.$i -j ACCEPT || exit 1; done"
    iptables_process = await asyncio.create_subprocess_exec("sh", "-c", script)
    mappings = tuple(port_mapping("job-a", 55000 + index) for index in range(40))
    for mapping in mappings:
        await nat.publish([mapping])
    assert await asyncio.wait_for(iptables_process.wait(), 30 * TIMEOUT_MULTIPLIER) == 0
    assert await nat.mappings() == mappings
    assert list_rules().count("198.51.100.") == 40
    nat.close()


def test_auto_backend_follows_the_iptables_variant(
    external_network: topology.ExternalNetwork, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    program = tmp_path / "iptables"
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for variant, expected in (("nf_tables", "nft"), ("legacy", "legacy")):
        program.write_text(f"#!/bin/sh\necho 'iptables v1.8.9 ({variant})'\n")
        program.chmod(0o755)
        nat = open_nat(CONFIG)
        assert nat.backend == expected
        nat.close()


def test_values_that_could_inject_rules_are_rejected() -> None:
    with pytest.raises(ValueError):
        PortMapping(job_id='x" } ; flush ruleset', port=1)
    with pytest.raises(ValueError):
        NatConfig(name="a b", bridge="x", subnet=IPv4Network("10.0.0.0/24"))


def test_port_mapping_accepts_exactly_the_valid_ports_and_job_ids() -> None:
    PortMapping(job_id="0", port=1)
    mapping = PortMapping(job_id="a.-" * 21, port=65535)
    for port in (0, 65536):
        with pytest.raises(ValueError):
            replace(mapping, port=port)
    for job_id in ("", "-a", "a\n", "a" * 64):
        with pytest.raises(ValueError):
            replace(mapping, job_id=job_id)


def test_nat_and_bridge_names_have_1_to_15_safe_characters() -> None:
    replace(CONFIG, name="a", bridge="b")
    replace(CONFIG, name="a_0" * 5, bridge="B0_.-" * 3)
    for name in ("", "a" * 16, 'a"', "a\n"):
        with pytest.raises(ValueError):
            replace(CONFIG, name=name)
        with pytest.raises(ValueError):
            replace(CONFIG, bridge=name)


async def test_mappings_are_distinct_by_protocol_and_leave_no_public_rule(nat: Nat) -> None:
    assert (await nat.mappings(), await nat.members()) == ((), frozenset())
    await nat.ensure_base_rules()
    public = (port_mapping("a", 53, is_public=True), PortMapping(job_id="a", port=54, is_public=True))
    udp = tuple(replace(mapping, protocol="udp", is_public=False) for mapping in public)
    for tcp in (public, tuple(replace(mapping, is_public=False) for mapping in public), public):
        await nat.publish(tcp)
        await nat.publish(udp)
        assert await nat.mappings() == tcp + udp
        await nat.unpublish("a")
        assert await nat.mappings() == ()
    await nat.publish([PortMapping(job_id="old", port=80), PortMapping(job_id="old", port=81)])
    await nat.publish([PortMapping(job_id="new", port=80)])
    await nat.unpublish("old")
    assert await nat.mappings() == (PortMapping(job_id="new", port=80),)
    assert not nat_nft.is_active("test")
    assert not nat_legacy.is_active("test")


@pytest.mark.parametrize("backend", ["nft"], indirect=True)
async def test_table_that_another_program_changed_is_repaired(nat: Nat) -> None:
    run_command("nft add table ip testnat ; add set ip testnat members { type inet_service ; } ; add table ip other")
    await nat.ensure_base_rules()
    assert nat_nft.is_active("testnat")
    await nat.publish([port_mapping("a", 53), PortMapping(job_id="a", port=54)])
    run_command("nft flush set ip testnat host_ports")
    await nat.unpublish("a")
    assert await nat.mappings() == ()


async def test_store_and_metadata_permissions_are_independent(
    external_network: topology.ExternalNetwork, backend: NatBackend, jobs: BridgedJobs
) -> None:
    metadata_ip = "169.254.169.254"
    with namespaces.enter(external_network.netns_fd):
        topology.ip("addr", "add", f"{metadata_ip}/32", "dev", "out0")
    with closing(open_nat(replace(CONFIG, store=(IPv4Address(GATEWAY_IP), 1111)), backend)) as nat:
        await nat.ensure_base_rules()
        await nat.set_policies(
            [
                AddressPolicy(address=CONFIG.subnet[2], allow_store_access=True),
                AddressPolicy(address=CONFIG.subnet[3], allow_metadata_access=True),
            ]
        )
    with topology.serve(1111):
        topology.connect(GATEWAY_IP, 1111, jobs.netns_fd("a"), timeout_s=60).close()
        with pytest.raises(ConnectionRefusedError):
            topology.connect(GATEWAY_IP, 1111, jobs.netns_fd("b"), timeout_s=60)
    with topology.serve(80, external_network.netns_fd, is_udp=True) as service:
        service.settimeout(60)
        for name in "ab":
            with udp_socket(jobs.netns_fd(name)) as client:
                client.sendto(name.encode(), (metadata_ip, 80))
        assert service.recv(1) == b"b"


async def test_member_ports_are_open_only_to_members(
    external_network: topology.ExternalNetwork, backend: NatBackend
) -> None:
    with closing(open_nat(replace(CONFIG, member_ports=(1113,)), backend)) as nat:
        await nat.ensure_base_rules()
        await nat.set_members([IPv4Address(topology.MEMBER_IP)])
    with topology.serve(1113) as listener, namespaces.enter(external_network.netns_fd), socket.socket() as outsider:
        outsider.bind((topology.NON_MEMBER_IP, 0))
        outsider.setblocking(False)
        outsider.connect_ex((topology.NODE_IP, 1113))
        topology.connect(topology.NODE_IP, 1113, timeout_s=60, source=topology.MEMBER_IP).close()
        assert topology.accept_peer(listener) == topology.MEMBER_IP


@pytest.mark.parametrize("backend", ["nft"], indirect=True)
async def test_flush_deletes_only_stale_udp_flows_to_a_local_port(nat: Nat, jobs: BridgedJobs) -> None:
    await nat.publish([replace(port_mapping("a", 5353), protocol="udp")])
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        for destination in ((topology.NODE_IP, 5353), (topology.NODE_IP, 5354), (topology.MEMBER_IP, 5353)):
            client.sendto(b"x", destination)
    async with open_links() as links:
        assert [await links.flush_udp_flows(5353, keep) for keep in (CONFIG.subnet[2], CONFIG.subnet[3], None)] == [
            0,
            1,
            0,
        ]
