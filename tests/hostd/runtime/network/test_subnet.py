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
    """Return where the choice is kept; the machine's name servers are in `resolv.conf` beside it."""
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


async def test_a_range_is_chosen_beside_routes_and_name_servers_and_kept(memory: Path) -> None:
    topology.ip("route", "add", "172.16.0.0/12", "dev", "up0")
    topology.ip("route", "add", "192.168.7.0/24", "dev", "up0", "table", "52")  # where Tailscale has its routes
    topology.ip("route", "add", "0.0.0.0/1", "dev", "up0")  # as OpenVPN leads everything through it
    chosen = await start(memory)
    assert chosen.subnet_of(IPv4Network("198.18.0.0/15"))
    assert [await start(memory) for _ in range(3)] == [chosen] * 3
    assert await said(memory, chosen) == ""


async def test_a_conflict_is_said_and_the_next_start_without_living_jobs_moves(memory: Path) -> None:
    chosen = await start(memory)
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface(f"{chosen[1]}/22"), 1500)
    assert await said(memory, chosen) == ""
    topology.ip("route", "add", f"{chosen[512]}/32", "dev", "up0")
    text = await said(memory, chosen)
    assert f"{chosen}, which overlaps {chosen[512]}/32, a network of this host; `hostd down`" in text
    assert await start(memory) == chosen
    topology.ip("link", "del", BRIDGE)
    moved = await start(memory)
    assert not moved.overlaps(chosen)
    assert str(moved) in text


async def test_another_host_of_the_cluster_is_in_the_way_also_at_the_next_start(memory: Path) -> None:
    chosen = await start(memory)
    assert "another host of the cluster" in await said(memory, chosen, str(chosen[9]))
    assert not (await start(memory)).overlaps(chosen)


async def test_a_setting_wins_and_its_conflict_is_said(memory: Path) -> None:
    await start(memory)
    wanted = IPv4Network("10.0.0.0/24")
    assert await start(memory, str(wanted)) == wanted
    assert "overlaps 10.0.0.2/32, a name server of this host: remove or change the setting" in await said(
        memory, wanted
    )


async def test_an_upgraded_node_keeps_its_range_while_it_is_up(memory: Path) -> None:
    old = IPv4Network("100.100.0.0/22")
    async with open_links() as links:
        await links.ensure_bridge(BRIDGE, IPv4Interface("100.100.0.1/22"), 1500)
    assert await start(memory) == old
    assert "100.64.0.0/10, the range of carriers and of Tailscale; `hostd down` and `hostd up`" in await said(
        memory, old
    )
    topology.ip("link", "del", BRIDGE)
    assert not (await start(memory)).overlaps(subnet.CARRIERS)


async def test_without_any_free_range_the_setting_is_asked_for(memory: Path) -> None:
    for taken in ("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.0.0/15"):
        topology.ip("route", "add", taken, "dev", "up0")
    with pytest.raises(Unavailable) as refused:
        await start(memory)
    assert "set `subnet`" in refused.value.hint


async def test_a_torn_file_is_as_none(memory: Path) -> None:
    memory.write_text("")
    assert str(await start(memory)) == memory.read_text().strip()


def test_a_node_of_before_keeps_its_jobs_and_moves_with_their_data_when_it_is_down() -> None:
    with new_node(31) as node:
        node.subnet = "100.100.0.0/22"
        node.up()
        script = "echo kept >> /data/file; cat /data/file; exec python3 -m http.server $PORT"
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
        assert "`hostd down` and `hostd up` move them to " in status.obstacles[0]
        node.down()
        node.up()
        (back,) = wait_until("it is back", lambda: node.jobs(active=""))
        new = node.wait_up(back.spec.id)
        node.curl(f"http://{node.host_ip}:{new.ports[0]}/")
        status = node.status()
        assert status.obstacles == ()
        assert IPv4Address(new.ip) in IPv4Network(status.subnet)
        assert not IPv4Network(status.subnet).overlaps(subnet.CARRIERS)
        assert node.log(new.spec.id)[:2] == ["kept", "kept"]
        node.down()
