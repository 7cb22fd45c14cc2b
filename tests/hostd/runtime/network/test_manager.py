"""Tests for the network step, with real namespaces and both NAT backends."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.wire.errors import Unavailable
from hostd.config import HostdConfig
from hostd.errors import HostFull, PortTaken
from hostd.runtime.network.manager import NetworkState, NetworkStep, remove_node_network
from hostd.runtime.network.ports import PortAllocator
from hostd.types.network import NetworkPolicy, Port
from netns import sysctls
from netns.links import device_mtu, link_index
from router.haproxy.ports import ListeningSockets
from tests.hostd.runtime.network.support import attached_network
from tests.hostd.runtime.network.support import config as config
from tests.hostd.runtime.network.support import external_network as external_network
from tests.hostd.runtime.network.support import spawner as spawner
from tests.hostd.stand_in import StandInNode
from tests.netns import namespaces, topology
from tests.netns.firewalls import set_rules
from tests.support import machine
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.needs_root


def network_snapshot() -> dict[str, str]:
    """Return the links, rules and sysctls that a node could leave behind in its namespace."""
    legacy = ""
    for table in ("nat", "filter", "mangle"):
        result = subprocess.run(["iptables-legacy", "-t", table, "-S"], capture_output=True, text=True, check=True)
        legacy += result.stdout
    return {
        "links": str([link["ifname"] for link in json.loads(topology.ip("-j", "link"))]),
        "nft": subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout,
        "legacy": legacy,
        "forward": sysctls.read("ipv4/ip_forward") or "",
        "reserved": sysctls.read("ipv4/ip_local_reserved_ports") or "",
        "close_wait": sysctls.read("netfilter/nf_conntrack_tcp_timeout_close_wait") or "",
        "liberal": sysctls.read("netfilter/nf_conntrack_tcp_be_liberal") or "",
        "bridge": sysctls.read("bridge/bridge-nf-call-iptables") or "",
    }


def create_step(config: HostdConfig, spawner: Any) -> NetworkStep:
    """Create the step with a fake spawner."""
    return NetworkStep(config, spawner)


@pytest.fixture
async def step(config: HostdConfig, spawner: topology.InProcessSpawner) -> AsyncIterator[NetworkStep]:
    before = network_snapshot()
    step = create_step(config, spawner)
    await step.prepare()
    await step.reconcile({})
    yield step
    await step.teardown()
    assert network_snapshot() == before
    assert spawner.netns_fds == {}


async def test_published_port_is_reachable_until_undo(
    step: NetworkStep, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    state = await step.apply("web-1", (Port(), Port(is_public=True)), False)
    assert state.host_ports == (55000, 55001)
    with topology.serve(55000, spawner.netns_of(state.netns_name)) as listener:
        topology.connect(topology.NODE_IP, 55000).close()
        topology.connect(state.ip, 55000).close()
        assert topology.accept_peer(listener) == topology.NODE_IP
    await step.undo("web-1")
    await step.undo("web-1")
    await step.undo("never-applied")
    with pytest.raises(ConnectionRefusedError):
        topology.connect(topology.NODE_IP, 55000)


async def test_jobs_with_the_same_target_port_get_separate_non_public_ports(
    step: NetworkStep, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    for job_id in ("web-1", "web-2"):
        state = await step.apply(job_id, (Port(target=80),), False)
        with topology.serve(80, spawner.netns_of(state.netns_name)) as listener:
            topology.connect(topology.NODE_IP, state.host_ports[0]).close()
            assert topology.accept_peer(listener) == topology.NODE_IP
            with pytest.raises(TimeoutError):
                external_network.connect(topology.NODE_IP, state.host_ports[0], topology.MEMBER_IP, timeout_s=0.3)
    for job_id in ("web-1", "web-2"):
        await step.undo(job_id)


async def test_route_ports_are_independent_of_the_router_job_ports(step: NetworkStep) -> None:
    async def open_ports() -> set[int]:
        return {mapping.port for mapping in await step._connections[1].mappings()}

    await step.set_route_ports([2222, 3000, 3001])
    await step.apply("router", (Port(number=2222, is_public=True),), True)
    await step.reconcile({})
    assert await open_ports() == {2222, 3000, 3001}
    await step.set_route_ports([3001])
    assert await open_ports() == {2222, 3001}
    await step.undo("router")
    assert await open_ports() == {3001}


async def test_udp_route_ports_are_independent_of_tcp_route_ports(step: NetworkStep) -> None:
    async def open_ports() -> set[tuple[str, int]]:
        return {(mapping.protocol, mapping.port) for mapping in await step._connections[1].mappings()}

    await step.set_route_ports([3000], "tcp")
    await step.set_route_ports([3000, 3001], "udp")
    await step.reconcile({})
    assert await open_ports() == {("tcp", 3000), ("udp", 3000), ("udp", 3001)}
    await step.set_route_ports([], "udp")
    assert await open_ports() == {("tcp", 3000)}


async def test_route_cannot_bind_the_fixed_udp_port_of_a_job(step: NetworkStep) -> None:
    await step.apply("dns", (Port(number=5353, protocol="udp"),), False)
    with socket.socket(type=socket.SOCK_DGRAM) as route_socket:
        route_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        with pytest.raises(OSError, match="in use"):
            route_socket.bind(("", 5353))


async def test_members_reach_non_public_ports(
    step: NetworkStep, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    state = await step.apply("web-1", (Port(),), False)
    with topology.serve(55000, spawner.netns_of(state.netns_name)):
        with pytest.raises(TimeoutError):
            external_network.connect(topology.NODE_IP, 55000, topology.MEMBER_IP, timeout_s=0.3)
        await step.set_members([IPv4Address(topology.MEMBER_IP)])
        external_network.connect(topology.NODE_IP, 55000, topology.MEMBER_IP).close()


async def test_port_used_by_a_job_or_host_process_is_refused(step: NetworkStep) -> None:
    await step.apply("router", (Port(number=80, is_public=True),), True)
    with pytest.raises(PortTaken) as caught:
        await step.apply("other", (Port(number=80),), False)
    assert caught.value.detail == {"number": 80}
    with topology.serve(8080), pytest.raises(PortTaken):
        await step.apply("other", (Port(), Port(number=8080)), False)
    state = await step.apply("other", (Port(), Port(number=8080)), False)
    assert state.host_ports == (55000, 8080)


async def test_tcp_route_cannot_bind_a_port_mapped_to_a_job(step: NetworkStep) -> None:
    haproxy_uid = 65534  # the router opens its sockets as HAProxy's user
    await step.apply("database", (Port(number=5432),), False)
    with pytest.raises(OSError):
        ListeningSockets("").open(5432, haproxy_uid)
    await step.undo("database")
    ports = ListeningSockets("")
    ports.open(5432, haproxy_uid)
    ports.close_except(())


async def test_automatic_port_skips_ports_of_host_processes(step: NetworkStep) -> None:
    with topology.serve(55000):
        assert (await step.apply("web-1", (Port(),), False)).host_ports == (55001,)
    await step.undo("web-1")
    assert (await step.apply("web-2", (Port(),), False)).host_ports == (55002,)


async def test_host_network_job_gets_a_port_but_no_namespace(step: NetworkStep) -> None:
    state = await step.apply("router", (Port(is_public=True),), True)
    assert (state.netns_name, state.ip, state.host_ports) == (None, topology.NODE_IP, (55000,))


async def test_the_pool_is_filled_in_the_background_and_used(
    step: NetworkStep, spawner: topology.InProcessSpawner
) -> None:
    async with asyncio.TaskGroup() as group:
        run_task = group.create_task(run_supervised(step.start))
        await async_wait_until("the pool is full", lambda: spawner.created_count == 2)
        pooled_names = set(spawner.netns_fds)
        state = await step.apply("web-1", (), False)
        assert state.netns_name in pooled_names
        await async_wait_until("the pool is refilled", lambda: spawner.created_count == 3)
        run_task.cancel()


async def test_namespace_pooled_during_reconcile_keeps_its_address(
    step: NetworkStep, spawner: topology.InProcessSpawner, monkeypatch: pytest.MonkeyPatch
) -> None:
    original_listing = spawner.listing

    async def list_and_fill() -> object:
        listing = await original_listing()
        await step._fill_pool()
        return listing

    monkeypatch.setattr(spawner, "listing", list_and_fill)
    await step.reconcile({})
    assert step.pool_size == len(spawner.netns_fds) == 2
    assert {namespace.address for namespace in step._pool} <= step._addresses._allocated


async def test_namespace_and_address_are_released_in_the_background_after_undo(
    step: NetworkStep, spawner: topology.InProcessSpawner
) -> None:
    async with asyncio.TaskGroup() as group:
        run_task = group.create_task(run_supervised(step.start))
        await async_wait_until("the pool is full", lambda: spawner.created_count == 2)
        state = await step.apply("web-1", (), False)
        address = IPv4Address(state.ip)
        await step.undo("web-1")
        assert state.netns_name in spawner.netns_fds
        assert address in step._addresses._allocated
        await async_wait_until("the address is released", lambda: address not in step._addresses._allocated)
        assert state.netns_name not in spawner.netns_fds
        run_task.cancel()


async def test_restart_adopts_running_jobs_and_cleans_up_exited_ones(
    config: HostdConfig, step: NetworkStep, spawner: topology.InProcessSpawner
) -> None:
    running_state = await step.apply("running", (Port(),), False, has_network_capabilities=True)
    await step.apply("dead", (Port(),), False)
    with topology.serve(55000, spawner.netns_of(running_state.netns_name)) as listener:
        backend = step.backend
        rule_count = dump_rules(backend).count(running_state.ip)
        await step.close()
        restarted_step = create_step(config, spawner)
        await restarted_step.prepare()
        assert dump_rules(backend).count(running_state.ip) == rule_count
        await restarted_step.reconcile({"running": running_state})
        topology.connect(topology.NODE_IP, 55000).close()
        assert topology.accept_peer(listener) == topology.NODE_IP
    assert set(spawner.netns_fds) == {running_state.netns_name}
    with pytest.raises(ConnectionRefusedError):
        topology.connect(topology.NODE_IP, 55001)
    new_state = await restarted_step.apply("fresh", (Port(),), False)
    assert new_state.host_ports == (55001,)
    assert new_state.ip != running_state.ip
    await restarted_step.undo("running")
    await restarted_step.close()


def dump_rules(backend: str) -> str:
    return subprocess.check_output(
        ["nft", "list", "ruleset"] if backend == "nft" else "iptables-legacy-save", text=True
    )


def run_command(command: str) -> None:
    subprocess.run(command.split(), check=True)


async def test_flushed_rules_are_restored(
    config: HostdConfig, step: NetworkStep, spawner: topology.InProcessSpawner
) -> None:
    state = await step.apply("web-1", (Port(),), False)
    if step.backend == "nft":
        run_command("nft flush ruleset")
    else:
        run_command("iptables-legacy -w -t nat -F")
    sysctls.write("ipv4/ip_forward", "0")
    await step.prepare()
    with topology.serve(55000, spawner.netns_of(state.netns_name)):
        topology.connect(topology.NODE_IP, 55000).close()
    assert step.sysctls()["ipv4.ip_forward"] == "1"


@pytest.mark.parametrize("config", ["nft"], indirect=True)
async def test_apply_and_undo_survive_a_firewall_reload(step: NetworkStep, spawner: topology.InProcessSpawner) -> None:
    """Flushed legacy chains raise no error. With that backend, the periodic repair restores them."""

    def reload_firewall() -> None:
        run_command("nft flush ruleset")

    reload_firewall()
    state = await step.apply("web-1", (Port(),), False)
    with topology.serve(55000, spawner.netns_of(state.netns_name)):
        topology.connect(topology.NODE_IP, 55000).close()
    reload_firewall()
    await step.set_members([IPv4Address("192.0.2.77")])
    reload_firewall()
    await step.undo("web-1")


async def test_leftovers_of_a_killed_node_are_removed_by_name(
    config: HostdConfig, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    before = network_snapshot()
    killed_step = create_step(config, spawner)
    await killed_step.prepare()
    await killed_step.apply("web-1", (Port(is_public=True),), False)
    await killed_step.close()
    await remove_node_network(config)
    assert network_snapshot() == before
    await remove_node_network(config)


async def test_full_subnet_raises_host_full_until_an_address_is_released(
    config: HostdConfig, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    small_step = create_step(msgspec.structs.replace(config, subnet="100.100.0.0/30"), spawner)
    await small_step.prepare()
    await small_step.apply("only", (Port(),), False)
    with pytest.raises(HostFull):
        await small_step.apply("second", (Port(),), False)
    await small_step.undo("only")
    assert (await small_step.apply("second", (Port(),), False)).host_ports == (55002,)
    await small_step.undo("second")
    await small_step.teardown()


async def test_apply_before_prepare_raises_unavailable(config: HostdConfig, spawner: topology.InProcessSpawner) -> None:
    with pytest.raises(Unavailable):
        await create_step(config, spawner).apply("early", (), False)


async def test_active_udp_client_is_redirected_to_the_next_job(
    step: NetworkStep, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    port = Port(number=5353, protocol="udp", is_public=True)
    with namespaces.enter(external_network.netns_fd):
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        for job_id in ("first", "second"):
            client.sendto(b"no listener yet", (topology.NODE_IP, 5353))
            state = await step.apply(job_id, (port,), False)
            with topology.serve(5353, spawner.netns_of(state.netns_name), is_udp=True) as listener:
                listener.settimeout(0.2)

                def is_received(listener: socket.socket = listener, payload: bytes = job_id.encode()) -> bool:
                    client.sendto(payload, (topology.NODE_IP, 5353))  # the bridge port takes a moment to come up
                    with contextlib.suppress(TimeoutError):
                        return listener.recv(20) == payload
                    return False

                await async_wait_until("the job receives a datagram", is_received)
            await step.undo(job_id)


@pytest.mark.needs(machine.BR_NETFILTER)
async def test_bridge_netfilter_is_disabled_and_restored(
    config: HostdConfig, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    sysctls.write("bridge/bridge-nf-call-iptables", "1")
    step = create_step(config, spawner)
    await step.prepare()
    first, second = await step.apply("one", (Port(),), False), await step.apply("two", (Port(),), False)
    with topology.serve(55000, spawner.netns_of(first.netns_name)):
        for caller in (first, second):
            topology.connect(topology.NODE_IP, 55000, spawner.netns_of(caller.netns_name)).close()
    await step.teardown()
    assert sysctls.read("bridge/bridge-nf-call-iptables") == "1"


async def test_network_state_round_trips_through_json(step: NetworkStep) -> None:
    state = await step.apply("web-1", (Port(service="web"),), False)
    assert msgspec.json.decode(msgspec.json.encode(state), type=NetworkState) == state
    assert link_index(state.netns_name or "") > 0


async def test_shared_port_stays_open_during_handover(step: NetworkStep) -> None:
    port = (Port(number=8080, is_public=True, is_shared=True),)
    await step.apply("old", port, True)
    with socket.create_server(("0.0.0.0", 8080), reuse_port=True):
        await step.apply("new", port, True)
        with pytest.raises(PortTaken):
            await step.apply("other", (Port(number=8080),), True)
        assert await mapping_owners(step, 8080) >= {"new"}
        await step.undo("old")
        assert await mapping_owners(step, 8080) == {"new"}
        await step.apply("failing", port, True)
        await step.undo("failing")
        assert await mapping_owners(step, 8080) == {"new"}
    await step.undo("new")
    assert await mapping_owners(step, 8080) == set()


async def mapping_owners(step: NetworkStep, number: int) -> set[str]:
    assert step._nat is not None
    return {p.job_id for p in await step._nat.mappings() if p.port == number}


async def test_a_job_with_port_ranges_gets_no_port_outside_them(step: NetworkStep) -> None:
    ports = (Port(ranges=((57008, 57009), (57016, 57016))),)
    assert (await step.apply("first", ports, False)).host_ports == (57008,)
    await step.undo("first")
    host_ports = [(await step.apply(f"web-{index}", ports, False)).host_ports for index in range(3)]
    assert host_ports == [(57009,), (57016,), (57008,)]
    with pytest.raises(HostFull):
        await step.apply("one-too-many", ports, False)
    assert (await step.apply("without-ranges", (Port(),), False)).host_ports == (55000,)


@pytest.fixture
def private_netns(external_network: topology.ExternalNetwork) -> Iterator[int]:
    """A network behind the node, with a client at 10.7.0.2. The external network routes to it through the node."""
    with namespaces.enter(external_network.netns_fd):
        topology.ip("route", "add", "default", "via", topology.NODE_IP)
    with attached_network("private0", "10.7.0") as netns_fd:
        yield netns_fd


@pytest.mark.parametrize("was_router", [False, True])
async def test_node_forwards_for_neighbours_only_if_it_was_a_router(
    config: HostdConfig,
    spawner: topology.InProcessSpawner,
    external_network: topology.ExternalNetwork,
    private_netns: int,
    was_router: bool,
) -> None:
    sysctls.write("ipv4/ip_forward", str(int(was_router)))
    with topology.serve(7000, private_netns):
        for _ in range(2):  # after a restart, forwarding is already enabled
            step = create_step(config, spawner)
            await step.prepare()
            await step.close()
            with contextlib.nullcontext() if was_router else pytest.raises(TimeoutError):
                external_network.connect("10.7.0.2", 7000, topology.NON_MEMBER_IP, timeout_s=0.5).close()


async def test_containers_of_other_software_keep_their_egress_and_published_ports(
    private_netns: int, step: NetworkStep, external_network: topology.ExternalNetwork
) -> None:
    run_command("nft add table ip other")
    run_command("nft add chain ip other pre { type nat hook prerouting priority dstnat ; }")
    run_command("nft add rule ip other pre tcp dport 8080 dnat to 10.7.0.2:7000")
    with topology.serve(7000, private_netns), topology.serve(7000, external_network.netns_fd):
        topology.connect(topology.NON_MEMBER_IP, 7000, private_netns).close()
        external_network.connect(topology.NODE_IP, 8080, topology.NON_MEMBER_IP).close()
    run_command("nft delete table ip other")


async def test_traffic_from_a_hotplugged_network_card_is_not_forwarded(
    private_netns: int, step: NetworkStep, external_network: topology.ExternalNetwork
) -> None:
    with attached_network("wire0", "10.8.0") as neighbour_netns_fd, topology.serve(7000, private_netns):
        topology.ip("addr", "flush", "dev", "wire0")
        topology.ip("link", "add", "card0", "up", "link", "wire0", "type", "macvlan")  # simulates a second card
        topology.ip("addr", "add", "10.8.0.1/24", "dev", "card0")
        sysctls.write("ipv4/conf/wire0/arp_ignore", "1")
        topology.connect("10.7.0.2", 7000, neighbour_netns_fd).close()
        await step.prepare()
        with pytest.raises(TimeoutError):
            topology.connect("10.7.0.2", 7000, neighbour_netns_fd, timeout_s=0.5)


async def test_blocked_networks_are_closed_to_jobs_except_for_members(
    config: HostdConfig, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
) -> None:
    step = create_step(msgspec.structs.replace(config, blocked_networks="192.0.2.0/24,192.0.0.0/16"), spawner)
    await step.prepare()
    await step.set_members([IPv4Address(topology.MEMBER_IP)])
    job_netns_fd = spawner.netns_of((await step.apply("web-1", (Port(is_public=True),), False)).netns_name)
    with topology.serve(7000, external_network.netns_fd), topology.serve(55000, job_netns_fd):
        topology.connect(topology.MEMBER_IP, 7000, job_netns_fd).close()
        topology.connect(topology.NODE_IP, 55000, job_netns_fd).close()
        external_network.connect(topology.NODE_IP, 55000, topology.NON_MEMBER_IP).close()
        topology.connect(topology.NON_MEMBER_IP, 7000).close()
        with pytest.raises(ConnectionRefusedError):
            topology.connect(topology.NON_MEMBER_IP, 7000, job_netns_fd)
    await step.teardown()


async def test_the_host_never_connects_from_the_source_ports_of_jobs(
    step: NetworkStep, external_network: topology.ExternalNetwork
) -> None:
    sysctls.write("ipv4/ip_local_port_range", "16384 32799")
    with topology.serve(7000, external_network.netns_fd), topology.connect(topology.MEMBER_IP, 7000) as connection:
        assert connection.getsockname()[1] >= 32768


def nft_listing(name: str) -> str:
    return subprocess.check_output(["nft", "list", *name.split()], text=True)


@pytest.mark.parametrize("config", ["nft"], indirect=True)
async def test_each_permission_applies_to_its_job_alone_until_undo(step: NetworkStep) -> None:
    states = {
        "metadata_readers": await step.apply("a", (), False, allow_metadata_access=True),
        "store_clients": await step.apply("b", (), False, allow_store_access=True),
        "antispoof_pairs": await step.apply("c", (), False, has_network_capabilities=True),
    }
    assert (await step.apply("host", (), True, allow_store_access=True)).policy() is None
    with pytest.raises(ValueError, match="already"):
        await step.apply("a", (), False)

    def addresses_in(name: str) -> list[str]:
        return [word for word in nft_listing(f"set ip testnet {name}").split() if word.startswith("100.")]

    assert [addresses_in(name) for name in states] == [[state.ip] for state in states.values()]
    set_rules("delete table ip testnet")
    await step.prepare()
    for job_id, (name, state) in zip("abc", states.items(), strict=True):
        assert addresses_in(name) == [state.ip]
        await step.undo(job_id)
        assert addresses_in(name) == []


async def test_isolation_follows_jobs_members_and_firewall_reloads(
    spawner: topology.InProcessSpawner, tmp_path: Path
) -> None:
    policy = NetworkPolicy(is_enabled=True, clients={"shop": ("team",)}, open_ports={"team": ((57001, 57001),)})
    (tmp_path / "network-policy.json").write_bytes(msgspec.json.encode(policy))
    step = create_step(topology.config(tmp_path, "testnet", nat_backend="nft"), spawner)
    try:
        await step.prepare()
        state = await step.apply("a", (), False, app_id="shop")
        assert f"{state.ip} th dport 57001" in nft_listing("table ip testnet_isolation")
        await step.undo("a")
        await step.set_members([IPv4Address(topology.MEMBER_IP)])
        rules = nft_listing("table ip testnet_isolation")
        assert "57001" not in rules
        assert f"{topology.NODE_IP}, {topology.MEMBER_IP}" in rules
        set_rules("delete table ip testnet_isolation")
        await step.prepare()
        assert nft_listing("table ip testnet_isolation") == rules
    finally:
        await step.close()


async def test_maintenance_removes_orphaned_links_and_replaces_a_lost_pool(
    stand_in: StandInNode, spawner: topology.InProcessSpawner, tmp_path: Path
) -> None:
    config = topology.config(tmp_path, "testnet", nat_backend="nft", netns_pool_count=1)
    topology.ip("link", "add", config.mesh_device, "mtu", "1300", "type", "bridge")
    step = await stand_in.enter_closing(create_step(config, spawner))
    await step.prepare()
    assert device_mtu("tnet0") == 1300
    state = await step.apply("a", (), False)
    topology.ip("link", "add", "tnet0-orphan", "master", "tnet0", "type", "veth")
    topology.ip("link", "add", "tnet0-foreign", "type", "veth")
    with pytest.raises(Unavailable, match="network policy"):
        await step.apply("app", (), False, app_id="shop")
    await step.apply("app", (), True, app_id="shop")
    async with asyncio.TaskGroup() as group:
        task = group.create_task(run_supervised(step.start))
        await asyncio.sleep(1)
        (lost_name,) = set(spawner.netns_fds) - {state.netns_name}
        step.discard_pool()
        await asyncio.sleep(70)
        assert lost_name not in spawner.netns_fds
        assert link_index("tnet0-orphan"), "one sweep is not enough"
        await asyncio.sleep(60)
        task.cancel()
    assert not link_index("tnet0-orphan")
    assert (step.pool_size, len(spawner.netns_fds)) == (1, 2)
    assert all(map(link_index, ["tnet0-foreign", *spawner.netns_fds]))


@pytest.mark.usefixtures("external_network")
def test_automatic_ports_avoid_explicit_adopted_and_busy_ports_of_their_protocol() -> None:
    shared = (Port(number=80, is_shared=True),)
    with contextlib.closing(PortAllocator(100, 103)) as ports, topology.serve(80), topology.serve(102, is_udp=True):
        ports.adopt("old", (*shared, Port()), (80, 100))
        assert ports.allocate("a", (Port(protocol="udp"), Port(number=101), *shared)) == (103, 101, 80)
        assert ports.allocate("b", (Port(),)) == (102,)
        with pytest.raises(HostFull):
            ports.allocate("c", (Port(protocol="udp", ranges=((100, 103),)),))
        with pytest.raises(PortTaken):
            ports.allocate("c", (Port(number=100, is_shared=True),))
