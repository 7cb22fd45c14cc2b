from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from discovery.wire.errors import Unavailable
from hostd.runtime.network import subnet
from hostd.types import Port, VolumeMount
from netns.links import open_links
from tests.netns import topology
from tests.support.waiting import wait_until
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root
BRIDGE = "tsub0"


@pytest.fixture
def outside() -> Iterator[topology.Outside]:
    with topology.node() as outside:
        yield outside


@pytest.fixture
def memory(outside: topology.Outside, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of the subnet file, and substitute a `resolv.conf` with known name servers."""
    (tmp_path / "resolv.conf").write_text("# from DHCP\nnameserver 10.0.0.2\nnameserver fe80::1\n")
    monkeypatch.setattr(subnet, "_RESOLV_CONF", (tmp_path / "resolv.conf", tmp_path / "none"))
    return tmp_path / "subnet"


async def start(memory: Path, wanted: str = "") -> IPv4Network:
    async with open_links() as links:
        return await subnet.at_start(links, BRIDGE, wanted, memory)


async def said(memory: Path, now: IPv4Network, *members: str) -> str:
    async with open_links() as links:
        taken = await subnet.find_taken(links, BRIDGE, map(IPv4Address, members))
        return subnet.obstacle(now, memory, taken)


async def test_subnet_avoids_routes_and_name_servers_and_is_saved(memory: Path) -> None:
    topology.ip("route", "add", "172.16.0.0/12", "dev", "up0")
    topology.ip("route", "add", "192.168.7.0/24", "dev", "up0", "table", "52")  # Tailscale's routing table
    topology.ip("route", "add", "0.0.0.0/1", "dev", "up0")  # OpenVPN's replacement for a default route
    chosen = await start(memory)
    assert chosen.subnet_of(IPv4Network("198.18.0.0/15"))
    assert [await start(memory) for _ in range(3)] == [chosen] * 3
    assert await said(memory, chosen) == ""


async def test_conflict_is_reported_and_subnet_changes_once_the_bridge_is_gone(memory: Path) -> None:
    chosen = await start(memory)
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface(f"{chosen[1]}/22"), 1500)
    assert await said(memory, chosen) == ""
    topology.ip("route", "add", f"{chosen[512]}/32", "dev", "up0")
    text = await said(memory, chosen)
    assert f"{chosen} overlaps {chosen[512]}/32, a network of this host; run `hostd down`" in text
    assert await start(memory) == chosen
    topology.ip("link", "del", BRIDGE)
    moved = await start(memory)
    assert not moved.overlaps(chosen)
    assert str(moved) in text


async def test_conflict_with_a_member_changes_the_subnet_at_the_next_start(memory: Path) -> None:
    chosen = await start(memory)
    assert "another host of the cluster" in await said(memory, chosen, str(chosen[9]))
    assert not (await start(memory)).overlaps(chosen)


async def test_configured_subnet_is_used_and_its_conflict_is_reported(memory: Path) -> None:
    await start(memory)
    wanted = IPv4Network("10.0.0.0/24")
    assert await start(memory, str(wanted)) == wanted
    problem = await said(memory, wanted)
    assert "overlaps 10.0.0.2/32, a name server of this host; remove or change the setting" in problem


async def test_existing_bridge_keeps_its_subnet_despite_a_conflict(memory: Path) -> None:
    old = IPv4Network("100.100.0.0/22")
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface("100.100.0.1/22"), 1500)
    assert await start(memory) == old
    problem = await said(memory, old)
    assert "100.64.0.0/10, the range of carrier-grade NAT and Tailscale; run `hostd down` and `hostd up`" in problem
    topology.ip("link", "del", BRIDGE)
    assert not (await start(memory)).overlaps(subnet.CARRIERS)


async def test_error_suggests_the_setting_if_no_range_is_free(memory: Path) -> None:
    for taken in ("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.0.0/15"):
        topology.ip("route", "add", taken, "dev", "up0")
    with pytest.raises(Unavailable) as refused:
        await start(memory)
    assert "set `subnet`" in refused.value.hint


async def test_empty_subnet_file_is_ignored(memory: Path) -> None:
    memory.write_text("")
    assert str(await start(memory)) == memory.read_text().strip()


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
        old = node.wait_up("web")
        node.kill_daemon()
        (node.state_dir / "subnet").unlink(missing_ok=True)
        node.subnet = ""
        node.up()
        assert node.wait_up("web").pid == old.pid
        node.curl(f"http://{node.host_ip}:{old.ports[0]}/")
        status = node.status()
        assert status.subnet == "100.100.0.0/22"
        assert "run `hostd down` and `hostd up` to move to " in status.obstacles[0]
        node.down()
        node.up()
        (back,) = wait_until("the job is restarted", lambda: node.jobs(active=""))
        new = node.wait_up(back.spec.id)
        node.curl(f"http://{node.host_ip}:{new.ports[0]}/")
        status = node.status()
        assert status.obstacles == ()
        assert IPv4Address(new.ip) in IPv4Network(status.subnet)
        assert not IPv4Network(status.subnet).overlaps(subnet.CARRIERS)
        assert node.log(new.spec.id)[:2] == ["started", "started"]
        node.down()
