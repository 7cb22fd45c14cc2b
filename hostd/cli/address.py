"""`hostd address`: one address for visitors, which moves to a healthy node."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

import click

from discovery.client import Store
from discovery.kit.cli import CliGroup
from discovery.kit.table import Transaction, transact
from discovery.text import guide_reference
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd import cluster_version
from hostd.cli import background
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.config import HostdConfig, with_host_ip
from hostd.node.floating_address import HOOK_TIMEOUT_S, find_device, parse_address
from hostd.tables import ADDRESS_HOLDER, FLOATING_ADDRESS, NODES
from hostd.types.cluster import AddressHolder, FloatingAddress
from netns import floating

MOVE_TIMEOUT_S = HOOK_TIMEOUT_S + 15
_POLL_INTERVAL_S = 0.25
_NAME_PATTERN = re.compile(r"(\*\.)?([a-z0-9][a-z0-9-]{0,62}\.){1,10}[a-z][a-z0-9-]{1,62}")


@click.group("address", cls=CliGroup, default_command="show", example="hostd address set 192.168.1.100")
def address_group() -> None:
    """Give the cluster a floating address."""


def _describe(settings: FloatingAddress | None, holder: AddressHolder | None) -> str:
    if settings is None:
        return "The cluster has no floating address."
    if holder is None:
        return f"No node holds {settings.address}. See `hostd doctor`."
    return f"{settings.address} {'is on' if holder.has_traffic else 'is moving to'} node {holder.node}."


@address_group.command("show", example="hostd address")
@json_option
@click.pass_obj
def show(target: DaemonTarget, as_json: bool) -> None:
    """Show the floating address and the node that holds it."""

    async def read(store: Store) -> tuple[FloatingAddress | None, AddressHolder | None]:
        return await FLOATING_ADDRESS.get(store), await ADDRESS_HOLDER.get(store)

    settings, holder = target.with_store(read)
    if as_json:
        print_json({"settings": settings, "holder": holder})
    else:
        print(_describe(settings, holder))


async def check_settings(config: HostdConfig, store: Store, settings: FloatingAddress) -> None:
    """Raise `Invalid` or `Conflict` unless this node could hold the address without taking it from another machine."""
    address = parse_address(settings.address)
    if address is None and not (settings.has_hook and _NAME_PATTERN.fullmatch(settings.address)):
        hint = "pass an IPv4 address, or the lowercase name of a DNS record together with --hook"
        raise Invalid(f"invalid floating address {settings.address[:80]!r}", hint=hint)
    device = await find_device(config, settings)
    if address is None:
        return
    if address.is_multicast or address.is_loopback or address.is_unspecified or address.is_reserved:
        raise Invalid(f"{address} cannot be the address of a host", hint="choose a unicast address")
    for node in (await NODES.list(store)).complete().values():
        if settings.address in (node.address, node.endpoint.partition(":")[0]):
            raise Conflict(f"{address} is the address of node {node.id}", hint="choose an unused address")
    if settings.address in await floating.gateways():
        raise Conflict(f"{address} is already in use as this node's gateway", hint="choose an unused address")
    current = await FLOATING_ADDRESS.get(store)
    # A provider's gateway may answer for every address.
    if not (settings.has_hook or (current and current.address == settings.address)):
        is_local = any(interface.ip == address for interface in await floating.host_addresses(()))
        if is_local or await floating.is_in_use(address, device):
            raise Conflict(f"{address} is already in use on the network of {device}", hint="choose an unused address")


async def save_settings(store: Store, settings: FloatingAddress | None) -> None:
    """Replace the settings. The holder is elected again if they differ."""

    async def write(transaction: Transaction) -> None:
        if settings is None:
            transaction.delete(FLOATING_ADDRESS, "")
        if settings is None or await transaction.put(FLOATING_ADDRESS, "", settings):
            transaction.delete(ADDRESS_HOLDER, "")

    await transact(store, write)


@address_group.command(
    "set",
    example="hostd address set 192.168.1.100",
    epilog=f"For examples, see {guide_reference('entrance', 'Use a floating address')}.",
)
@click.argument("address")
@click.option("--hook", "has_hook", is_flag=True, help="Run /etc/hostd/address-hook on each new holder.")
@click.pass_obj
def set_address(target: DaemonTarget, address: str, has_hook: bool) -> None:
    """Keep ADDRESS on a healthy node.

    ADDRESS is an unused IPv4 address in a network that the nodes share. With --hook, it is a provider's floating IP or
    the name of a DNS record, which the hook points at the node that runs it.
    """
    background.require_root()
    config, settings = with_host_ip(target.local_config()), FloatingAddress(address, has_hook)

    async def apply(store: Store) -> AddressHolder | None:
        await cluster_version.require(store, cluster_version.RELEASE_1_1, "a floating address")
        await check_settings(config, store, settings)
        await save_settings(store, settings)
        with suppress(TimeoutError):
            async with asyncio.timeout(MOVE_TIMEOUT_S):
                while not ((holder := await ADDRESS_HOLDER.get(store)) and holder.has_traffic):
                    await asyncio.sleep(_POLL_INTERVAL_S)
                return holder
        return None

    if (holder := target.with_store(apply)) is None:
        raise Unavailable(
            f"no node has taken {address} within {MOVE_TIMEOUT_S:g} s, and the nodes keep trying",
            hint="`hostd doctor` shows why. To give up, run `hostd address remove`",
        )
    print(_describe(settings, holder))


@address_group.command("remove", example="hostd address remove")
@click.pass_obj
def remove(target: DaemonTarget) -> None:
    """Stop using the floating address. A provider's floating IP or DNS record keeps pointing where it does."""
    target.with_store(lambda store: save_settings(store, None))
    print(_describe(None, None))
