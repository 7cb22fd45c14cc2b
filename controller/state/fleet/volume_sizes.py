"""Measure and enlarge the volumes of apps. A release says how large a volume should be, but only its node knows."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.errors import VolumeUnavailable
from controller.model.quotas import format_amount
from controller.model.releases import Release
from controller.model.volumes import AppVolume, VolumeResize, resize_command
from controller.state import ownership
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from hostd import cluster_version
from hostd.errors import VolumeInUse
from hostd.types.limits import MIB
from hostd.types.volumes import VOLUME_MAX_BYTES, VOLUME_MIN_BYTES, Volume, VolumeRecord, is_volume_smaller

_HOST_TIMEOUT_S = 3.0


class VolumeCopy(NamedTuple):
    """A volume as its node reports it. A global process type has a copy on each node, without a record."""

    name: str
    host_id: str
    volume: Volume
    record: VolumeRecord | None


class VolumeSizes:
    """The real sizes of all apps' volumes. Any controller may call these methods."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._volumes = AppVolumes(store, hosts)

    async def _release(self, app: App) -> Release | None:
        return await self._store.release(app.id, app.release_id) if app.release_id else None

    async def _ask(self, name: str, host_id: str, name_on_host: str, record: VolumeRecord | None) -> VolumeCopy | None:
        """Return `None` if the volume has no size yet, or is unlimited. Raises if the node does not respond."""
        try:
            client = self._hosts.by_id[host_id].client
            volume = await client.measure_volume(name_on_host, timeout_s=_HOST_TIMEOUT_S)
        except NotFound:
            return None
        return VolumeCopy(name, host_id, volume, record) if volume.size_bytes else None

    async def _copies(
        self, app: App, records: Iterable[VolumeRecord], per_node_names: Collection[str], *, skips_errors: bool
    ) -> list[VolumeCopy]:
        host_ids = [id for id in sorted(self._hosts.by_id) if self._hosts.node_state(id) == "up"]
        places = [(item.name, item.host_id, item.name_on_host, item) for item in records if item.has_data]
        requests = [self._ask(*place) for place in places if place[1] in host_ids]
        for name in sorted(per_node_names):
            requests += [self._ask(name.removeprefix(f"{app.id}."), id, name, None) for id in host_ids]
        results = await asyncio.gather(*requests, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not (skips_errors and isinstance(result, ServiceError)):
                raise result
        return [result for result in results if isinstance(result, VolumeCopy)]

    async def measure(self, app: App) -> list[VolumeCopy]:
        """Return an app's volumes that have a size, on the nodes that respond."""
        records, release = await self._store.volumes(app.id), await self._release(app)
        return await self._copies(app, records.values(), ownership.per_node_volumes(release), skips_errors=True)

    async def list_volumes(self, app: App) -> list[AppVolume]:
        """List an app's volumes with their size and usage, followed by the copies of its per-node volumes."""
        volumes = {(item.name, item.host_id): item for item in await self._volumes.list_volumes(app)}
        for copy in await self.measure(app):
            listed = volumes.get((copy.name, copy.host_id), AppVolume(name=copy.name, host_id=copy.host_id))
            volumes[copy.name, copy.host_id] = replace(
                listed, size_bytes=copy.volume.size_bytes, usage=copy.volume.usage
            )
        return list(volumes.values())

    async def check_resize(self, app: App, name: str, size_bytes: int) -> list[VolumeCopy]:
        """Return the copies that must grow. Raises `Invalid`, `VolumeUnavailable` or `Conflict`."""
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "the resizing of volumes")
        if not VOLUME_MIN_BYTES <= size_bytes <= VOLUME_MAX_BYTES:
            hint = f"use {_format(VOLUME_MIN_BYTES)} to {_format(VOLUME_MAX_BYTES)}"
            raise Invalid(f"{size_bytes} bytes is not a valid size for a volume", hint=hint)
        full_name = f"{app.id}.{name}"
        record = (await self._store.volumes(app.id)).get(full_name)
        if record and record.growing_to_bytes == size_bytes:
            return []
        if record and (problem := self._volumes.problem([record], is_fork=bool(app.fork))):
            raise VolumeUnavailable(problem)
        per_node_names = ownership.per_node_volumes(await self._release(app)) & {full_name}
        copies = await self._copies(app, [record] if record else [], per_node_names, skips_errors=False)
        if size_bytes < (largest_bytes := max((copy.volume.size_bytes for copy in copies), default=0)):
            raise Invalid(
                f"volume {name} has {_format(largest_bytes)}, and cannot shrink to {_format(size_bytes)}",
                hint=f"use at least {_format(largest_bytes)}, or add a smaller volume and copy the files to it",
            )
        growing = [copy for copy in copies if is_volume_smaller(copy.volume.size_bytes, size_bytes)]
        for copy in growing:
            available_bytes = await self._volumes.available_bytes(copy.host_id)
            if size_bytes - copy.volume.size_bytes > available_bytes:
                raise Conflict(
                    f"volume {name} cannot grow from {_format(copy.volume.size_bytes)} to {_format(size_bytes)}: "
                    f"node {copy.host_id} has {max(available_bytes, 0) // MIB} MiB of disk space to spare",
                    hint="choose a smaller size, or run `hostd df` on that node to see what uses its disk",
                )
        return growing

    async def grow(self, app: App, copy: VolumeCopy, new: VolumeResize) -> None:
        """Enlarge a copy now, or have the leader stop its jobs and do that. Raises `Conflict` if neither works."""
        try:
            await self._hosts.by_id[copy.host_id].client.resize_volume(copy.volume.name, new.size_bytes)
        except VolumeInUse as error:
            if copy.record and new.may_stop_jobs:
                growing = replace(copy.record, growing_to_bytes=new.size_bytes, error="")
                if not await self._store.swap_volumes((copy.record, growing)):
                    raise Conflict(f"volume {copy.name} is being modified concurrently", retry=True) from None
                return
            command = resize_command(app.name, copy.name, new.size_bytes)
            hint = f"to stop its jobs while it grows, run `{command} --stop`"
            if copy.record is None:
                hint = f"scale its global process type to 0, run `{command}`, and scale it back"
            message = f"volume {copy.name} cannot grow while it is in use on node {copy.host_id}: {error.message}"
            raise Conflict(message, hint=hint) from None


def _format(size_bytes: int) -> str:
    return format_amount("disk_bytes", size_bytes)
