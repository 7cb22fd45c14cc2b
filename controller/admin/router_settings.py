"""`hostd router`: show or change the settings that all routers share."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from controller.admin import rootcommand
from controller.cli import output
from controller.state.fleet.ports import extend_app_ports
from discovery.client import Store
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Conflict, Invalid
from hostd import cluster_version
from hostd.tables import NODES
from hostd.types.network import EXTENSION_PORTS, ExtraPorts
from hostd.types.platform import HOST_SERVICE
from router.settings import update_settings
from router.types import EdgeSettings
from router.validation import parse_network

CLOUDFLARE_NETWORKS = (
    *("173.245.48.0/20", "103.21.244.0/22", "103.22.200.0/22", "103.31.4.0/22", "141.101.64.0/18"),
    *("108.162.192.0/18", "190.93.240.0/20", "188.114.96.0/20", "197.234.240.0/22", "198.41.128.0/17"),
    *("162.158.0.0/15", "104.16.0.0/13", "104.24.0.0/14", "172.64.0.0/13", "131.0.72.0/22"),
    *("2400:cb00::/32", "2606:4700::/32", "2803:f800::/32", "2405:b500::/32", "2405:8100::/32"),
    *("2a06:98c0::/29", "2c0f:f248::/32"),
)
"""Source: https://www.cloudflare.com/ips/, as of November 2026."""


def parse_proxies(entries: Sequence[str]) -> tuple[str, ...]:
    """Return canonical CIDR networks for addresses, networks and `cloudflare`, or none for `none`. Raises `Invalid`."""
    if list(entries) == ["none"]:
        return ()
    networks = []
    for text in (text for entry in entries for text in (CLOUDFLARE_NETWORKS if entry == "cloudflare" else (entry,))):
        if (network := parse_network(text)) is None:
            hint = "use addresses, networks without host bits such as 192.0.2.0/24, and `cloudflare`, or only `none`"
            raise Invalid(f"invalid network {text[:80]!r}", hint=hint)
        if network.prefixlen == 0:
            raise Invalid(f"trusting {network} would let every client forge its address", hint="list only your proxies")
        networks.append(str(network))
    return tuple(dict.fromkeys(networks))


async def _check_senders(store: Store, networks: Sequence[str]) -> None:
    """Refuse a network that includes a node. Jobs reach other nodes from its address, and send no PROXY header."""
    await cluster_version.require(store, cluster_version.RELEASE_1_1, "the PROXY protocol on ports 80 and 443")
    for node in (await NODES.list(store)).complete().values():
        for network in networks:
            if ip_address(node.address) in ip_network(network):
                message = f"{network} includes node {node.id}, whose apps could then forge their address"
                raise Invalid(message, hint="pass only the load balancer's own addresses to --proxy-protocol")


def _apply(run_dir: Path, *, is_json: bool = False, **fields: Any) -> None:
    """Set the given fields, if any, and print the settings."""

    async def update() -> EdgeSettings:
        async with rootcommand.connect(run_dir) as clients:
            if senders := fields.get("proxy_protocol_senders"):
                await _check_senders(clients.store, senders)
            return await update_settings(clients.store, lambda settings: replace(settings, **fields))

    settings = asyncio.run(update())
    proxies, senders = list(settings.trusted_proxies), settings.proxy_protocol_senders
    if is_json:
        output.print_json(
            {"trusted_proxies": proxies, "proxy_protocol_senders": senders, "has_http3": settings.has_http3}
        )
        return
    if set(CLOUDFLARE_NETWORKS) <= set(proxies):
        proxies = ["cloudflare", *(network for network in proxies if network not in CLOUDFLARE_NETWORKS)]
    http3 = "on (UDP port 443)" if settings.has_http3 else "off"
    proxies += [f"{network} (PROXY protocol)" for network in senders]
    output.print_fields({"Trusted proxies": "\n".join(proxies) or "none", "HTTP/3": http3})


@click.group("hostd router", cls=CliGroup, invoke_without_command=True, example="hostd router")
@rootcommand.run_dir_option
@click.option("--json", "is_json", is_flag=True, help="Print JSON.")
@click.pass_context
def router_command(ctx: click.Context, run_dir: Path, is_json: bool) -> None:
    """Show or change the trusted proxies and HTTP/3."""
    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        _apply(run_dir, is_json=is_json)


@router_command.command("trust", example="hostd router trust cloudflare 10.0.0.0/24")
@click.argument("proxies", nargs=-1, help="Addresses, networks and `cloudflare`, or only `none`.")
@click.option(
    "--proxy-protocol",
    "senders",
    metavar="CIDR",
    multiple=True,
    help="A TCP load balancer that starts every connection with a PROXY header (v1 or v2). Can be repeated.",
)
@click.pass_obj
def trust(run_dir: Path, proxies: tuple[str, ...], senders: tuple[str, ...]) -> None:
    """Set the proxies whose X-Forwarded-For and X-Forwarded-Proto headers are believed.

    The arguments replace the current list, including its load balancers. `cloudflare` adds the ranges that are built
    into this version.
    """
    if not proxies and not senders:
        raise Invalid("no proxy was given", hint="pass addresses or networks, or `none` to trust no proxy")
    _apply(run_dir, trusted_proxies=parse_proxies(proxies), proxy_protocol_senders=parse_proxies(senders))


@router_command.command("http3", example="hostd router http3 on")
@click.argument("state", type=click.Choice(["on", "off"]), metavar="on|off")
@click.pass_obj
def http3(run_dir: Path, state: str) -> None:
    """Turn HTTP/3 on or off. Clients must be able to reach UDP port 443."""
    _apply(run_dir, has_http3=state == "on")


@router_command.command("extend-ports", example="hostd router extend-ports")
@click.option("--first", default=EXTENSION_PORTS[0], show_default=True, metavar="PORT", help="The first port to add.")
@click.option("--last", default=EXTENSION_PORTS[-1], show_default=True, metavar="PORT", help="The last port to add.")
@click.pass_obj
def extend_ports(run_dir: Path, first: int, last: int) -> None:
    """Add to the ports at which routers reach the jobs of apps.

    Nodes must be able to reach each other on these ports. Routes, fixed ports and other programs on the nodes can no
    longer use them. This cannot be undone.
    """
    try:
        extra = ExtraPorts(first=first, last=last)
    except ValueError as error:
        raise Invalid(f"ports {first} to {last}: {error}", hint="change --first or --last") from None

    async def extend() -> None:
        async with rootcommand.connect(run_dir) as clients:
            up_ids = {instance.id for instance in await clients.services.instances(HOST_SERVICE)}
            if down_ids := (await NODES.list(clients.store)).complete().keys() - up_ids:
                message = f"node {min(down_ids)} is down, and would not close the new ports between teams"
                raise Conflict(message, hint=f"start it, or run `hostd remove {min(down_ids)}`")
            await extend_app_ports(clients.store, extra)

    asyncio.run(extend())
    rootcommand.print_line(f"Apps can now also get ports {first} to {last}.")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(router_command, argv)


if __name__ == "__main__":
    sys.exit(main())
