"""Express an appliance's members as an app, releases, formations and volumes, which the scheduler then runs.

Each member has its own release, so that members can be restarted one at a time. Its volume ties it to a node.
"""

from __future__ import annotations

import dataclasses
import hashlib
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from controller import tables
from controller.appliances import store_keys
from controller.appliances.providers.registry import server_provider
from controller.loops.databases.planning import plan_restarts, restart_blockers
from controller.model.apps import APPLIANCE_META_KEY, DISPOSABLE_META_KEY, App, NewApp
from controller.model.errors import AppNotFound
from controller.model.formations import Formation
from controller.model.programs import python_arguments
from controller.model.releases import ProcessType, Release
from controller.model.resources import JOB_UID, Appliance
from controller.state import validation
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.resources.cloning import ServerCloner
from controller.state.resources.observed import ObservedMember, member_name
from controller.state.resources.reports import describe_waiting_restart
from controller.state.store import ControllerStore
from discovery import clock
from discovery.tables import SERVICES
from discovery.types import Delete
from discovery.wire.errors import NotFound
from hostd.errors import VolumeInUse
from hostd.tables import INTERNAL_ROUTES, PRIMARIES, VOLUMES
from hostd.types.health import HealthCheck
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount, VolumeRecord

log = logging.getLogger(__name__)
STOP_GRACE_S = 60.0


