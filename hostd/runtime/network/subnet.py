"""Choose a subnet for jobs that overlaps no other network of this host or the cluster.

The choice is saved in a file, and is replaced if it later conflicts with another network. Running jobs keep their
addresses, so a new subnet takes effect only once the bridge has been removed by `hostd down` or a reboot. If the
`subnet` setting is used, there is no file.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from discovery.wire.errors import Unavailable
from netns.addresses import free_subnet
from netns.errors import PoolExhausted
from netns.links import Links
from rootfs.files import write_durably

_log = logging.getLogger(__name__)

CGNAT_RANGE = IPv4Network("100.64.0.0/10")
_RESOLV_CONF_PATHS = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
_NAME_SERVER_PATTERN = re.compile(r"^\s*nameserver\s+(\d+\.\d+\.\d+\.\d+)\s*$", re.MULTILINE)


async def select_at_startup(links: Links, bridge: str, configured_subnet: str, subnet_file: Path) -> IPv4Network:
    """Return the bridge's subnet if the bridge exists, otherwise the configured subnet, otherwise a free one.

    Raises:
        Unavailable: No subnet is configured and no private range is free.
    """
    if configured_subnet:
        subnet_file.unlink(missing_ok=True)
        chosen_subnet = IPv4Network(configured_subnet)
    else:
        chosen_subnet = choose_subnet(subnet_file, await networks_in_use(links, bridge))
    bridge_subnet = await links.device_network(bridge)
    if bridge_subnet and bridge_subnet != chosen_subnet:
        _log.warning("jobs stay in subnet %s until `hostd down`, and then move to %s", bridge_subnet, chosen_subnet)
    return bridge_subnet or chosen_subnet


def describe_problem(subnet: IPv4Network, subnet_file: Path, in_use: Mapping[IPv4Network, str]) -> str:
    """Describe the conflict of the jobs' current subnet and how to fix it. Returns "" if there is no conflict."""
    if not (conflict := find_conflict(subnet, in_use)):
        return ""
    problem = f"the job subnet {subnet} overlaps {conflict}"
    if not subnet_file.exists():
        return f"{problem}; remove or change the setting `subnet`, then run `hostd down` and `hostd up`"
    try:
        replacement = choose_subnet(subnet_file, in_use)
    except Unavailable as error:
        return f"{problem}, and {error.message}; {error.hint}"
    return f"{problem}; run `hostd down` and `hostd up` to move to {replacement} (jobs restart, volumes are preserved)"


async def networks_in_use(links: Links, bridge: str, members: Iterable[IPv4Address] = ()) -> dict[IPv4Network, str]:
    """Return the networks that the job subnet must not overlap, each with a description."""
    in_use = {CGNAT_RANGE: "the range of carrier-grade NAT and Tailscale"}
    in_use |= {network: "a network of this host" for network in await links.routed_networks(bridge)}
    in_use |= {IPv4Network(address): "another host of the cluster" for address in members}
    return in_use | {IPv4Network(address): "a name server of this host" for address in _name_servers()}


def _name_servers() -> set[str]:
    """Return this host's name servers, including the upstream servers of systemd-resolved."""
    return {
        address
        for path in _RESOLV_CONF_PATHS
        if path.exists()
        for address in _NAME_SERVER_PATTERN.findall(path.read_text())
    }


def find_conflict(subnet: IPv4Network, in_use: Mapping[IPv4Network, str]) -> str:
    """Describe the first network that overlaps `subnet`. Returns "" if there is none."""
    return next((f"{network}, {label}" for network, label in in_use.items() if network.overlaps(subnet)), "")


def choose_subnet(subnet_file: Path, in_use: Mapping[IPv4Network, str]) -> IPv4Network:
    """Return the saved subnet if it is still free. Otherwise choose a new one and save it.

    Raises:
        Unavailable: No private range is free.
    """
    with suppress(FileNotFoundError, ValueError):
        saved_subnet = IPv4Network(subnet_file.read_text().strip())
        if not find_conflict(saved_subnet, in_use):
            return saved_subnet
    try:
        new_subnet = free_subnet(in_use, start=secrets.randbelow(2**14))
    except PoolExhausted as error:
        raise Unavailable(str(error), hint="set `subnet` to a range that jobs can use") from error
    write_durably(subnet_file, f"{new_subnet}\n".encode())
    return new_subnet
