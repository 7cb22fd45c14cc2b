"""The running network step while the operator reloads the firewall and changes the host's settings.

`FIREWALL_RELOADS=50` sets the number of reloads under traffic.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import select
import socket
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from discovery.kit.supervisor import supervise
from hostd.runtime.network.manager import NetworkState, NetworkStep
from hostd.types.network import NetworkPolicy, Port
from netns import sysctls
from netns.errors import KernelError
from netns.links import device_mtu
from tests.hostd.runtime.network.support import attached_network
from tests.netns import namespaces, topology
from tests.netns.firewalls import set_rules
from tests.support import machine
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.needs_root

RELOAD_COUNT = int(os.environ.get("FIREWALL_RELOADS", "6"))
PORTS = {"red": 57001, "blue": 57002}
POLICY = NetworkPolicy(
    is_enabled=True,
    clients={team: (team,) for team in PORTS},
    open_ports={team: ((port, port),) for team, port in PORTS.items()},
)
STOCK_RULES = {
    "nft": "table inet filter { chain input { type filter hook input priority filter; }; }\n",
    # Legacy iptables replaces one table at a time. If `filter` came first, the translations would be unrestricted for a
    # moment, which hostd cannot prevent (docs/networking.md).
    "legacy": "*nat\nCOMMIT\n*mangle\nCOMMIT\n*filter\nCOMMIT\n",
}
BRIDGE_FILTER = "bridge/bridge-nf-call-iptables"
both_backends = pytest.mark.parametrize("node", ["nft", "legacy"], indirect=True)


@dataclass
class TeamNode:
    """A node with five addresses for jobs, where each job belongs to a team and publishes that team's port."""

    step: NetworkStep
    spawner: topology.InProcessSpawner
    outside: topology.ExternalNetwork

    async def start_job(self, team: str) -> NetworkState:
        return await self.step.apply(team, (Port(ranges=((PORTS[team], PORTS[team]),)),), False, app_id=team)

    def netns_fd(self, team: str) -> int:
        return self.spawner.netns_of(self.step._jobs[team].netns_name)

    def saved_rules(self) -> str:
        command = ["nft", "list", "ruleset"] if self.step.backend == "nft" else ["iptables-legacy-save"]
        return subprocess.check_output(command, text=True)

    def load(self, rules: str) -> None:
        if self.step.backend == "nft":
            set_rules(f"flush ruleset\n{rules}")
        else:
            subprocess.run(["iptables-legacy-restore", "--wait"], input=rules, text=True, check=True)

    async def reload(self, rules: str) -> None:
        if self.step.backend == "nft":
            await asyncio.to_thread(self.load, rules)
            return
        async with self.step._rules_lock:  # A load that spans a whole repair is a known gap (SECURITY.md).
            await asyncio.to_thread(self.load, rules)
        self.step._wake_rules()  # in place of the timer

    async def swap_addresses(self) -> str:
        """Restart both jobs, each with the other's address, and return the rules from before."""
        old_addresses = {team: (await self.start_job(team)).ip for team in PORTS}
        stale_rules = self.saved_rules()
        for team in PORTS:
            await self.step.undo(team)
        await async_wait_until("the addresses are free", lambda: self.step.address_usage()[0] == 0)
        for team, other_team in zip(PORTS, reversed(PORTS), strict=True):
            while (await self.start_job(team)).ip != old_addresses[other_team]:
                await self.step.undo(team)
        return stale_rules