def member_release(appliance: Appliance, number: int, artifact_ids: tuple[str, ...]) -> Release:
    """Return the release of a member. Its ID is derived from its content."""
    name = member_name(number)
    # The member's heartbeat reports its health, so the port needs no check.
    client_port = Port(service=appliance.name, check=HealthCheck(kind="none"))
    process = ProcessType(
        args=("python3", *python_arguments("database-agent")),
        env={
            "MEMBER": str(number),
            "MEMORY_BYTES": str(appliance.memory_bytes),
            "RESTART_REQUEST": appliance.restart_request,
            **({"EXTENSIONS": " ".join(appliance.extensions)} if appliance.extensions else {}),
        },
        ports=(client_port, *[Port()] * (server_provider(appliance.provider).port_count - 1)),
        volumes=(
            VolumeMount(
                name=f"{appliance.id}.{name}", path="/data", is_exclusive=True, size_bytes=appliance.volume_bytes
            ),
        ),
        resources=Resources(memory_bytes=appliance.memory_bytes, shm_bytes=appliance.memory_bytes // 2),
        store_prefixes=_job_prefixes(appliance),
        restart="always",
        stop_grace_s=STOP_GRACE_S,
        user=f"0:{JOB_UID}",  # The agent takes ownership of the new volume, then drops root.
    )
    digest = hashlib.sha256(msgspec.json.encode((process, artifact_ids))).hexdigest()[:16]
    return Release(
        id=f"{name}-{digest}", app_id=appliance.id, number=0, artifact_ids=artifact_ids, processes={name: process}
    )


def _job_prefixes(appliance: Appliance) -> tuple[str, ...]:
    return (
        store_keys.appliance_prefix(appliance.id),
        store_keys.patroni_prefix(appliance.id),
        f"{PRIMARIES.prefix}{appliance.name}/",
    )


class MemberDeployer:
    """Keep the records that the scheduler reads in sync with the appliances. Every step is idempotent."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._volumes = AppVolumes(store, hosts)
        self._cloner = ServerCloner(store, hosts)

    async def deploy(
        self,
        appliance: Appliance,
        members: Sequence[ObservedMember],
        artifact_ids: tuple[str, ...],
        *,
        is_failing_over: bool,
    ) -> tuple[set[int], str]:
        """Take the next step toward running exactly `members`.

        Return those that should not be the primary, and the appliance's `waiting_reason`.
        """
        app = self._desired.apps.get(appliance.id) or await self._create_app(appliance)
        releases = {member.number: member_release(appliance, member.number, artifact_ids) for member in members}
        formations = list((await tables.FORMATIONS.list(self._store.raw, f"{app.id}/")).complete().values())
        current = {type: formation.release_id for formation in formations for type in formation.processes}
        outdated = {
            number for number, release in releases.items() if current.get(member_name(number), release.id) != release.id
        }
        # The report of a member that is being replaced may still show it as healthy.
        members = [member if member_name(member.number) in current else _as_down(member) for member in members]
        growing = {n for n in outdated if await self._is_growing(appliance, current[member_name(n)])}
        restarts, leaving = plan_restarts(members, outdated, growing, is_failing_over=is_failing_over)
        running_types = {member_name(number) for number in releases.keys() - restarts}
        for type, release_id in current.items():
            if type not in running_types:
                log.info("stopping %s of %s", type, appliance.name)
                await self._store.set_formation(app.id, release_id, lambda _: {})
        running_types = {job.group.type for job in self._hosts.fleet.jobs_of(app.id)}
        for member in members:
            if member_name(member.number) not in current.keys() | running_types and member.node_state == "up":
                await self._start(app, appliance, member, releases[member.number])
        await self._remove_unused_releases(app, formations, {release.id for release in releases.values()})
        await self._remove_retired_volumes(appliance)
        waiting = set() if is_failing_over else outdated - restarts
        return leaving, describe_waiting_restart(waiting, restart_blockers(members, growing))

    async def _is_growing(self, appliance: Appliance, release_id: str) -> bool:
        """Return whether a member's running release has a smaller volume than the appliance."""
        processes = (await self._store.release(appliance.id, release_id)).processes.values()
        return any(mount.size_bytes < appliance.volume_bytes for process in processes for mount in process.volumes)

    async def delete(self, appliance: Appliance) -> None:
        """Delete an appliance's app, route and keys. The garbage collector then removes its volumes."""
        with suppress(AppNotFound):
            await self._store.delete_app((await self._store.app_with_revision(appliance.id))[0])
        deletes = [Delete(prefix, is_prefix=True) for prefix in _job_prefixes(appliance)]
        deletes.append(Delete(SERVICES.key(appliance.name)))
        await self._store.raw.txn([], [*deletes, Delete(INTERNAL_ROUTES.key(str(appliance.port)))])

    def retired_volumes(self, appliance: Appliance) -> list[VolumeRecord]:
        """Return the volumes of an appliance's former members."""
        retired_names = {member_name(n) for n in range(1, appliance.last_member + 1) if n not in appliance.members}
        volumes = (self._desired.volumes.get(f"{appliance.id}.{name}") for name in sorted(retired_names))
        return [volume for volume in volumes if volume is not None]

    async def _create_app(self, appliance: Appliance) -> App:
        meta = {APPLIANCE_META_KEY: appliance.provider} | (
            {DISPOSABLE_META_KEY: "true"} if appliance.is_disposable else {}
        )
        new = NewApp(id=appliance.id, name=appliance.name, meta=meta)
        return await self._store.create_app(validation.validate_app(new, clock.now_s(), is_system=True))

    async def _start(self, app: App, appliance: Appliance, member: ObservedMember, release: Release) -> None:
        name = member_name(member.number)
        if not member.has_volume and (host := self._hosts.by_id.get(member.host_id)):
            await self._cloner.clone(appliance, member.number, host.id, host.client)
            await self._volumes.ensure_volume(app, f"{app.id}.{name}", host.id, host.client)
        # This is idempotent. A lookup could find a removed release with the same ID in the cache.
        await self._store.create_release(msgspec.structs.replace(release, reason=name, created_at=clock.now_s()))
        await self._store.set_formation(app.id, release.id, lambda _: {name: 1})

    async def _remove_unused_releases(self, app: App, formations: Sequence[Formation], keep: Collection[str]) -> None:
        used_ids = {*keep, *(job.group.release_id for job in self._hosts.fleet.jobs_of(app.id))}
        for formation in formations:
            if not formation.processes and formation.release_id not in used_ids:
                await self._store.remove_release(app, formation.release_id)

    async def _remove_retired_volumes(self, appliance: Appliance) -> None:
        for volume in self.retired_volumes(appliance):
            node_state = self._hosts.node_state(volume.host_id)
            if node_state == "down":
                continue
            try:
                if node_state == "up":
                    with suppress(NotFound):
                        await self._hosts.by_id[volume.host_id].client.remove_volume(volume.name_on_host)
            except VolumeInUse:
                continue  # Its job is still stopping.
            await VOLUMES.update(self._store.raw, f"{volume.app_id}.{volume.name}", partial(_unless_equal, volume))


def _unless_equal(unwanted: VolumeRecord, stored: VolumeRecord | None) -> VolumeRecord | None:
    """A change for `Table.update` that deletes a record, unless it has changed since it was read."""
    return None if stored == unwanted else stored


def _as_down(member: ObservedMember) -> ObservedMember:
    return dataclasses.replace(member, role="down")
