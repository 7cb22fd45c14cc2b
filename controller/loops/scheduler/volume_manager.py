"""Locate, move and enlarge volumes, and stop jobs that use a replaced copy. Runs in the controller leader.

A move has four steps. Each is idempotent, so a new leader continues where the old one stopped.

1. Seal: the source host renames the volume to `NAME+ID.MOVE_ID`, which it does only when no job has it mounted. From
   then on no job can mount it, not even one whose start request was already in flight.
2. Copy: the target host pulls it, compares digests, syncs it, and only then names it `NAME+MOVE_ID`.
3. Switch: one store write sets the record's ID to `MOVE_ID` and its host to the target. This is the commit point.
4. Clean up: the sealed original is deleted.

A move that fails before step 3 is aborted, and the original is renamed back as soon as its host is reachable.
A replaced copy is deleted only while a host confirms that it has the current one, because it may be the last one left.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.forks import ForkKind
from controller.model.volumes import NodeState
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker, TrackedHost
from controller.state.fleet.volumes import without_move
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import DeadlineExceeded, NotFound, ServiceError, Unavailable
from hostd.errors import HostFull, VolumeInUse
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.volumes import VolumeMove, VolumeName, VolumeRecord, VolumeSource, parse_volume_name

log = logging.getLogger(__name__)
INVENTORY_INTERVAL_S = 5.0
"""How often the hosts' volumes are listed while one is missing or needs cleaning up."""
IDLE_INVENTORY_INTERVAL_S = 60.0
"""How often they are listed otherwise. They are also listed whenever a host or a volume record changes."""
POLL_INTERVAL_S = 0.2
GROWTH_RETRY_DELAY_S = 1.0
HOST_TIMEOUT_S = 5.0


def locate_volume(
    volume: VolumeRecord, inventory: Mapping[str, Collection[str]], node_state: NodeState
) -> VolumeRecord:
    """Return the record updated to match `inventory`, which holds the volume IDs of each responding host.

    A copy on another host is adopted only if the recorded copy is known to be lost. A host that is merely down may
    still be writing to its copy.
    """
    if volume.id in inventory.get(volume.host_id, ()):
        return replace(volume, state="ready")
    if volume.host_id in inventory:
        volume = replace(volume, state="missing")
    holders = sorted(host_id for host_id, ids in inventory.items() if volume.id in ids)
    if holders and (volume.state == "missing" or node_state == "removed"):
        return replace(volume, host_id=holders[0], state="ready")
    return volume


def _mounts_replaced_copy(job: Job, volumes: Mapping[str, VolumeRecord]) -> bool:
    """Return whether a job has mounted a copy that must be offline or is no longer the app's volume."""
    for mount in job.spec.volumes:
        parsed = parse_volume_name(mount.name)
        volume = volumes.get(f"{job.spec.labels.get('app')}.{parsed.name}") if parsed else None
        if volume and (volume.is_offline or (volume.name_on_host, volume.host_id) != (mount.name, job.host_id)):
            return True
    return False