@pytest.fixture
async def node(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[TeamNode]:
    (tmp_path / "network-policy.json").write_bytes(msgspec.json.encode(POLICY))
    backend = getattr(request, "param", "nft")
    config = topology.config(tmp_path, "testnet", nat_backend=backend, netns_pool_count=0)
    config = msgspec.structs.replace(config, subnet="100.100.0.0/29")
    with topology.node() as outside, contextlib.closing(topology.InProcessSpawner()) as spawner:
        step = NetworkStep(config, cast(Any, spawner))
        await step.prepare()
        await step.reconcile({})
        async with supervise() as supervisor:
            step.start(supervisor)
            yield TeamNode(step, spawner, outside)
        await step.teardown()


def read_json(command: str) -> Any:
    return json.loads(subprocess.check_output(command.split()))


class Traffic:
    """Both jobs, and the host as their router, connect to both ports. Each job also listens on the other's port."""

    def __init__(self, node: TeamNode) -> None:
        self.attempt_count = 0
        self.connections: set[tuple[str, str, str]] = set()
        """The client, the team whose port it dialed, and the team that accepted."""
        self._netns_fds = {"host": namespaces.open_current()} | {team: os.dup(node.netns_fd(team)) for team in PORTS}
        self._listeners = {topology.serve(port, node.netns_fd(team)): team for team in PORTS for port in PORTS.values()}
        self._is_done = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self._run)
        thread.start()
        try:
            yield
        finally:
            self._is_done.set()
            thread.join()
            for listener in self._listeners:
                listener.close()
            for fd in self._netns_fds.values():
                os.close(fd)

    def _run(self) -> None:
        while not self._is_done.wait(0.002):
            for client, netns_fd in self._netns_fds.items():
                for team, port in PORTS.items():
                    self._attempt(client, netns_fd, team, port)

    def _attempt(self, client: str, netns_fd: int, team: str, port: int) -> None:
        """The kernel normally completes a local handshake within the call. The message identifies a late one."""
        self.attempt_count += 1
        with namespaces.enter(netns_fd), socket.socket() as connection, contextlib.suppress(OSError):
            connection.setblocking(False)
            if connection.connect_ex((topology.NODE_IP, port)) in (0, errno.EINPROGRESS):
                connection.send(f"{client} {team}".encode())
        for listener in select.select(list(self._listeners), [], [], 0)[0]:
            with listener.accept()[0] as accepted, contextlib.suppress(OSError, ValueError):
                sender, dialed = accepted.recv(100, socket.MSG_DONTWAIT).decode().split()
                self.connections.add((sender, dialed, self._listeners[listener]))


ALLOWED = {(client, team, team) for team in PORTS for client in ("host", team)}


@both_backends
async def test_reloads_under_traffic_heal_and_no_team_reaches_another(node: TeamNode) -> None:
    stale_rules = await node.swap_addresses()
    traffic, outages_s = Traffic(node), []
    with traffic.running():
        for number in range(RELOAD_COUNT):
            await node.reload((stale_rules, STOCK_RULES[node.step.backend], node.saved_rules())[number % 3])
            started_s = time.monotonic()
            seen, traffic.connections = traffic.connections, set()
            assert seen <= ALLOWED
            await async_wait_until("every path works again", lambda: traffic.connections >= ALLOWED)
            outages_s.append(time.monotonic() - started_s)
    assert traffic.connections == ALLOWED
    print(f"{RELOAD_COUNT} reloads, {traffic.attempt_count} attempts, healed within {max(outages_s):.2f} s")


@both_backends
async def test_stale_rules_pass_nothing_until_they_are_repaired(node: TeamNode) -> None:
    node.load(await node.swap_addresses())  # The event loop, and with it the repair, does not run from here on.
    traffic = Traffic(node)
    with traffic.running():
        threading.Event().wait(0.3)
    assert traffic.attempt_count
    assert traffic.connections == set()


@both_backends
async def test_rules_from_before_a_change_of_members_pass_nothing(node: TeamNode) -> None:
    await node.start_job("red")
    saved_rules = node.saved_rules()
    with topology.serve(PORTS["red"], node.netns_fd("red")):
        node.load(saved_rules)
        topology.connect(topology.NODE_IP, PORTS["red"]).close()
        await node.step.set_members([IPv4Address(topology.MEMBER_IP)])
        node.load(saved_rules)
        with pytest.raises(TimeoutError):
            topology.connect(topology.NODE_IP, PORTS["red"], timeout_s=0.3)


@both_backends
async def test_rules_that_are_loaded_during_a_repair_get_no_epoch(node: TeamNode) -> None:
    async with node.step._rules_lock:
        saved_rules, nat = node.saved_rules(), node.step._connections[1]
        await nat.ensure_base_rules()
        node.load(saved_rules)
        with pytest.raises(KernelError, match="meanwhile"):
            await nat.set_epochs([1])


