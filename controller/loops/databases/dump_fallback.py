"""Restore a PostgreSQL copy physically, into a server of its own, after its dump could not be loaded."""

from __future__ import annotations

from msgspec.structs import replace

from controller.appliances.providers.registry import find_provider, server_provider
from controller.model.resources import Appliance, ApplianceSeed, Inventory, Resource
from controller.state.admission.usage import check_database_ports, check_job_maximum
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import PlacementConstraints, place
from controller.state.jobs.service import AppJobs
from controller.state.resources import records, reports
from controller.state.resources.inventory import InventoryStore, copy_inventory
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict
from hostd.types.limits import MIB, Resources


class DumpFallback:
    """The resource keeps its name, its attachments and its source, so whatever waits for the copy keeps waiting."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._admission = jobs.admission
        self._inventory = InventoryStore(store.raw)

    async def start(self, target: Resource, load_error: str) -> None:
        """Move a copy to a new server with a seed, unless it was removed. Raises the reason why that is impossible."""
        assert target.source is not None
        inventory = await self._inventory.read()
        source = records.find_resource(inventory, target.source.resource)
        origin = inventory.appliances[source.appliance]
        seed = await self._seed(target, origin, source.database.name)
        memory_bytes, volume_bytes = self._limits(inventory.appliances[target.appliance], origin)
        await self._check_memory(memory_bytes)
        app = await self._store.app(min(target.attachments, default=target.last_app_id))
        team_app_ids = await self._admission.team_app_ids(app)
        async with self._admission.changing_databases([app.id]) as check_quota:

            def move(current: Inventory) -> None:
                resource, before = current.resource(target.name), copy_inventory(current)
                if resource and resource.database == target.database:
                    server = records.add_appliance(
                        current,
                        target.provider,
                        memory_bytes=memory_bytes,
                        volume_bytes=volume_bytes,
                        extensions=current.appliances[resource.appliance].extensions,
                    )
                    _move(current, replace(resource, load_error=load_error), server, seed)
                    check_database_ports(before, current, team_app_ids)
                    check_quota(current)

            await self._inventory.update(move)

    async def _seed(self, target: Resource, origin: Appliance, database: str) -> ApplianceSeed:
        """A live copy becomes a restore of the newest state, for which the original first archives its last commits."""
        assert target.source is not None
        rollback = target.rollback
        if rollback and rollback.position:
            return ApplianceSeed(repository=rollback.repository, position=rollback.position, database=database)
        history = reports.current_history(origin, await self._inventory.status(origin.id))
        if target.source.is_from_backup:
            repository = target.source_repository or origin.repository
            return ApplianceSeed(repository=repository, target_at=target.source.target_at, database=database)
        if not history.backups:  # This includes a fork, whose files still hold what its mask has replaced.
            raise Conflict(f"{target.source.resource} has no backup")
        return ApplianceSeed(repository=origin.repository, database=database)

    def _limits(self, server: Appliance, origin: Appliance) -> tuple[int, int]:
        """Return the memory and disk of the server that was requested, or else limits that hold the original's data."""
        for appliance in (server, origin):
            if not appliance.is_shared:
                return appliance.memory_bytes, appliance.volume_bytes
        sizes_bytes = [host.info.memory_bytes for host in self._hosts.fleet.hosts.values() if host.info.memory_bytes]
        memory_bytes = records.default_memory_bytes(server_provider(origin.provider), min(sizes_bytes, default=0))
        return memory_bytes, origin.volume_bytes

    async def _check_memory(self, memory_bytes: int) -> None:
        limits = Resources(memory_bytes=memory_bytes)
        check_job_maximum("the server", await self._admission.job_maximum(), limits)
        if not place(PlacementConstraints(("", ""), claim_of((), (), limits)), self._hosts.fleet.hosts_by_load()):
            raise Conflict(f"no node has {memory_bytes // MIB} MiB of memory available")


def _move(inventory: Inventory, resource: Resource, server: Appliance, seed: ApplianceSeed) -> None:
    """Put a resource into a new server. A record of its own has the old database deleted."""
    database, old_server = resource.database, inventory.appliances[resource.appliance]
    discarded = Resource(name=database.name, provider=resource.provider, appliance=old_server.name, database=database)
    inventory.resources[discarded.name] = records.deleted(discarded)
    inventory.appliances[server.name] = replace(server, is_disposable=old_server.is_disposable)
    connections_max = find_provider(resource.provider).connections_max(is_shared=False)
    inventory.resources[resource.name] = replace(
        resource,
        appliance=server.name,
        database=replace(database, connections_max=connections_max),
        copy_start_error="",
    )
    records.seed_resource(inventory, resource.name, seed)
