"""Puts the hosts on WireGuard, for clusters whose nodes share no private network.

A node's address (`host_ip`) is then the one there, so all that nodes say to each other goes that way. Private keys stay
on their machines; the nodes' records say each public key, and where its node is reached from outside. wg-quick(8) makes
the device, by the kernel's module or else by wireguard-go, and wg(8) tells it the peers. Run by `hostd.daemon` before
anything listens at the address, then by `hostd.node.cluster.nodes`.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from discovery.wire.errors import Conflict, Unavailable
from hostd.config import Config, kept_mesh
from hostd.runtime.network import subnet
from hostd.types import Node
from netns.addresses import free_subnet
from netns.links import device_mtu, link_index, open_links
from rootfs.oci.store import write_durably

_KEEPALIVE_S = 25
"""As often a node speaks to each other one, so that NAT between them does not forget the way; see wg(8)."""
_OVERHEAD_BYTES = 80
"""What wg-quick(8) subtracts from the MTU of the default route."""


def is_up(config: Config) -> bool:
    """Tell whether the device is there, or none is needed."""
    return kept_mesh(config.state_dir) is None or bool(link_index(config.mesh_device))


async def ensure(config: Config, nodes: Mapping[str, Node]) -> None:
    """Have the device, with these nodes as its only peers; without a mesh do nothing. Raises `Unavailable`."""
    own = kept_mesh(config.state_dir)
    if own is None:
        return
    await _have_device(config, own)
    async with open_links() as links:
        mtu = config.mesh_mtu or (await links.egress_mtu() or 1500) - _OVERHEAD_BYTES
    if device_mtu(config.mesh_device) != mtu:
        await _run("ip", "link", "set", config.mesh_device, "mtu", str(mtu))
    known = dict(line.split("\t") for line in (await _run("wg", "show", config.mesh_device, "endpoints")).splitlines())
    said = ["[Interface]", f"PrivateKey = {config.mesh_key.read_text()}", f"ListenPort = {config.mesh_port}"]
    for node in nodes.values():
        if node.id != config.host_id and node.mesh_key:
            said += ["[Peer]", f"PublicKey = {node.mesh_key}", f"AllowedIPs = {node.address}"]
            said += [f"PersistentKeepalive = {_KEEPALIVE_S}"]
            if known.get(node.mesh_key, "(none)") == "(none)":  # else it has seen itself where the node is now
                said += [f"Endpoint = {node.endpoint}"]
    await _run("wg", "syncconf", config.mesh_device, "/dev/stdin", stdin="\n".join(said))


async def set_route_mtu(device: str, address: str, mtu: int) -> None:
    """Limit packets to one node to `mtu` bytes; 0 removes the limit. Raises `Unavailable`.

    This covers running jobs too, whatever the MTU of their interface: this node answers a larger packet with ICMP
    "fragmentation needed" (RFC 1191), which has only the bridge to cross.
    """
    limit = ("mtu", str(mtu)) if mtu else ()
    await _run("ip", "route", "replace", str(IPv4Address(address)), "dev", device, *limit)


async def _have_device(config: Config, address: IPv4Interface) -> None:
    if not link_index(config.mesh_device):
        file = config.run_dir / f"{config.mesh_device}.conf"
        file.write_text(f"[Interface]\nAddress = {address}\n")
        await _run("wg-quick", "up", str(file))


async def found(config: Config, nodes: Mapping[str, Node]) -> bool:
    """Choose the mesh's range of addresses, for ever, and one for this node; return whether there was none before.

    Raises:
        Conflict: the cluster has other nodes, which could not follow.
        Unavailable: there is no WireGuard, or no free range.
    """
    if kept_mesh(config.state_dir) is not None:
        return False
    if nodes.keys() - {config.host_id}:
        raise Conflict(
            f"{len(nodes)} nodes speak to each other without a mesh", hint="a mesh begins while a cluster has one node"
        )
    await public_key(config)
    async with open_links() as links:
        chosen = free_subnet(await subnet.networks_in_use(links, ""), start=secrets.randbelow(2**14))
    await _have_device(config, IPv4Interface(f"{chosen[1]}/{chosen.prefixlen}"))  # where it cannot be, nothing changes
    settle(config, chosen[1], chosen)
    return True


def settle(config: Config, address: IPv4Address, addresses: IPv4Network) -> None:
    """Keep this node's address on the mesh, and the range of all; it counts from the next start."""
    write_durably(config.mesh_file, f"{address}/{addresses.prefixlen}\n".encode())


def free_address(addresses: IPv4Network, nodes: Mapping[str, Node]) -> str:
    """Return an address for another node, drawn by lot: other nodes may let somebody in at the same moment.

    Raises `Unavailable`: every address has a node.
    """
    free = sorted(set(addresses.hosts()) - {IPv4Address(node.address) for node in nodes.values()})
    if not free:
        raise Unavailable(f"every address of {addresses} has a node")
    return str(secrets.choice(free))


def endpoint(own: str, seen: str) -> str:
    """Return which ADDRESS:PORT reaches a node: its own, unless that is private and others have `seen` a public one."""
    is_behind_nat = seen and _is_private(own) and not _is_private(seen)
    return seen if is_behind_nat else own


def _is_private(address: str) -> bool:
    return IPv4Address(address.partition(":")[0]).is_private


async def own_key(config: Config) -> str:
    """Return the public key that the others know this node by; empty without a mesh. Raises `Unavailable`."""
    return await public_key(config) if kept_mesh(config.state_dir) else ""


async def public_key(config: Config) -> str:
    """Return the public key of this machine, which gets a private one the first time. Raises `Unavailable`."""
    if not config.mesh_key.exists():
        write_durably(config.mesh_key, (await _run("wg", "genkey")).encode(), mode=0o600)
    return await _run("wg", "pubkey", stdin=config.mesh_key.read_text())


async def _run(*command: str, stdin: str = "") -> str:
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    except FileNotFoundError:
        raise Unavailable(f"{command[0]} is missing", hint="apt-get install wireguard-tools wireguard-go") from None
    said, complaint = await process.communicate(stdin.encode())
    if process.returncode:
        raise Unavailable(f"WireGuard: {' '.join(command[:2])}: {complaint.decode(errors='replace').strip()[-500:]}")
    return said.decode().strip()