@both_backends
async def test_job_reaches_no_other_node_before_its_restrictions_are_back(node: TeamNode) -> None:
    await node.step.set_members([IPv4Address(topology.MEMBER_IP)])
    await node.start_job("red")
    with topology.serve(PORTS["blue"], node.outside.netns_fd):
        async with node.step._rules_lock:
            node.load(STOCK_RULES[node.step.backend])
            await node.step._connections[1].ensure_base_rules()  # This first step of a repair masquerades.
            with pytest.raises(TimeoutError):
                topology.connect(topology.MEMBER_IP, PORTS["blue"], node.netns_fd("red"), timeout_s=0.3)


async def test_open_connection_survives_reloads(node: TeamNode) -> None:
    stale_rules = await node.swap_addresses()
    netns_fd = node.netns_fd("red")
    with (
        topology.serve(PORTS["red"], netns_fd) as listener,
        topology.connect(topology.NODE_IP, PORTS["red"], netns_fd) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(10)
        for rules in (stale_rules, node.saved_rules(), STOCK_RULES["nft"]):
            node.load(rules)
            if rules == STOCK_RULES["nft"]:  # Without any NAT chain, the host would reset a connection that sends.
                await async_wait_until("the rules are back", lambda: "testnet_epoch" in node.saved_rules())
            client.sendall(b"x")
            assert await asyncio.to_thread(server.recv, 1) == b"x"


async def test_connection_that_starts_before_the_repair_is_translated_after_it(node: TeamNode) -> None:
    await node.start_job("red")
    with topology.serve(7000, node.outside.netns_fd):
        node.load(STOCK_RULES["nft"].replace("filter; }", "filter; ct state established accept; }"))
        with namespaces.enter(node.netns_fd("red")):  # The event loop has not run yet, so this SYN is not masqueraded.
            client = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with client:
            assert client.connect_ex((topology.NON_MEMBER_IP, 7000)) == errno.EINPROGRESS
            await async_wait_until("a retransmission succeeds", client.getpeername, 10)


async def test_foreign_elements_and_a_dormant_table_are_repaired(node: TeamNode) -> None:
    await node.start_job("red")
    original_rules = node.saved_rules()
    changes = {
        "tcp . 9999": "add element ip testnet public { tcp . 9999 }",
        "flags dormant": "add table ip testnet { flags dormant; }",
    }
    for text, command in changes.items():
        set_rules(command)
        assert text in node.saved_rules()  # The event loop, and with it the repair, has not run yet.
        await wait_until_repaired(node, text)
        await async_wait_until("no extra rule remains", lambda: len(node.saved_rules()) <= len(original_rules))


async def wait_until_repaired(node: TeamNode, foreign_text: str) -> None:
    """Wait until the foreign change is gone and the job's port is published, which a repair does in several steps."""

    def is_repaired() -> bool:
        rules = node.saved_rules()
        return foreign_text not in rules and str(PORTS["red"]) in rules

    await async_wait_until(f"the rules no longer contain {foreign_text!r}", is_repaired)


@pytest.mark.parametrize("change", ["link delete tnet0", "link set tnet0 down", "address flush dev tnet0"])
async def test_running_jobs_work_and_stay_isolated_after_their_bridge_is_changed(node: TeamNode, change: str) -> None:
    await node.swap_addresses()
    topology.ip(*change.split())
    traffic = Traffic(node)

    def neighbour_states() -> set[str]:
        entries = read_json("ip -json neighbour show dev tnet0")
        return {state for entry in entries for state in entry["state"]}

    with traffic.running():
        await async_wait_until("every path works again", lambda: traffic.connections >= ALLOWED, 10)
        # A path works as soon as the bridge is up, but hostd restores the static entries after that, one by one.
        await async_wait_until("ARP cannot be forged", lambda: neighbour_states() == {"PERMANENT"}, 10)
    assert traffic.connections == ALLOWED
    ports = read_json("bridge -json -details link")
    assert {(port["isolated"], port["learning"]) for port in ports} == {(True, False)}


async def test_only_foreign_changes_of_its_own_state_wake_the_step(
    node: TeamNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.start_job("red")
    await asyncio.sleep(1.5)  # The first port gives the bridge its carrier, which the kernel reports within a second.
    wakes: list[str] = []
    for name in ("_wake_rules", "_wake_links"):
        monkeypatch.setattr(node.step, name, lambda name=name: wakes.append(name))
    await node.start_job("blue")
    await node.step.undo("blue")
    await node.step._ensure_rules()
    set_rules("add table inet fail2ban")
    topology.ip("route", "add", "198.51.100.0/24", "via", topology.MEMBER_IP)
    await asyncio.sleep(1.5)
    assert wakes == []
    set_rules("flush chain ip testnet input")
    await async_wait_until("the change is noticed", lambda: wakes == ["_wake_rules"])


async def test_new_jobs_follow_the_mtu_and_the_bridge_never_exceeds_a_port(node: TeamNode) -> None:
    topology.ip("address", "add", "192.0.2.77/32", "dev", "up0")
    topology.ip("link", "set", "up0", "mtu", "1300")
    await async_wait_until("the bridge follows", lambda: device_mtu("tnet0") == 1300)
    await node.start_job("red")
    topology.ip("link", "set", "up0", "mtu", "1500")
    await async_wait_until("the step follows", lambda: node.step._mtu_bytes == 1500)
    await node.start_job("blue")
    for team, mtu_bytes in (("red", 1300), ("blue", 1500)):
        with namespaces.enter(node.netns_fd(team)):
            assert device_mtu("eth0") == mtu_bytes
    assert device_mtu("tnet0") == 1300


@both_backends
async def test_segments_fit_a_route_with_a_smaller_mtu(node: TeamNode) -> None:
    await node.start_job("red")
    with attached_network("vpn0", "10.7.0") as far_fd, topology.serve(7000, far_fd) as listener:
        topology.ip("link", "set", "vpn0", "mtu", "1280")  # The far side keeps 1500.
        with topology.connect("10.7.0.2", 7000, node.netns_fd("red")) as client, listener.accept()[0] as server:
            assert all(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1240 for end in (client, server))


async def test_forwarding_is_restored_at_once_and_preferences_are_left_to_the_operator(
    node: TeamNode, caplog: pytest.LogCaptureFixture
) -> None:
    sysctls.write("ipv4/tcp_migrate_req", "0")
    sysctls.write("ipv4/ip_forward", "0")
    await async_wait_until("forwarding is back", lambda: sysctls.read("ipv4/ip_forward") == "1")
    assert "another program set net.ipv4.ip_forward" in caplog.text
    await node.step.prepare()
    assert sysctls.read("ipv4/tcp_migrate_req") == "0"


@pytest.mark.needs(machine.BR_NETFILTER)
async def test_other_bridge_stays_filtered_while_jobs_reach_each_other(node: TeamNode) -> None:
    await node.start_job("red")
    sysctls.write(BRIDGE_FILTER, "1")
    topology.ip("link", "add", "other0", "up", "type", "bridge")
    with attached_network("one0", "10.7.0") as one_fd, attached_network("two0", "10.8.0") as two_fd:
        for port in ("one0", "two0"):
            topology.ip("link", "set", port, "master", "other0")
        with namespaces.enter(two_fd):
            topology.ip("address", "add", "10.7.0.3/24", "dev", "eth0")
        await async_wait_until("the global setting is off", lambda: sysctls.read(BRIDGE_FILTER) == "0")
        with topology.serve(7000, two_fd), topology.serve(PORTS["red"], node.netns_fd("red")):
            topology.connect("10.7.0.3", 7000, one_fd).close()
            set_rules("*filter\n-A FORWARD -i other0 -j DROP\nCOMMIT\n")
            with pytest.raises(TimeoutError):
                topology.connect("10.7.0.3", 7000, one_fd, timeout_s=0.3)
            topology.connect(topology.NODE_IP, PORTS["red"], node.netns_fd("red")).close()
