"""Fill the volume of a fork's server with a clone of its original's, where the file system can share their blocks.

This only saves time and space. A member whose volume is empty copies the original over the network instead.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from controller.appliances.providers.registry import find_provider
from controller.model.resources import JOB_UID, Appliance
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import PlacementConstraints, rejection_reason
from controller.state.fleet.volumes import new_volume_id
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.observed import member_name
from controller.state.store import ControllerStore
from discovery.wire.attach.frames import ExitFrame
from discovery.wire.errors import ServiceError
from discovery.wire.http.server import iter_frames
from hostd.client import HostClient
from hostd.tables import VOLUMES
from hostd.types.jobs import ExecSpec, Job
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeRecord

log = logging.getLogger(__name__)
PAUSE_MAX_S = 3.0
"""The original's writes wait for at most this long, which is less than its write probe tolerates."""
CHECKPOINT_TIMEOUT_S = 30.0


class ServerCloner:
    """Clones of the primaries of dedicated servers."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)

    async def find_host(self, origin: Appliance, memory_bytes: int) -> str:
        """Return the node of a server's primary if it can clone its volume and run the clone, or an empty string."""
        constraints = PlacementConstraints(("", ""), claim_of((), (), Resources(memory_bytes=memory_bytes)))
        with suppress(KeyError, ServiceError):  # The former means that the node is down.
            if primary := await self._primary(origin):
                job, volume = primary
                space = await self._hosts.by_id[job.host_id].client.clone_space(volume.name_on_host)
                if not space.needed_bytes and not rejection_reason(constraints, self._hosts.fleet.hosts[job.host_id]):
                    return job.host_id
        return ""

    async def clone(self, appliance: Appliance, number: int, host_id: str, client: HostClient) -> None:
        """Try to fill the volume of a member that has a live seed. Its record stays `new`. This is idempotent."""
        if not (appliance.seed and appliance.seed.origin) or host_id != appliance.preferred_host_id:
            return
        origin = (await self._inventory.read()).appliances.get(appliance.seed.origin)
        primary = await self._primary(origin) if origin and origin.volume_bytes <= appliance.volume_bytes else None
        if primary is None:
            return
        job, source = primary
        name = member_name(number)
        new = VolumeRecord(app_id=appliance.id, app_name=appliance.name, name=name, id=new_volume_id(), host_id=host_id)
        await self._store.swap_volumes((None, new))
        target = await VOLUMES.get(self._store.raw, f"{appliance.id}.{name}")
        if target is None or target.has_data or {job.host_id, target.host_id} != {host_id}:
            return
        await _checkpoint(client, job, appliance.provider)
        try:
            await client.clone_volume(
                source.name_on_host, target.name_on_host, pause_max_s=PAUSE_MAX_S, requires_reflink=True
            )
        except ServiceError as error:
            log.warning("%s copies its original over the network, because %s", appliance.name, error.message)

    async def _primary(self, origin: Appliance) -> tuple[Job, VolumeRecord] | None:
        for number, report in (await self._inventory.status(origin.id)).members.items():
            job = self._hosts.job(report.job_id)
            if report.role == "primary" and job and job.status == "running":
                volume = await VOLUMES.get(self._store.raw, f"{origin.id}.{member_name(number)}")
                return (job, volume) if volume else None
        return None


async def _checkpoint(client: HostClient, job: Job, provider: str) -> None:
    """Shorten the clone's crash recovery, which takes time and unshares blocks. A failure does no harm."""
    spec = ExecSpec(args=find_provider(provider).checkpoint_args(job.ports[0]), user=f"{JOB_UID}:{JOB_UID}")
    with suppress(ServiceError, TimeoutError):
        async with asyncio.timeout(CHECKPOINT_TIMEOUT_S), client.exec(job.spec.id, spec) as websocket:
            async for frame in iter_frames(websocket):
                if isinstance(frame, ExitFrame):
                    log.info("the checkpoint in job %s ended: %s", job.spec.id, frame)
                    return
