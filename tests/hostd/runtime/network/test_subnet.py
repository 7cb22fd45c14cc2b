"""Tests for the choice of the job subnet and the reporting of conflicts."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from discovery.wire.errors import Unavailable
from hostd.runtime.network import subnet
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from netns.links import open_links
from tests.netns import topology
from tests.support.waiting import wait_until
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root
BRIDGE = "tsub0"


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as external_network:
        yield external_network


@pytest.fixture
def subnet_file(external_network: topology.ExternalNetwork, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of the subnet file, and substitute a `resolv.conf` with known name servers."""
    (tmp_path / "resolv.conf").write_text("# from DHCP\nnameserver 10.0.0.2\nnameserver fe80::1\n")
    monkeypatch.setattr(subnet, "_RESOLV_CONF_PATHS", (tmp_path / "resolv.conf", tmp_path / "none"))
    return tmp_path / "subnet"


async def select_subnet(subnet_file: Path, configured_subnet: str = "") -> IPv4Network:
    async with open_links() as links:
        return await subnet.select_at_startup(links, BRIDGE, configured_subnet, subnet_file)


async def describe_problem(subnet_file: Path, current: IPv4Network, *members: str) -> str:
    async with open_links() as links:
        in_use = await subnet.networks_in_use(links, BRIDGE, map(IPv4Address, members))
        return subnet.describe_problem(current, subnet_file, in_use)


async def test_subnet_avoids_routes_and_name_servers_and_is_saved(subnet_file: Path) -> None:
    topology.ip("route", "add", "172.16.0.0/12", "dev", "up0")
    topology.ip("route", "add", "192.168.7.0/24", "dev", "up0", "table", "52")  # Tailscale's routing table
    topology.ip("route", "add", "0.0.0.0/1", "dev", "up0")  # OpenVPN's replacement for a default route
    chosen_subnet = await select_subnet(subnet_file)
    assert chosen_subnet.subnet_of(IPv4Network("198.18.0.0/15"))
    assert [await select_subnet(subnet_file) for _ in range(3)] == [chosen_subnet] * 3
    assert await describe_problem(subnet_file, chosen_subnet) == ""


async def test_conflict_is_reported_and_subnet_changes_once_the_bridge_is_removed(subnet_file: Path) -> None:
    chosen_subnet = await select_subnet(subnet_file)
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface(f"{chosen_subnet[1]}/22"), 1500)
    assert await describe_problem(subnet_file, chosen_subnet) == ""
    topology.ip("route", "add", f"{chosen_subnet[512]}/32", "dev", "up0")
    text = await describe_problem(subnet_file, chosen_subnet)
    assert f"{chosen_subnet} overlaps {chosen_subnet[512]}/32, a network of this host; run `hostd down`" in text
    assert await select_subnet(subnet_file) == chosen_subnet
    topology.ip("link", "del", BRIDGE)
    new_subnet = await select_subnet(subnet_file)
    assert not new_subnet.overlaps(chosen_subnet)
    assert str(new_subnet) in text


async def test_conflict_with_a_member_changes_the_subnet_at_the_next_start(subnet_file: Path) -> None:
    chosen_subnet = await select_subnet(subnet_file)
    assert "another host of the cluster" in await describe_problem(subnet_file, chosen_subnet, str(chosen_subnet[9]))
    assert not (await select_subnet(subnet_file)).overlaps(chosen_subnet)


async def test_configured_subnet_is_used_and_its_conflict_is_reported(subnet_file: Path) -> None:
    await select_subnet(subnet_file)
    configured_subnet = IPv4Network("10.0.0.0/24")
    assert await select_subnet(subnet_file, str(configured_subnet)) == configured_subnet
    problem = await describe_problem(subnet_file, configured_subnet)
    assert "overlaps 10.0.0.2/32, a name server of this host; remove or change the setting" in problem


async def test_existing_bridge_keeps_its_subnet_despite_a_conflict(subnet_file: Path) -> None:
    bridge_subnet = IPv4Network("100.100.0.0/22")
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface("100.100.0.1/22"), 1500)
    assert await select_subnet(subnet_file) == bridge_subnet
    problem = await describe_problem(subnet_file, bridge_subnet)
    assert "100.64.0.0/10, the range of carrier-grade NAT and Tailscale; run `hostd down` and `hostd up`" in problem
    topology.ip("link", "del", BRIDGE)
    assert not (await select_subnet(subnet_file)).overlaps(subnet.CGNAT_RANGE)


async def test_error_suggests_the_setting_if_no_range_is_free(subnet_file: Path) -> None:
    for network in ("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.0.0/15"):
        topology.ip("route", "add", network, "dev", "up0")
    with pytest.raises(Unavailable) as caught:
        await select_subnet(subnet_file)
    assert "set `subnet`" in caught.value.hint


async def test_empty_subnet_file_is_ignored(subnet_file: Path) -> None:
    subnet_file.write_text("")
    assert str(await select_subnet(subnet_file)) == subnet_file.read_text().strip()


@pytest.mark.slow
def test_subnet_change_waits_for_down_and_preserves_volumes() -> None:
    with new_node(31) as node:
        node.subnet = "100.100.0.0/22"
        node.up()
        script = "echo started >> /data/file; cat /data/file; exec python3 -m http.server $PORT"
        node.start(
            node.spec(
                "web",
                "/bin/sh",
                "-c",
                script,
                image="system",
                restart="always",
                ports=(Port(service="web"),),
                volumes=(VolumeMount(name="data", path="/data"),),
            )
        )
        old_job = node.wait_up("web")
        node.kill_daemon()
        (node.state_dir / "subnet").unlink(missing_ok=True)
        node.subnet = ""
        node.up()
        assert node.wait_up("web").pid == old_job.pid
        node.curl(f"http://{node.host_ip}:{old_job.ports[0]}/")
        status = node.status()
        assert status.subnet == "100.100.0.0/22"
        assert "run `hostd down` and `hostd up` to move to " in status.network_problems[0]
        node.down()
        node.up()
        (restarted_job,) = wait_until("the job is restarted", lambda: node.jobs(active=""))
        new_job = node.wait_up(restarted_job.spec.id)
        node.curl(f"http://{node.host_ip}:{new_job.ports[0]}/")
        status = node.status()
        assert status.network_problems == ()
        assert IPv4Address(new_job.ip) in IPv4Network(status.subnet)
        assert not IPv4Network(status.subnet).overlaps(subnet.CGNAT_RANGE)
        assert node.log(new_job.spec.id)[:2] == ["started", "started"]
        node.down()


def test_conflict_without_a_free_range_suggests_the_setting(tmp_path: Path) -> None:
    (tmp_path / "subnet").write_text("10.1.0.0/22\n")
    text = subnet.describe_problem(IPv4Network("10.1.0.0/22"), tmp_path / "subnet", {IPv4Network("0.0.0.0/0"): "a VPN"})
    assert "overlaps 0.0.0.0/0, a VPN" in text
    assert "set `subnet`" in text
