"""Shared helpers for the tests in tests/netns."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import pytest

from netns import sysctls
from netns.links import open_links
from netns.nat import Nat, NatBackend, NatConfig
from tests.netns import namespaces, topology

CONFIG = NatConfig(name="testnat", bridge="tnat0", subnet=IPv4Network("100.100.0.0/24"), flows_max=20)
GATEWAY_IP = "100.100.0.1"


@pytest.fixture(params=["nft", "legacy"])
def backend(request: pytest.FixtureRequest) -> NatBackend:
    return request.param  # type: ignore[no-any-return]


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as external_network:
        yield external_network


def run_command(command: str) -> None:
    subprocess.run(command.split(), check=True)


def list_rules() -> str:
    """Return all nftables and legacy iptables rules in the node's namespace."""
    listing = subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
    for table in ("nat", "filter"):
        result = subprocess.run(["iptables-legacy-save", "-t", table], capture_output=True, text=True, check=True)
        listing += "".join(line for line in result.stdout.splitlines(True) if line.startswith(("-A", ":TESTNAT")))
    return listing


class BridgedJobs:
    """Two jobs on the bridge, `a` (.2) and `b` (.3), with forwarding enabled."""

    def __init__(self) -> None:
        self.fds = {name: namespaces.create() for name in "ab"}

    async def connect(self) -> None:
        async with open_links() as links:
            await links.ensure_bridge("tnat0", IPv4Interface(f"{GATEWAY_IP}/24"), 1400)
            for index, (name, fds) in enumerate(self.fds.items(), start=2):
                address = IPv4Address(f"100.100.0.{index}")
                await topology.attach(links, f"tnat0-{name}", "tnat0", fds, address)
        sysctls.write("ipv4/ip_forward", "1")
        if sysctls.read("bridge/bridge-nf-call-iptables"):
            sysctls.write("bridge/bridge-nf-call-iptables", "0")

    def netns_fd(self, name: str) -> int:
        return self.fds[name].netns_fd

    def close(self) -> None:
        for fds in self.fds.values():
            namespaces.close(fds.netns_fd)
            namespaces.close(fds.netlink_fd)


@pytest.fixture
async def jobs(nat: Nat) -> AsyncIterator[BridgedJobs]:
    jobs = BridgedJobs()
    await jobs.connect()
    await nat.ensure_base_rules()
    await nat.set_members([IPv4Address(topology.NODE_IP), IPv4Address(topology.MEMBER_IP)])
    yield jobs
    jobs.close()
