"""Move the database servers that cannot have a standby off draining nodes. Runs in the controller leader.

Each is an ordinary volume move: the server shuts down before its volume is copied, so no acknowledged write is lost. To
keep that outage short, the target unpacks the server's image first, and only one volume is copied at a time.

Every attempt stops the server, so a failed move is not repeated. Its error stays in the volume's record until the
operator drains the node again (`hostd.client.NodeRecords.set_draining`).
"""

from __future__ import annotations

from msgspec.structs import replace

from controller import tables
from controller.model.errors import NoHosts
from controller.model.resources import Appliance
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import PlacementConstraints, rejection_reason
from controller.state.fleet.volumes import AppVolumes
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError, Unavailable
from hostd.diagnosis import moves_in_drain
from hostd.errors import HostFull
from hostd.tables import VOLUMES
from hostd.types.limits import MIB, Resources
from hostd.types.volumes import VolumeRecord

HOST_TIMEOUT_S = 10.0
DISK_RESERVE_FRACTION = 0.1
"""The fraction of the target's disk that must stay free."""
RECHECK_INTERVAL_S = 10.0


class ServerEvacuator:
    """A loop that requests the moves. The scheduler performs them."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Start the loop."""
        self._appliances = informers.of(tables.APPLIANCES)
        loop = supervisor.loop("database evacuation", self._reconcile)
        informers.of(VOLUMES).subscribe(loop.wake)
        self._hosts.subscribe_hosts(supervisor, loop.wake)

    def _is_draining(self, host_id: str) -> bool:
        host = self._hosts.fleet.hosts.get(host_id)
        return host is not None and host.info.is_draining and self._hosts.node_state(host_id) == "up"

    async def _reconcile(self) -> float | None:
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        await self._appliances.synced.wait()
        remaining = [
            (appliance, volume)
            for name, appliance in sorted(self._appliances.readable.items())
            for volume in self._desired.volumes_of(appliance.id).values()
            if moves_in_drain(name) and self._is_draining(volume.host_id)
            if volume.state == "ready" and not volume.error
        ]
        if not remaining:
            return None
        movable = [(appliance, volume) for appliance, volume in remaining if not self._desired.is_held(appliance.id)]
        if movable and not any(volume.move for _, volume in movable):
            await self._request_move(*movable[0])
        return RECHECK_INTERVAL_S

    async def _request_move(self, appliance: Appliance, volume: VolumeRecord) -> None:
        try:
            host_id = await self._prepare_target(appliance, volume)
        except NoHosts as error:
            await self._store.swap_volumes((volume, replace(volume, error=error.message)))
            return
        if volume in (await self._store.volumes(appliance.id)).values() and self._is_draining(volume.host_id):
            await AppVolumes(self._store, self._hosts).move(await self._store.app(appliance.id), volume.name, host_id)

    async def _prepare_target(self, appliance: Appliance, volume: VolumeRecord) -> str:
        """Return the least loaded node that can run a server, once it has the image. Raises `NoHosts`."""
        reports = (await InventoryStore(self._store.raw).status(appliance.id)).members.values()
        data_bytes = appliance.volume_bytes * max((report.volume_used_percent for report in reports), default=0) // 100
        constraints = PlacementConstraints(("", ""), claim_of((), (), Resources(memory_bytes=appliance.memory_bytes)))
        reasons = []
        for host in [host for host in self._hosts.fleet.hosts_by_load() if host.id != volume.host_id]:
            if reason := "is unhealthy" if host.info.is_unhealthy else rejection_reason(constraints, host):
                reasons.append(f"{host.id} {reason}")
                continue
            try:
                await self._prepare(host.id, appliance, data_bytes)
            except ServiceError as error:
                reasons.append(f"{host.id}: {error.message}")
            else:
                return host.id
        raise NoHosts(f"no other node can take it ({'; '.join(reasons) or 'none is up'})")

    async def _prepare(self, host_id: str, appliance: Appliance, data_bytes: int) -> None:
        host = self._hosts.by_id.get(host_id)
        if host is None:
            raise Unavailable("it is down")
        report = await host.client.report(timeout_s=HOST_TIMEOUT_S)
        if report.disk_free_bytes - data_bytes < report.disk_bytes * DISK_RESERVE_FRACTION:
            raise HostFull(f"its disk has no room for {data_bytes // MIB} MiB")
        for layers in {job.spec.layers for job in self._hosts.jobs_of(appliance.id) if job.status == "running"}:
            await host.client.unpack_layers(layers)
