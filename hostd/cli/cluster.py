"""Commands that change a node's role in the cluster: drain, undrain, tag and remove."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

import click
import msgspec

from discovery import clock
from discovery.kit.cli import CliCommand, print_table, require_socket_access
from discovery.wire.errors import Conflict, Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli.external import require_program
from hostd.cli.options import KeyValuePairs, parse_key_value
from hostd.cli.target import DaemonTarget
from hostd.config import HostdConfig
from hostd.diagnosis import is_database_member, moves_in_drain, pin_reason
from hostd.types.cluster import DATABASE_RESTART_NOTICE, Node, NodeStatus
from hostd.types.jobs import Job
from hostd.types.volumes import VolumeRecord

if TYPE_CHECKING:
    from discovery.client import Store

HANDOVER_TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.5
_node_argument = click.argument("node_id", metavar="NODE")


def _update_node(config: HostdConfig, node_id: str, change: Callable[[Node], Node]) -> Node:
    """Apply `change` to a node's record in the store. Raises `NotFound`, `Unauthorized` or `Unavailable`."""
    import asyncio

    from discovery.client import Store
    from hostd.client import NodeRecords

    async def update() -> Node:
        async with Store(f"unix://{config.discovery_socket}") as store:
            return await NodeRecords(store).change(node_id, change)

    require_socket_access(config.discovery_socket)
    return asyncio.run(update())


def _set_draining(config: HostdConfig, node_id: str, is_draining: bool) -> None:
    import asyncio

    from discovery.client import Store
    from hostd.client import NodeRecords
    from hostd.silences import silence_drain

    async def update() -> None:
        async with Store(f"unix://{config.discovery_socket}") as store:
            await NodeRecords(store).set_draining(node_id, is_draining)
            await silence_drain(store, node_id, is_draining=is_draining)

    require_socket_access(config.discovery_socket)
    asyncio.run(update())


@click.command("drain", cls=CliCommand, example="hostd drain node2")
@_node_argument
@click.pass_obj
def drain(target: DaemonTarget, node_id: str) -> None:
    """Move a node's jobs elsewhere and schedule no new ones on it.

    One-off jobs, and jobs with a volume or a fixed port, stay on the node. The command waits until each database
    primary on the node has handed over to a standby. A Valkey without one gets one first. MariaDB moves with its data,
    and is unavailable while that is copied.
    """
    config = target.local_config()
    _set_draining(config, node_id, True)
    print(f"{node_id} is draining: it gets no new jobs, and jobs that can run elsewhere are moving", flush=True)
    client = SyncHttpClient(f"unix://{config.api_socket.parent}/nodes/{node_id}.sock")
    try:
        jobs = client.request("GET", "/jobs?active", into=list[Job])
    except ServiceError:
        print(f"cannot list the remaining jobs: {node_id} is unreachable", file=sys.stderr)
        return
    import asyncio

    database_ids = {job.spec.labels["app"] for job in jobs if is_database_member(job.spec)}
    if database_ids:
        print(DATABASE_RESTART_NOTICE, flush=True)
    asyncio.run(wait_for_handover(config, node_id, database_ids))
    if rows := [(job.spec.id, reason) for job in jobs if (reason := pin_reason(job.spec))]:
        print_table(("REMAINING JOB", "REASON"), rows)


def databases_without_handover(
    node_id: str, database_ids: Collection[str], needed_volumes: Sequence[VolumeRecord], volumes: Sequence[VolumeRecord]
) -> tuple[list[str], list[str]]:
    """Return the names of the databases that still depend on a node: those with a member elsewhere, and the rest.

    `database_ids` are app IDs. `needed_volumes` is the result of `NodeRecords.volumes`, and `volumes` lists all.
    """
    names = {volume.app_id: volume.app_name for volume in needed_volumes if volume.app_id in database_ids}
    replicated_ids = names.keys() & {volume.app_id for volume in volumes if volume.host_id != node_id}
    return sorted(names[id] for id in replicated_ids), sorted(names[id] for id in names.keys() - replicated_ids)


async def wait_for_handover(config: HostdConfig, node_id: str, database_ids: Collection[str]) -> None:
    """Wait until each database that can leave a node has its primary elsewhere. Raises `Unavailable`."""
    import asyncio

    from discovery.client import Store
    from hostd import cluster_version
    from hostd.client import NodeRecords
    from hostd.tables import NODES

    async with Store(f"unix://{config.discovery_socket}") as store:
        await wait_for_moves(store, node_id, database_ids)
        if not database_ids:
            return
        deadline_s, has_announced = clock.monotonic_s() + HANDOVER_TIMEOUT_S, False
        records = NodeRecords(store)
        can_replicate_valkey = await cluster_version.current(store) >= cluster_version.RELEASE_1_1
        while True:
            # A member on a removed node cannot take over.
            nodes = await NODES.list(store)
            volumes = [volume for volume in await records.all_volumes() if volume.host_id in nodes.names()]
            pending_names, unreplicated_names = databases_without_handover(
                node_id, database_ids, await records.volumes(node_id), volumes
            )
            if can_replicate_valkey and any(not node.is_draining for node in nodes.readable.values()):
                pending_names += [name for name in unreplicated_names if name.startswith("redis-")]
            if not pending_names:
                break
            if clock.monotonic_s() > deadline_s:
                raise Unavailable(
                    f"no other node has taken over as the primary of {', '.join(pending_names)}",
                    hint=f"a standby must be running on a node that is not draining. {node_id} stays draining; see "
                    "`hostd doctor`, then run this command again",
                )
            if not has_announced:
                print(f"Waiting for another node to become the primary of {', '.join(pending_names)}", flush=True)
                has_announced = True
            await asyncio.sleep(_POLL_INTERVAL_S)
    for name in unreplicated_names:
        print(f"{name} has no other member. It stays on {node_id}, and is unavailable while that node is down.")


