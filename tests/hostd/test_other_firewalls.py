"""Tests that egress, job-to-job traffic, DNS and published ports work alongside other firewalls."""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, nullcontext
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import dns.message
import pytest
from msgspec.structs import replace

from discovery.registry.dns import DnsServer
from discovery.registry.resolvers import Resolvers
from hostd.host.paths import NetworkPath, check_paths, find_path_problems
from hostd.runtime.network import subnet
from hostd.runtime.network.manager import NetworkStep
from hostd.types.network import ROUTE_PORTS, Port
from netns.links import open_links
from tests.hostd.stand_in import make_job
from tests.netns import firewalls, topology
from tests.support import machine

pytestmark = pytest.mark.needs_root
DEAD_NAME_SERVER = "jobs cannot look up example.com; check the name servers in the host's /etc/resolv.conf"
_CONNECT_TIMEOUT_S = 2.0  # a SYN that is lost while the bridge port comes up is retransmitted after 1 s


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as external_network:
        yield external_network


@pytest.fixture(params=["nft", "legacy"])
def backend(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class FirewalledNode:
    """A node with two jobs, `one` and `two`. The first has the public port 55000."""

    def __init__(
        self, step: NetworkStep, spawner: topology.InProcessSpawner, external_network: topology.ExternalNetwork
    ) -> None:
        self.step, self.spawner, self.external_network = step, spawner, external_network

    async def open(self) -> None:
        await self.step.prepare()
        await self.step.reconcile({})
        first_state = await self.step.apply("one", (Port(is_public=True),), False)
        second_state = await self.step.apply("two", (), False)
        self.first_netns_fd, self.second_netns_fd = (
            self.spawner.netns_of(first_state.netns_name),
            self.spawner.netns_of(second_state.netns_name),
        )

    async def path_problems(self, resolv_conf: Path = Path("/dev/null")) -> list[str]:
        """Test the paths as `hostd doctor` does, with a real DNS server and a forwarded port to the first job."""
        gateway, is_ready = self.step._gateway.ip, asyncio.Event()
        server = DnsServer(Mock(), Resolvers(resolv_conf, str(gateway)), is_ready=lambda: False)
        paths = [NetworkPath("databases", "forward", (str(gateway), port)) for port in ROUTE_PORTS[:2]]
        await self.step._connections[1].set_forwards({ROUTE_PORTS[0]: (IPv4Address(self.step._jobs["one"].ip), 55000)})
        with topology.serve(55000, self.first_netns_fd):
            async with asyncio.TaskGroup() as group:
                task = group.create_task(server.run(str(gateway), 53, is_ready))
                await is_ready.wait()
                problems = await check_paths(self.second_netns_fd, (str(gateway), 53), paths, self.step.firewall_fix)
                task.cancel()
        return problems

    def failed_connections(self) -> list[str]:
        """Try each kind of connection that jobs need, and return the names of those that fail."""
        gateway = str(self.step._gateway.ip)
        with (
            topology.serve(55000, self.first_netns_fd),
            topology.serve(8080, self.external_network.netns_fd),
            topology.serve(53, address=gateway),
        ):
            attempts: dict[str, Callable[[], socket.socket]] = {
                "outside": lambda: topology.connect(
                    topology.MEMBER_IP, 8080, self.second_netns_fd, timeout_s=_CONNECT_TIMEOUT_S
                ),
                "job to job": lambda: topology.connect(
                    topology.NODE_IP, 55000, self.second_netns_fd, timeout_s=_CONNECT_TIMEOUT_S
                ),
                "DNS": lambda: topology.connect(gateway, 53, self.second_netns_fd, timeout_s=_CONNECT_TIMEOUT_S),
                "from the host": lambda: topology.connect(topology.NODE_IP, 55000, timeout_s=_CONNECT_TIMEOUT_S),
                "from outside": lambda: self.external_network.connect(
                    topology.NODE_IP, 55000, topology.NON_MEMBER_IP, timeout_s=_CONNECT_TIMEOUT_S
                ),
            }
            failed_names = []
            for name, connect in attempts.items():
                try:
                    connect().close()
                except OSError:
                    failed_names.append(name)
            return failed_names


@asynccontextmanager
async def running_node(
    backend: str, external_network: topology.ExternalNetwork, directory: Path
) -> AsyncIterator[FirewalledNode]:
    """Set up a node's network with an automatically chosen subnet, and tear it down afterwards."""
    async with open_links() as links:
        chosen_subnet = await subnet.select_at_startup(links, "tfw0", "", directory / "subnet")
    config = topology.config(
        directory, "testfw", bridge="tfw0", subnet=str(chosen_subnet), nat_backend=backend, netns_pool_count=0
    )
    spawner = topology.InProcessSpawner()
    node = FirewalledNode(NetworkStep(config, cast(Any, spawner)), spawner, external_network)
    try:
        await node.open()
        yield node
    finally:
        await node.step.teardown()
        spawner.close()


def run_shell(command: str) -> str:
    return subprocess.run(command, shell=True, check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize("variant", ["nft", "legacy"])
async def test_jobs_work_with_iptables_rules_of_other_tools(
    backend: str, variant: firewalls.Variant, external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    async with running_node(backend, external_network, tmp_path) as node:
        for rules in (
            firewalls.DOCKER_RULES,
            firewalls.UFW_RULES,
            firewalls.UFW_REJECT_RULES,
            firewalls.TAILSCALE_RULES,
        ):
            firewalls.set_rules(rules, variant)
            await node.step.prepare()  # simulates the periodic repair
            assert node.failed_connections() == [], rules
            assert await node.step.find_problems() == ()
            run_shell(f"iptables-{variant} -F; iptables-{variant} -X")  # keeps the policies, like a failed reload
            await node.step.prepare()
            assert node.failed_connections() == [], rules
    assert "testfw" not in run_shell(f"iptables-{variant} -S").lower()


async def test_operator_rules_that_mention_the_bridge_take_precedence(
    external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    firewalls.set_rules(firewalls.DOCKER_RULES)
    async with running_node("nft", external_network, tmp_path) as node:
        assert node.failed_connections() == []
        run_shell("iptables-nft -I FORWARD -i tfw0 -p tcp --dport 443 -j ACCEPT")
        await node.step.prepare()
        assert node.failed_connections() == ["outside", "job to job", "from outside"]


@pytest.mark.parametrize("rules", ["NFTABLES_CONF", "FIREWALLD_RULES"])
async def test_blocking_nftables_table_is_reported_with_a_fix(
    backend: str, rules: str, external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    firewalls.set_rules(getattr(firewalls, rules))
    async with running_node(backend, external_network, tmp_path) as node:
        assert "DNS" in node.failed_connections()
        (problem,) = await node.path_problems()
        assert problem.startswith("jobs cannot reach DNS")
        assert ("databases" in problem) == (rules == "NFTABLES_CONF")
        if rules == "FIREWALLD_RULES":
            assert problem.endswith(
                "firewall-cmd --permanent --zone=trusted --add-interface=tfw0 && firewall-cmd --reload"
            )
            return
        run_shell(problem.partition("to allow it, run: ")[2])
        assert node.failed_connections() == []
        assert await node.path_problems() == [DEAD_NAME_SERVER]


@pytest.mark.parametrize(("app_name", "problem_count"), [("controller", 1), ("blobstore", 0), ("shop", 0)])
async def test_paths_are_tested_only_from_the_controller(
    external_network: topology.ExternalNetwork, tmp_path: Path, app_name: str, problem_count: int
) -> None:
    firewalls.set_rules(firewalls.NFTABLES_CONF)
    job = make_job("one", "running")
    job = replace(job, ports=(55000,), spec=replace(job.spec, labels={"app_name": app_name}))
    async with running_node("nft", external_network, tmp_path) as node:
        context = Mock(config=node.step._config, network=node.step)
        context.records.active = lambda: [Mock(job=job)]
        context.launcher.network_namespace = lambda _: nullcontext(node.first_netns_fd)
        with topology.serve(55000, node.first_netns_fd):
            problems = await find_path_problems(context)
    assert [problem.partition(",")[0] for problem in problems] == ["jobs cannot reach other jobs"] * problem_count


async def test_only_the_hook_that_blocks_jobs_is_reported(
    external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    firewalls.set_rules(firewalls.NFTABLES_CONF.replace('iifname "lo"', 'iifname { "lo", "tfw0" }'))
    async with running_node("nft", external_network, tmp_path) as node:
        blocked, dead_name_server = await node.path_problems()
        assert (blocked.partition(",")[0], dead_name_server) == ("jobs cannot reach databases", DEAD_NAME_SERVER)
        assert "input" not in blocked
        run_shell(blocked.partition("to allow it, run: ")[2])
        (tmp_path / "resolv.conf").write_text(f"nameserver {topology.MEMBER_IP}\n")
        with topology.serve(53, external_network.netns_fd, topology.MEMBER_IP, is_udp=True) as upstream:

            def answer() -> None:
                query, client = upstream.recvfrom(512)
                upstream.sendto(dns.message.make_response(dns.message.from_wire(query)).to_wire(), client)

            problems, _ = await asyncio.gather(node.path_problems(tmp_path / "resolv.conf"), asyncio.to_thread(answer))
        assert problems == []


@pytest.mark.parametrize("rules", ["UFW_RULES", "NFTABLES_CONF", "FIREWALLD_RULES"])
async def test_blocked_host_ports_are_reported_with_a_fix(
    rules: str, external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    firewalls.set_rules(getattr(firewalls, rules))
    fixes = {
        "UFW_RULES": "ufw allow 80,443/tcp",
        "NFTABLES_CONF": "nft 'insert rule inet filter input tcp dport { 443 } accept'",
        "FIREWALLD_RULES": "firewall-cmd --permanent --add-port=80/tcp --add-port=443/tcp && firewall-cmd --reload",
    }
    async with running_node("nft", external_network, tmp_path) as node:
        await node.step.apply("router", (Port(number=80, is_public=True), Port(number=443, is_public=True)), True)
        assert (await node.step.find_problems())[-1].endswith(f"to allow it, run: {fixes[rules]}")


@pytest.mark.needs(machine.IPV6)
async def test_ipv6_firewall_is_reported_once_the_host_has_a_global_address(
    external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    run_shell("ip6tables-nft -P INPUT DROP && ip6tables-nft -P FORWARD DROP")
    async with running_node("nft", external_network, tmp_path) as node:
        await node.step.apply("router", (Port(number=80, is_public=True), Port(number=443, is_public=True)), True)
        assert await node.step.find_problems() == ()
        run_shell("ip address add 2001:db8::1/64 dev lo")
        (problem,) = await node.step.find_problems()
        fix = problem.partition("to allow it, run: ")[2]
        assert fix == "ip6tables -I INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT"
        run_shell(fix.replace("ip6tables", "ip6tables-nft"))
        assert await node.step.find_problems() == ()


@pytest.mark.parametrize("variant", ["nft", "legacy"])
async def test_only_current_members_pass_ufw_and_only_to_the_clusters_ports(
    variant: firewalls.Variant, external_network: topology.ExternalNetwork, tmp_path: Path
) -> None:
    def connect(port: int, source: str) -> None:
        external_network.connect(topology.NODE_IP, port, source, timeout_s=_CONNECT_TIMEOUT_S).close()

    firewalls.set_rules(firewalls.UFW_REJECT_RULES, variant)
    async with running_node("nft", external_network, tmp_path) as node:
        with topology.serve(1115), topology.serve(8080):
            await node.step.set_members([IPv4Address(topology.MEMBER_IP)])
            connect(1115, topology.MEMBER_IP)
            for port, source in ((8080, topology.MEMBER_IP), (1115, topology.NON_MEMBER_IP)):
                with pytest.raises(ConnectionRefusedError):
                    connect(port, source)
            await node.step.set_members([])
            with pytest.raises(ConnectionRefusedError):
                connect(1115, topology.MEMBER_IP)
