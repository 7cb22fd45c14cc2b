"""Choose the range of jobs' addresses: one that nothing else on this machine or in the cluster uses.

The choice is kept in a file, and made anew when something else has come to use the range. Living jobs keep their
addresses: another range counts once the bridge is gone, after `hostd down` or a boot. Without a file the settings say
the range. Called by `hostd.daemon` before the network is opened, and by `hostd.runtime.network.manager`.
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
from netns.errors import Exhausted
from netns.links import Links
from rootfs.oci.store import write_durably

_log = logging.getLogger(__name__)

CARRIERS = IPv4Network("100.64.0.0/10")
_RESOLV_CONF = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
_NAME_SERVER = re.compile(r"^\s*nameserver\s+(\d+\.\d+\.\d+\.\d+)\s*$", re.MULTILINE)


async def at_start(links: Links, bridge: str, wanted: str, memory: Path) -> IPv4Network:
    """Return the range for this start: that of the bridge if it is there, else the wanted one, else one that is free.

    Raises `Unavailable`: no private range is free.
    """
    if wanted:
        memory.unlink(missing_ok=True)
        chosen = IPv4Network(wanted)
    else:
        chosen = choose(memory, await find_taken(links, bridge))
    living = await links.network_of(bridge)
    if living and living != chosen:
        _log.warning("jobs keep addresses of %s until `hostd down`, then they get some of %s", living, chosen)
    return living or chosen


def obstacle(subnet: IPv4Network, memory: Path, taken: Mapping[IPv4Network, str]) -> str:
    """Say what is wrong with the range that jobs have now, and what helps; empty if it is free."""
    if not (why := conflict(subnet, taken)):
        return ""
    said = f"jobs have addresses of {subnet}, which overlaps {why}"
    if not memory.exists():
        return f"{said}: remove or change the setting `subnet`, then `hostd down` and `hostd up`"
    try:
        return (
            f"{said}; `hostd down` and `hostd up` move them to {choose(memory, taken)}: all jobs restart, volumes stay"
        )
    except Unavailable as error:
        return f"{said}, and {error.message}: {error.hint}"


async def find_taken(links: Links, bridge: str, members: Iterable[IPv4Address] = ()) -> dict[IPv4Network, str]:
    """Return the networks that jobs' addresses must not be in, with what each is."""
    taken = {CARRIERS: "the range of carriers and of Tailscale"}
    taken |= {network: "a network of this host" for network in await links.networks(bridge)}
    taken |= {IPv4Network(address): "another host of the cluster" for address in members}
    return taken | {IPv4Network(address): "a name server of this host" for address in _name_servers()}


def _name_servers() -> set[str]:
    """Return the name servers of this host, also those behind systemd-resolved."""
    return {address for path in _RESOLV_CONF if path.exists() for address in _NAME_SERVER.findall(path.read_text())}


def conflict(subnet: IPv4Network, taken: Mapping[IPv4Network, str]) -> str:
    """Say what a range overlaps; empty if it is free."""
    return next((f"{network}, {what}" for network, what in taken.items() if network.overlaps(subnet)), "")


def choose(memory: Path, taken: Mapping[IPv4Network, str]) -> IPv4Network:
    """Return the range that was chosen before, or another if that one is not free any more. Raises `Unavailable`."""
    with suppress(FileNotFoundError, ValueError):
        kept = IPv4Network(memory.read_text().strip())
        if not conflict(kept, taken):
            return kept
    try:
        chosen = free_subnet(taken, start=secrets.randbelow(2**14))
    except Exhausted as error:
        raise Unavailable(str(error), hint="set `subnet` to one that jobs may have") from error
    write_durably(memory, f"{chosen}\n".encode())
    return chosen
