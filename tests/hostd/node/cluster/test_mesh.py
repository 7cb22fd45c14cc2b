"""Mesh logic that needs no WireGuard. `tests/lab/test_mesh.py` tests a real mesh."""

from __future__ import annotations

from ipaddress import IPv4Network
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict, Unavailable
from hostd import config
from hostd.node.cluster import mesh
from hostd.types.cluster import Node
from tests.hostd.stand_in import StandInNode

NODES_BY_ID = {id: Node(id=id, address=address) for id, address in (("a", "10.9.0.1"), ("b", "10.9.0.3"))}


async def test_mesh_cannot_be_created_with_several_nodes(tmp_path: Path) -> None:
    settings = config.load({"state_dir": str(tmp_path), "host_id": "a"}, file=tmp_path / "none")
    with pytest.raises(Conflict, match="already has 2 nodes"):
        await mesh.create(settings, NODES_BY_ID)
    assert not settings.mesh_file.exists()


def test_host_ip_is_the_mesh_address(tmp_path: Path) -> None:
    settings = config.load({"state_dir": str(tmp_path), "host_ip": "192.0.2.7"}, file=tmp_path / "none")
    addresses = IPv4Network("10.9.0.0/22")
    mesh.save_address(settings, addresses[5], addresses)
    resolved = config.with_host_ip(settings)
    assert (resolved.host_ip, resolved.external_ip) == ("10.9.0.5", "192.0.2.7")


def test_new_node_gets_a_free_address() -> None:
    assert mesh.free_address(IPv4Network("10.9.0.0/30"), {"a": NODES_BY_ID["a"]}) == "10.9.0.2"
    with pytest.raises(Unavailable):
        mesh.free_address(IPv4Network("10.9.0.0/31"), NODES_BY_ID | {"c": Node(id="c", address="10.9.0.0")})


@pytest.mark.parametrize(
    ("configured_endpoint", "observed_endpoint", "expected"),
    [
        ("10.0.0.4:51820", "9.9.9.9:51820", "9.9.9.9:51820"),
        ("10.0.0.4:51820", "192.168.1.1:51820", "10.0.0.4:51820"),
        ("8.8.4.4:51820", "9.9.9.9:51820", "8.8.4.4:51820"),
        ("10.0.0.4:51820", "", "10.0.0.4:51820"),
    ],
)
def test_node_behind_nat_uses_its_observed_endpoint(
    configured_endpoint: str, observed_endpoint: str, expected: str
) -> None:
    assert mesh.endpoint(configured_endpoint, observed_endpoint) == expected


async def test_peers_are_configured_and_a_learned_endpoint_is_kept(stand_in: StandInNode) -> None:
    stand_in.configure(bridge="absent", mesh_mtu_bytes=1300)
    settings, calls_file, network = stand_in.config, stand_in.directory / "calls", IPv4Network("10.9.0.0/24")
    stand_in.add_program(
        "wg", f"case $1 in show) printf 'B\\t9.9.9.9:1\\nC\\t(none)';; syncconf) cat >>{calls_file};; esac"
    )
    stand_in.add_program("ip", f'(echo "ip $*"; [ $1 != -batch ] || cat) >>{calls_file}')
    settings.tls_dir.mkdir()
    settings.mesh_key.write_text("secret")
    nodes = {
        id: Node(id=id, address=f"10.9.0.{number}", mesh_key=id.upper(), endpoint=f"192.0.2.{number}:1")
        for number, id in enumerate("abc", 1)
    }
    assert mesh.is_up(settings)
    mesh.save_address(settings, network[1], network)
    assert (mesh.is_up(settings), await mesh.create(settings, nodes)) == (False, False)
    await mesh.ensure(settings, nodes)
    assert calls_file.read_text().splitlines() == [
        "ip link add absentwg type wireguard", "ip -batch -", "address add 10.9.0.1/24 dev absentwg",
        "link set dev absentwg up", "ip link set absentwg mtu 1300",
        "[Interface]", "PrivateKey = secret", "ListenPort = 51820",
        "[Peer]", "PublicKey = B", "AllowedIPs = 10.9.0.2", "PersistentKeepalive = 25",
        "[Peer]", "PublicKey = C", "AllowedIPs = 10.9.0.3", "PersistentKeepalive = 25", "Endpoint = 192.0.2.3:1",
    ]  # fmt: skip


async def test_mesh_address_is_saved_only_with_a_device_and_the_key_is_private(stand_in: StandInNode) -> None:
    stand_in.configure(bridge="absent")
    settings, nodes = stand_in.config, {"a": NODES_BY_ID["a"]}
    settings.tls_dir.mkdir()
    stand_in.add_program("wg", 'case $1 in genkey) echo $$;; pubkey) echo "public $(cat)";; esac')
    stand_in.add_program("ip", f"[ $1 = -batch ] && cat >{stand_in.directory}/batch")
    stand_in.add_program("wireguard-go", "echo no module >&2; exit 1")
    with pytest.raises(Unavailable, match="wireguard-go absentwg: no module"):
        await mesh.create(settings, nodes)
    key = settings.mesh_key.read_text()
    assert (await mesh.public_key_if_enabled(settings), settings.mesh_key.stat().st_mode & 0o777) == ("", 0o600)
    stand_in.add_program("wireguard-go", "")
    assert await mesh.create(settings, nodes)
    assert f"address add {settings.mesh_file.read_text().strip()} " in (stand_in.directory / "batch").read_text()
    assert await mesh.public_key_if_enabled(settings) == f"public {key}"
