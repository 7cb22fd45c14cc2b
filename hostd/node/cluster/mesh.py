"""Connect the nodes through a WireGuard mesh, for clusters without a shared private network.

A node's `host_ip` is then its mesh address, so all traffic between nodes uses the mesh. Private keys never leave their
nodes. Each node's record holds its public key and its external endpoint. The kernel module provides the device, or else
wireguard-go, and wg(8) configures the peers.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from discovery.wire.errors import Conflict, Unavailable
from hostd.config import HostdConfig, stored_mesh_address
from hostd.runtime.network import subnet
from hostd.types.cluster import Node
from netns.addresses import free_subnet
from netns.links import device_mtu, link_index, open_links
from rootfs.files import write_durably

_KEEPALIVE_INTERVAL_S = 25
"""The interval of keepalive packets, which keep NAT mappings between nodes open. Source: wg(8)."""
_OVERHEAD_BYTES = 80
"""The encapsulation overhead, which wg-quick(8) subtracts from the MTU of the default route."""


def is_up(config: HostdConfig) -> bool:
    """Return whether the mesh device exists, or the cluster has no mesh."""
    return stored_mesh_address(config.state_dir) is None or bool(link_index(config.mesh_device))


async def ensure(config: HostdConfig, nodes: Mapping[str, Node]) -> None:
    """Ensure that the device exists with exactly these peers, if there is a mesh. Raises `Unavailable`."""
    interface = stored_mesh_address(config.state_dir)
    if interface is None:
        return
    await _ensure_device(config, interface)
    async with open_links() as links:
        mtu_bytes = config.mesh_mtu_bytes or (await links.egress_mtu() or 1500) - _OVERHEAD_BYTES
    if device_mtu(config.mesh_device) != mtu_bytes:
        await _run("ip", "link", "set", config.mesh_device, "mtu", str(mtu_bytes))
    endpoints = dict(
        line.split("\t") for line in (await _run("wg", "show", config.mesh_device, "endpoints")).splitlines()
    )
    lines = ["[Interface]", f"PrivateKey = {config.mesh_key.read_text()}", f"ListenPort = {config.mesh_port}"]
    for node in nodes.values():
        if node.id != config.host_id and node.mesh_key:
            lines += ["[Peer]", f"PublicKey = {node.mesh_key}", f"AllowedIPs = {node.address}"]
            lines += [f"PersistentKeepalive = {_KEEPALIVE_INTERVAL_S}"]
            if endpoints.get(node.mesh_key, "(none)") == "(none)":  # keep an endpoint that WireGuard has learned
                lines += [f"Endpoint = {node.endpoint}"]
    await _run("wg", "syncconf", config.mesh_device, "/dev/stdin", stdin="\n".join(lines))


async def set_route_mtu(device: str, address: str, mtu_bytes: int) -> None:
    """Limit packets to one node to `mtu_bytes`. A value of 0 removes the limit. Raises `Unavailable`.

    This also applies to running jobs, whatever the MTU of their interface. This node responds to a larger packet with
    ICMP "fragmentation needed" (RFC 1191), which reaches the job over the local bridge.
    """
    limit = ("mtu", str(mtu_bytes)) if mtu_bytes else ()
    await _run("ip", "route", "replace", str(IPv4Address(address)), "dev", device, *limit)


async def _ensure_device(config: HostdConfig, address: IPv4Interface) -> None:
    """Create the device without wg-quick(8), which Ubuntu's AppArmor profile confines to files in /etc/wireguard."""
    device = config.mesh_device
    if link_index(device):
        return
    try:
        await _run("ip", "link", "add", device, "type", "wireguard")
    except Unavailable:
        await _run("wireguard-go", device)
    try:
        await _run("ip", "-batch", "-", stdin=f"address add {address} dev {device}\nlink set dev {device} up\n")
    except BaseException:  # also a cancellation: the next call would take the device for complete
        await _run("ip", "link", "delete", device)
        raise


async def create(config: HostdConfig, nodes: Mapping[str, Node]) -> bool:
    """Choose the mesh's permanent address range and this node's address. Return `False` if a mesh already exists.

    Raises:
        Conflict: the cluster already has other nodes, which would lose contact.
        Unavailable: WireGuard is not available, or no address range is free.
    """
    if stored_mesh_address(config.state_dir) is not None:
        return False
    if nodes.keys() - {config.host_id}:
        raise Conflict(
            f"cannot create a mesh: the cluster already has {len(nodes)} nodes",
            hint="a mesh can only be created while the cluster has one node",
        )
    await public_key(config)
    async with open_links() as links:
        network = free_subnet(await subnet.networks_in_use(links, ""), start=secrets.randbelow(2**14))
    # Create the device before saving the address, so that a failure changes nothing.
    await _ensure_device(config, IPv4Interface(f"{network[1]}/{network.prefixlen}"))
    save_address(config, network[1], network)
    return True


def save_address(config: HostdConfig, address: IPv4Address, network: IPv4Network) -> None:
    """Save this node's mesh address and the mesh's range. They take effect at the next start."""
    write_durably(config.mesh_file, f"{address}/{network.prefixlen}\n".encode())


def free_address(network: IPv4Network, nodes: Mapping[str, Node]) -> str:
    """Return an unused address. It is random, because other nodes may be admitting a node at the same time.

    Raises:
        Unavailable: all addresses are in use.
    """
    free_addresses = sorted(set(network.hosts()) - {IPv4Address(node.address) for node in nodes.values()})
    if not free_addresses:
        raise Unavailable(f"the mesh {network} has no free address", hint="remove unused nodes with `hostd remove`")
    return str(secrets.choice(free_addresses))


def endpoint(configured_endpoint: str, observed_endpoint: str) -> str:
    """Return the observed ADDRESS:PORT if it is public and the configured one is private, else the configured one."""
    is_behind_nat = observed_endpoint and _is_private(configured_endpoint) and not _is_private(observed_endpoint)
    return observed_endpoint if is_behind_nat else configured_endpoint


def _is_private(address: str) -> bool:
    return IPv4Address(address.partition(":")[0]).is_private


async def public_key_if_enabled(config: HostdConfig) -> str:
    """Return this node's public key, or an empty string without a mesh. Raises `Unavailable`."""
    return await public_key(config) if stored_mesh_address(config.state_dir) else ""


async def public_key(config: HostdConfig) -> str:
    """Return this node's public key, creating the private key on first use. Raises `Unavailable`."""
    if not config.mesh_key.exists():
        write_durably(config.mesh_key, (await _run("wg", "genkey")).encode(), mode=0o600)
    return await _run("wg", "pubkey", stdin=config.mesh_key.read_text())


async def _run(*command: str, stdin: str = "") -> str:
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    except FileNotFoundError:
        raise Unavailable(
            f"{command[0]} is not installed", hint="run `apt-get install wireguard-tools wireguard-go`"
        ) from None
    stdout, stderr = await process.communicate(stdin.encode())
    if process.returncode:
        raise Unavailable(f"WireGuard: {' '.join(command[:2])}: {stderr.decode(errors='replace').strip()[-500:]}")
    return stdout.decode().strip()
