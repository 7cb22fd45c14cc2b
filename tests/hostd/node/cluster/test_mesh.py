"""What a mesh decides without WireGuard; `tests/lab/test_mesh.py` has real machines on one."""

from __future__ import annotations

from ipaddress import IPv4Network
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict, Unavailable
from hostd import config
from hostd.node.cluster import mesh
from hostd.types import Node

BY_ID = {id: Node(id=id, address=address) for id, address in (("a", "10.9.0.1"), ("b", "10.9.0.3"))}


async def test_a_mesh_begins_with_one_node(tmp_path: Path) -> None:
    settings = config.load({"state_dir": str(tmp_path), "host_id": "a"}, file=tmp_path / "none")
    with pytest.raises(Conflict, match="2 nodes speak to each other without a mesh"):
        await mesh.found(settings, BY_ID)
    assert not settings.mesh_file.exists()


def test_a_host_on_a_mesh_has_its_address_there(tmp_path: Path) -> None:
    settings = config.load({"state_dir": str(tmp_path), "host_ip": "192.0.2.7"}, file=tmp_path / "none")
    addresses = IPv4Network("10.9.0.0/22")
    mesh.settle(settings, addresses[5], addresses)
    settled = config.with_host_ip(settings)
    assert (settled.host_ip, settled.outside_ip) == ("10.9.0.5", "192.0.2.7")


def test_a_new_node_gets_a_free_address() -> None:
    assert mesh.free_address(IPv4Network("10.9.0.0/30"), {"a": BY_ID["a"]}) == "10.9.0.2"
    with pytest.raises(Unavailable):
        mesh.free_address(IPv4Network("10.9.0.0/31"), BY_ID | {"c": Node(id="c", address="10.9.0.0")})


@pytest.mark.parametrize(
    ("own", "seen", "reached"),
    [
        ("10.0.0.4:51820", "9.9.9.9:51820", "9.9.9.9:51820"),
        ("10.0.0.4:51820", "192.168.1.1:51820", "10.0.0.4:51820"),
        ("8.8.4.4:51820", "9.9.9.9:51820", "8.8.4.4:51820"),
        ("10.0.0.4:51820", "", "10.0.0.4:51820"),
    ],
)
def test_a_node_behind_nat_is_where_others_see_it(own: str, seen: str, reached: str) -> None:
    assert mesh.endpoint(own, seen) == reached