async def wait_for_moves(store: Store, node_id: str, database_ids: Collection[str]) -> None:
    """Wait until the controller has started a draining node's MariaDB servers elsewhere.

    `database_ids` are the app IDs of the servers that run on the node. Raises `Unavailable` if one has not moved.
    """
    import asyncio

    from discovery.client import Services
    from hostd.tables import NODES, VOLUMES

    pending = {
        key: volume
        for key, volume in (await VOLUMES.list(store)).readable.items()
        if volume.host_id == node_id and volume.is_database_member and moves_in_drain(volume.app_name)
        if volume.app_id in database_ids or volume.move
    }
    has_target = any(not node.is_draining for node in (await NODES.list(store)).readable.values())
    if not pending or not has_target:
        return
    print(f"Moving {', '.join(sorted(volume.app_name for volume in pending.values()))}", flush=True)
    failures, deadline_s = [], clock.monotonic_s() + HANDOVER_TIMEOUT_S
    async with Services(store.address) as services:
        while pending and clock.monotonic_s() <= deadline_s:
            await asyncio.sleep(_POLL_INTERVAL_S)
            for key in list(pending):
                volume = await VOLUMES.get(store, key)
                if volume is None:
                    del pending[key]
                elif volume.move:  # A large volume may take any time, and the controller aborts a stalled copy.
                    deadline_s = clock.monotonic_s() + HANDOVER_TIMEOUT_S
                elif volume.host_id == node_id and volume.error:
                    failures.append(f"{pending.pop(key).app_name} is still on {node_id}: {volume.error}")
                elif volume.host_id != node_id and (
                    volume.app_id not in database_ids or await services.instances(volume.app_name)
                ):
                    print(f"{pending.pop(key).app_name} has moved to {volume.host_id}", flush=True)
    failures += [f"{volume.app_name} has not started on another node" for volume in pending.values()]
    if failures:
        hint = f"{node_id} stays draining; see `hostd doctor`, then run this command again"
        raise Unavailable("; ".join(failures), hint=hint)


@click.command("undrain", cls=CliCommand, example="hostd undrain node2")
@_node_argument
@click.pass_obj
def undrain(target: DaemonTarget, node_id: str) -> None:
    """Allow new jobs on a drained node."""
    _set_draining(target.local_config(), node_id, False)
    print(f"{node_id} accepts new jobs again")


@click.command("tag", cls=CliCommand, example="hostd tag node2 ssd=true")
@_node_argument
@click.argument("tags", type=parse_key_value, nargs=-1, metavar="[KEY=VALUE]...")
@click.pass_obj
def tag(target: DaemonTarget, node_id: str, tags: KeyValuePairs) -> None:
    """Show or set a node's tags.

    Tags constrain placement, as in `flynn scale web=3,ssd=true`. An empty value (KEY=) removes a tag.
    """

    def apply_tags(node: Node) -> Node:
        merged_tags = node.tags | dict(tags)
        return msgspec.structs.replace(node, tags={key: value for key, value in merged_tags.items() if value})

    node = _update_node(target.local_config(), node_id, apply_tags)
    print(" ".join(f"{key}={value}" for key, value in sorted(node.tags.items())) or f"{node.id} has no tags")


@click.command("remove", cls=CliCommand, example="hostd remove node3")
@_node_argument
@click.option("--force", is_flag=True, help="Remove it even if volumes, slugs or git repositories are lost.")
@click.pass_obj
def remove_node(target: DaemonTarget, node_id: str, force: bool) -> None:
    """Remove another node from the cluster."""
    try:
        _evacuate_blobs(target, node_id)
    except ServiceError as error:
        if not force:
            raise
        print(f"hostd: {error.message}; continuing because of --force", file=sys.stderr)
    target.client().request("DELETE", "/nodes/" + quote(node_id, safe=""), query={"force": "1"} if force else None)
    print(f"{node_id} was removed. If it is running or boots later, it stops its jobs and keeps its volumes.")
    print(f"{node_id} still has the cluster's keys. Replace them with `hostd rotate`.")


def _evacuate_blobs(target: DaemonTarget, node_id: str) -> None:
    """Copy the blobs that exist only on the node to other nodes. Raises `ServiceError` if any could be lost."""
    hint = f"`hostd remove --force {node_id}` removes it anyway, and may lose slugs and git repositories"
    if target.is_remote:
        raise Invalid("blobs cannot be copied through --host", hint=f"run this command on a node. {hint}")
    config, nodes = target.local_config(), target.client().request("GET", "/nodes", into=list[NodeStatus])
    if node_id == config.host_id or node_id not in {node.id for node in nodes}:
        return  # the daemon refuses the removal and reports the reason
    command = [require_program("blobstore"), "--run-dir", str(config.run_dir), "evacuate", "--", node_id]
    if subprocess.run(command, check=False).returncode:
        raise Conflict(
            f"node {node_id} may have the last copy of some blobs",
            hint=f"start the nodes that are down (see `hostd doctor`) and retry. {hint}",
        )