class VolumeManager:
    """Reconcile the volume records with the volumes on the hosts."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._moves: dict[str, dict[str, asyncio.Task[None]]] = {}
        """By app ID and move ID."""
        self._seen_volumes: dict[str, dict[str, VolumeRecord]] = {}

    def start(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._inventory_loop = supervisor.loop("volume inventory", self._check_inventory)
        self._queue = supervisor.queue("volumes", self._reconcile)
        self._growth_queue = supervisor.queue("volume growth", self._grow)
        self._desired.subscribe(self._app_changed)
        self._hosts.subscribe_apps(supervisor, self._app_changed)
        self._hosts.subscribe_hosts(supervisor, lambda _: self.check_soon())

    def check_soon(self) -> None:
        """List the hosts' volumes, once a burst of changes has ended."""
        self._inventory_loop.add_after("", POLL_INTERVAL_S)

    def _app_changed(self, app_id: str) -> None:
        if app_id in self._seen_volumes or self._desired.volumes_of(app_id):
            self._queue.add(app_id)
            self._growth_queue.add(app_id)

    def _is_managed(self, app_id: str) -> bool:
        return app_id in self._desired.apps and not self._desired.is_held(app_id)

    async def _reconcile(self, app_id: str) -> float | None:
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        volumes = self._desired.volumes_of(app_id) if self._is_managed(app_id) else {}
        if volumes != self._seen_volumes.pop(app_id, {}):
            self.check_soon()
        if volumes:
            self._seen_volumes[app_id] = volumes
        self._supervise_moves(app_id, volumes.values())
        # The job that copies a masked volume also mounts the volume of that name in the fork that it fills.
        is_masking = bool(volumes) and self._desired.apps[app_id].fork_kind is ForkKind.MASK
        for job in () if is_masking else self._hosts.jobs_of(app_id):
            is_active = job.status not in TERMINAL_JOB_STATUSES and job.status != "stopping"
            if is_active and self._hosts.node_state(job.host_id) == "up" and _mounts_replaced_copy(job, volumes):
                await self._stop_if_replaced(app_id, job)
        return INVENTORY_INTERVAL_S if app_id in self._moves else None

    async def _stop_if_replaced(self, app_id: str, job: Job) -> None:
        if not _mounts_replaced_copy(job, await self._store.volumes(app_id)):
            return  # The job is newer than the last watch event.
        log.info("stopping %s on %s: its volume must be offline or was replaced", job.spec.id, job.host_id)
        try:
            async with asyncio.timeout(HOST_TIMEOUT_S):
                await self._hosts.stop(job.spec.id)
        except TimeoutError:
            raise DeadlineExceeded(f"host {job.host_id} did not acknowledge the stop of {job.spec.id}") from None

    # Locating volumes

    async def _check_inventory(self) -> float | None:
        """Compare records with the hosts' volumes. The records are read first, so a new volume is not missed."""
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        volumes = list(self._desired.volumes.values())
        if not volumes:
            return None
        hosts = [host for host in self._hosts.by_id.values() if host.is_current]
        responses = await asyncio.gather(*map(_list_volume_names, hosts))
        names_by_host = {host: names for host, names in zip(hosts, responses, strict=True) if names is not None}
        inventory = {host.id: {name.id for name in names} for host, names in names_by_host.items()}
        sealed = {name.id: (host, name) for host, names in names_by_host.items() for name in names if name.move_id}
        is_settled = len(names_by_host) == len(hosts)
        for volume in volumes:
            if volume.move or not self._is_managed(volume.app_id):
                continue
            if (volume.has_data and volume.state == "missing") or inventory.keys() & volume.obsolete_copies.values():
                is_settled = False
            try:
                if volume.id in sealed:
                    await self._unseal(volume, *sealed[volume.id])
                node_state = self._hosts.node_state(volume.host_id)
                after = volume if volume.state == "new" else locate_volume(volume, inventory, node_state)
                if volume.state == "new" or volume.id in inventory.get(after.host_id, ()):
                    after = replace(after, obsolete_copies=await self._delete_obsolete(volume))
                if after != volume and await self._store.swap_volumes((volume, after)):
                    log.info("volume %s on %s is %s", after.name_on_host, after.host_id or "no node", after.state)
            except ServiceError as error:
                log.warning("failed to reconcile volume %s: %s", volume.name_on_host, error.message)
                is_settled = False
        return clock.until_tick_s(IDLE_INVENTORY_INTERVAL_S) if is_settled else INVENTORY_INTERVAL_S

    async def _unseal(self, volume: VolumeRecord, host: TrackedHost, sealed: VolumeName) -> None:
        """Rename the original back if its move was aborted.

        A volume is sealed only after its move was recorded, and move IDs are not reused. The record is read after the
        sealed name was listed. If it still has the same ID but no longer has that move, the move can never commit.
        """
        current = (await self._store.volumes(volume.app_id)).get(f"{volume.app_id}.{volume.name}")
        if current and current.id == sealed.id and not (current.move and current.move.id == sealed.move_id):
            await host.client.rename_volume(str(sealed), current.name_on_host)

    async def _delete_obsolete(self, volume: VolumeRecord) -> dict[str, str]:
        """Delete replaced copies. Return those whose deletion must be retried."""
        remaining = {}
        for name, host_id in volume.obsolete_copies.items():
            try:
                if self._hosts.node_state(host_id) != "removed":
                    async with asyncio.timeout(HOST_TIMEOUT_S):
                        await self._host(host_id).client.remove_volume(name)
            except NotFound:
                pass
            except (ServiceError, TimeoutError):  # the host is down, or a job is still stopping
                remaining[name] = host_id
        return remaining

    def _host(self, host_id: str) -> TrackedHost:
        if self._hosts.node_state(host_id) != "up":
            raise Unavailable(f"node {host_id} is down")
        return self._hosts.by_id[host_id]

    # Enlarging volumes

    async def _grow(self, app_id: str) -> float | None:
        """Enlarge the volumes whose records ask for it. The host refuses until `_reconcile` has stopped their jobs."""
        await self._desired.wait_synced()
        delay_s = None
        for volume in list(self._desired.volumes_of(app_id).values()) if self._is_managed(app_id) else ():
            if not volume.growing_to_bytes:
                continue
            error = ""
            try:
                if volume.has_data and self._hosts.node_state(volume.host_id) == "removed":
                    error = f"node {volume.host_id} was removed"  # The resize must end, because it keeps the app busy.
                elif volume.has_data:  # Otherwise it was reset.
                    await self._host(volume.host_id).client.resize_volume(volume.name_on_host, volume.growing_to_bytes)
            except HostFull as failure:
                error = failure.message
            except (VolumeInUse, Unavailable, DeadlineExceeded):
                delay_s = GROWTH_RETRY_DELAY_S
                continue
            except ServiceError as failure:
                error = failure.message
            await self._store.swap_volumes((volume, replace(volume, growing_to_bytes=UNSET, error=error)))
        return delay_s

    # Moving volumes

    def _supervise_moves(self, app_id: str, volumes: Collection[VolumeRecord]) -> None:
        """Run one task for each recorded move. A move whose result lost against another write starts again."""
        moving = {volume.move.id: volume for volume in volumes if volume.move}
        tasks = self._moves.pop(app_id, {})
        for id, task in list(tasks.items()):
            if id not in moving or task.done():
                tasks.pop(id).cancel()
        for id, volume in moving.items():
            if id not in tasks:
                tasks[id] = self._supervisor.start("volume move", partial(self._move, volume), key=volume.name_on_host)
        if tasks:
            self._moves[app_id] = tasks

    async def _move(self, volume: VolumeRecord) -> None:
        assert volume.move is not None
        if volume not in (await self._store.volumes(volume.app_id)).values():
            return  # The watch lags, or the previous attempt has recorded its result.
        move, sealed = volume.move, VolumeName(volume.app_on_host, volume.name, volume.id, volume.move.id)
        log.info("moving volume %s from %s to %s", volume.name_on_host, volume.host_id, move.host_id)
        error = await self._copy_while_hosts_are_up(volume, move, str(sealed))
        if error:
            log.warning("failed to move volume %s from %s: %s", volume.name_on_host, volume.host_id, error)
            after = without_move(volume, error)
        else:
            obsolete = volume.obsolete_copies | {str(sealed): volume.host_id}
            after = replace(volume, id=move.id, host_id=move.host_id, move=None, obsolete_copies=obsolete)
        await self._store.swap_volumes((volume, after))

    async def _copy_while_hosts_are_up(self, volume: VolumeRecord, move: VolumeMove, sealed: str) -> str:
        """Seal and copy the volume. Return an error message, or an empty string on success.

        The hosts' registrations are polled because a host that loses power does not close its connections.
        """
        copy_task = asyncio.ensure_future(self._copy(volume, move, sealed))
        try:
            while not (await asyncio.wait({copy_task}, timeout=POLL_INTERVAL_S))[0]:
                if lost_hosts := {volume.host_id, move.host_id} - self._hosts.by_id.keys():
                    return f"node {min(lost_hosts)} went down"
            copy_task.result()
        except DeadlineExceeded as error:  # its message names a local socket
            log.warning("failed to copy volume %s: %s", volume.name_on_host, error.message)
            return f"node {volume.host_id} or node {move.host_id} stopped responding during the copy"
        except ServiceError as error:
            return error.message
        finally:
            copy_task.cancel()
        return ""

    async def _copy(self, volume: VolumeRecord, move: VolumeMove, sealed: str) -> None:
        copy = str(VolumeName(volume.app_on_host, volume.name, move.id))
        while True:
            with suppress(VolumeInUse):  # its jobs are being stopped, or a former leader's copy is ending
                await self._host(volume.host_id).client.rename_volume(volume.name_on_host, sealed)
                await self._host(move.host_id).client.pull_volume(
                    copy, VolumeSource(host_id=volume.host_id, name=sealed)
                )
                return
            await asyncio.sleep(POLL_INTERVAL_S)


async def _list_volume_names(host: TrackedHost) -> list[VolumeName] | None:
    """Return the names of a host's volumes that have an ID, or `None` if the host does not respond."""
    try:
        async with asyncio.timeout(HOST_TIMEOUT_S):
            return [name for volume in await host.client.volumes() if (name := parse_volume_name(volume.name))]
    except (ServiceError, TimeoutError) as error:
        log.warning("failed to list the volumes of %s: %s", host.id, error)
        return None
