"""`hostd recover`: remove a node that is lost for good, and bring back its databases and volumes on the others.

The command only sends requests that the controller stores and carries out. What remains is derived from the cluster's
state, so an interrupted run can be repeated.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import click

from controller import tables
from controller.admin import evacuation, rootcommand
from controller.admin.backup.dumps import READY_TIMEOUT_S, RootControllerClient
from controller.admin.rootcommand import RootClients, print_line
from controller.model.apps import App, is_system
from controller.model.endpoints.nodes import GET_SURVIVAL
from controller.model.endpoints.resources import GET_RESOURCE, PROMOTE_LAST_MEMBER, RECOVER_RESOURCE
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS, LIST_VOLUMES, REQUEST_VOLUME_RESTORE
from controller.model.resources import NewRecovery
from controller.model.survival import LossEffect
from controller.model.volume_backups import NewVolumeRestore
from discovery import clock
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.client import NodeRecords
from hostd.tables import VOLUMES
from hostd.types.platform import HOST_SERVICE
from hostd.types.volumes import VolumeRecord

_POLL_INTERVAL_S = 1.0
_REMOVAL_TIMEOUT_S = 30.0
"""How long a controller may take to learn of the removal, or a last member to report that it can be promoted."""


async def find_losses(client: RootControllerClient, apps: Sequence[App], node: str) -> list[tuple[App, LossEffect]]:
    """Return each volume and database that the node's loss has left without its data, with one of its apps."""
    losses = {}
    for app in apps:
        report = await client.send(GET_SURVIVAL(app.id))
        for effect in (effect for loss in report.nodes if loss.node == node for effect in loss.effects):
            if effect.needs_recovery or effect.kind == "volume":
                losses[effect.kind, effect.name, app.id if effect.kind == "volume" else ""] = app, effect
    return list(losses.values())


def find_abandoned(volumes: Sequence[VolumeRecord], node: str, recovered: Collection[tuple[str, str]]) -> list[str]:
    """Describe the data on a node that has no other copy and is not in `recovered`.

    That has the app's name and the volume's name, which is empty for a database server.
    """
    replicated = {volume.app_name for volume in volumes if volume.is_database_member and volume.host_id != node}
    labels = []
    for volume in (volume for volume in volumes if volume.host_id == node and volume.has_data):
        if not volume.is_database_member and (volume.app_name, volume.name) not in recovered:
            labels.append(f"volume {volume.name} of app {volume.app_name}")
        elif volume.is_database_member and volume.app_name not in replicated and (volume.app_name, "") not in recovered:
            labels.append(f"database server {volume.app_name}")
    return labels


async def _recover_database(client: RootControllerClient, effect: LossEffect) -> None:
    """Use the source that the plan has shown. The controller refuses that until it has learned of the removal."""
    name, deadline_s = effect.name, clock.monotonic_s() + _REMOVAL_TIMEOUT_S
    request = PROMOTE_LAST_MEMBER(name) if effect.needs_promotion else RECOVER_RESOURCE(name, body=NewRecovery())
    while (await client.send(GET_RESOURCE(name))).state != "ready":
        try:
            await client.send(request)
            break
        except Conflict:
            if clock.monotonic_s() > deadline_s:
                raise
        await asyncio.sleep(_POLL_INTERVAL_S)
    if failures := await client.wait_until_ready([name]):
        raise CommandFailed(failures[name])


async def _recover_volume(client: RootControllerClient, app: App, name: str, node: str) -> None:
    async def is_pending() -> bool:
        reports = await client.send(LIST_VOLUME_BACKUPS(app.id))
        return any({"restore", "failover"} & set(report.pending) for report in reports if report.name == name)

    async def is_lost() -> bool:
        return any((item.name, item.host_id) == (name, node) for item in await client.send(LIST_VOLUMES(app.id)))

    if not await is_pending() and await is_lost():
        await client.send(REQUEST_VOLUME_RESTORE(app.id, name, body=NewVolumeRestore()))
    with suppress(TimeoutError):
        async with asyncio.timeout(READY_TIMEOUT_S):
            while await is_pending():
                await asyncio.sleep(_POLL_INTERVAL_S)
    if await is_lost():
        raise CommandFailed("it has not been restored", f"see `flynn -a {app.name} volume backups list {name}`")


async def restore_losses(client: RootControllerClient, losses: Sequence[tuple[App, LossEffect]], node: str) -> int:
    """Recover all parts at the same time, print each outcome, and return the number of failures."""

    async def restore(app: App, effect: LossEffect) -> bool:
        label = f"{effect.kind} {effect.name} of app {app.name}"
        try:
            if effect.kind == "volume":
                await _recover_volume(client, app, effect.name, node)
            else:
                await _recover_database(client, effect)
        except (ServiceError, CommandFailed) as error:
            print_line(f"FAILED: {label}: {error.message}" + (f" ({error.hint})" if error.hint else ""))
            return False
        print_line(f"Recovered {label}")
        return True

    return (await asyncio.gather(*(restore(app, effect) for app, effect in losses))).count(False)


async def _recover(clients: RootClients, node: str, *, is_confirmed: bool, is_dry_run: bool) -> None:
    if any(instance.id == node for instance in await clients.services.instances(HOST_SERVICE)):
        raise Conflict(f"node {node} is up", hint=f"to retire it, run `hostd drain {node}` and `hostd remove {node}`")
    client, apps = RootControllerClient(clients), (await tables.APPS.list(clients.store)).readable.values()
    losses = await find_losses(client, [app for app in apps if not (is_system(app) or app.fork)], node)
    is_member = any(item.id == node for item in await NodeRecords(clients.store).list_complete())
    if not (is_member or losses):
        raise NotFound(f"node {node[:80]!r} not found, and nothing waits for it", hint="`hostd nodes` lists the nodes")
    print_line(f"Plan for the loss of node {node}:")
    for app, effect in losses:
        print_line(f"  {effect.kind} {effect.name} of app {app.name} loses {effect.data_loss or 'nothing'}")
    recovered = {(app.name, effect.name) for app, effect in losses if effect.kind == "volume"}
    for name in (effect.name for _, effect in losses if effect.kind == "database"):
        recovered.add(((await client.send(GET_RESOURCE(name))).appliance, ""))
    system_ids = {app.id for app in apps if is_system(app)}
    volumes = (await VOLUMES.list(clients.store)).readable.values()
    data_volumes = [volume for volume in volumes if volume.is_database_member or volume.app_id not in system_ids]
    for label in find_abandoned(data_volumes, node, recovered):
        print_line(f"  {label} is not recovered. It is a cache, or belongs to a fork or to something deleted.")
    print_line("  Whatever is not named here has a copy on another node.")
    try:
        if is_member:
            await evacuation.evacuate(clients, node)
    except Conflict as error:
        print_line(f"  {error.message}")
    if is_dry_run:
        return
    if not is_confirmed and not (sys.stdin.isatty() and click.confirm(f"Give up node {node}?")):
        raise CommandFailed("cancelled; nothing was changed", "to confirm without a terminal, pass --yes")
    if is_member:
        await clients.host.remove_node(node)
        print_line(f"Removed node {node}")
        await asyncio.sleep(_POLL_INTERVAL_S)
    if failure_count := await restore_losses(client, losses, node):
        raise CommandFailed(f"{failure_count} of {len(losses)} parts were not recovered", "see `hostd doctor`")
    print_line("The lost disk has the cluster's keys, so run `hostd rotate`. To add a node, run `hostd token`.")


@click.command("hostd recover", cls=CliCommand, example="hostd recover node3")
@click.argument("node")
@click.option("-y", "--yes", "is_confirmed", is_flag=True, help="Do not ask for confirmation.")
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only show what would be lost.")
@rootcommand.run_dir_option
def recover_command(node: str, is_confirmed: bool, is_dry_run: bool, run_dir: Path) -> None:
    """Remove a node that is lost for good, and restore its databases and volumes on the others.

    It first shows what will be lost. After an interruption, run it again.
    """

    async def run() -> None:
        async with rootcommand.connect(run_dir) as clients:
            await _recover(clients, node, is_confirmed=is_confirmed, is_dry_run=is_dry_run)

    asyncio.run(run())


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(recover_command, argv)


if __name__ == "__main__":
    sys.exit(main())
