"""Plan a rollback of code and data, restore the data beside the current one, and switch to both in one transaction.

Resource variables belong to the app and apply when a job starts. A rolling deployment would therefore start jobs of
the new code with the old data, and would return to the new code if the old one failed. The switch instead replaces the
current release, the formations and the variables at once. The scheduler follows all three through one watch.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.errors import NoHosts, ReleaseNotFound, ReleaseOutdated
from controller.model.formations import Formation
from controller.model.history import EntryKind
from controller.model.quotas import format_amount
from controller.model.releases import Release, inherited_values
from controller.model.resources import (
    ApplianceSeed,
    CopySource,
    Inventory,
    NewResource,
    Resource,
    RollbackCopy,
    format_time,
)
from controller.model.restore_points import (
    DatabasePoint,
    DatabaseRewind,
    DataRollbackPlan,
    NewDataRollback,
    RestorePoint,
)
from controller.state import history_records, rollout, validation
from controller.state.admission.usage import check_database_ports
from controller.state.deployments import DeploymentStore
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.jobs.service import AppJobs
from controller.state.rehearsals import code_ids
from controller.state.resources import archiving, records
from controller.state.resources.backup_stores import locate
from controller.state.resources.history_service import HistoryService
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.records import derived_name
from controller.state.resources.restore_plan import plan_database, serving
from controller.state.resources.service import add_resource
from controller.state.store import ControllerStore, event_put, outcome_put, require_lock
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from hostd import cluster_version
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME
from router.tables import SLEEP_STATES

SPARE_DISK_BYTES = 512 * MIB
"""The space that a restore needs for its WAL and the server's own files."""
_REPORT_TIMEOUT_S = 3.0
_BY_HAND_HINT = "restore a time with `flynn pg restore --at TIME`, or only the code with `flynn release rollback`"


@dataclass(frozen=True)
class _Restore:
    """The backups of `source` fill a copy that replaces `replaced`. The two differ after an earlier restore."""

    point: DatabasePoint
    source: Resource
    replaced: Resource


class DataRollbacks:
    """The steps of a rollback with data. The caller authorizes them. Each is safe to repeat."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self._inventory = InventoryStore(store.raw)
        self._history = HistoryService(store, hosts)

    # Planning

    async def plan(self, app: App, new: NewDataRollback) -> DataRollbackPlan:
        """Return what a rollback would do, or raise the reason why it cannot be done. Nothing is changed."""
        _check_base(app, new.base_id or app.release_id)
        if new.is_undo:
            return await self._plan_undo(app, new)
        points = list((await tables.RESTORE_POINTS.list(self._store.raw, f"{app.id}/")).complete().values())
        point, target = await self._choose(app, points, new)
        current, inventory = await self._store.release(app.id, app.release_id), await self._inventory.read()
        restores = _restores(inventory, app, point)
        await self._admitted_release(app, target, current, "plan")
        add_copies = await self._addition(app, inventory, restores, "dryrun")
        async with self._jobs.admission.changing_databases([app.id]) as check:
            add_copies(planned := await self._inventory.read())
            check(planned)
        earlier = [item for item in _not_undone(points) if item.base_id == point.base_id and item.number < point.number]
        return DataRollbackPlan(
            base_id=current.id,
            base_number=current.number,
            release_id=target.id,
            number=target.number,
            before_id=point.release_id,
            before_number=point.number,
            databases=tuple(
                DatabaseRewind(
                    resource=item.replaced.name,
                    variable=item.replaced.attachments[app.id],
                    since_at=item.point.position.created_at if item.point.position else 0,
                )
                for item in restores
            ),
            earlier_numbers=tuple(item.number for item in earlier),
            not_rewound=await self._not_rewound(app, inventory, [item.replaced for item in restores]),
        )

    async def _not_rewound(self, app: App, inventory: Inventory, replaced: Sequence[Resource]) -> tuple[str, ...]:
        others = [item for item in records.used_by(inventory, app.id) if item not in replaced]
        volumes = [item.name for item in (await self._store.volumes(app.id)).values()]
        return (
            *(f"the {item.provider} resource {item.name}" for item in others),
            *(f"the volume {name}" for name in sorted(volumes) if name != BUILD_CACHE_VOLUME),
        )

    async def _plan_undo(self, app: App, new: NewDataRollback) -> DataRollbackPlan:
        """Plan the return to what served just before the last switch of code and data, which may itself be an undo."""
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "--undo")
        await self._jobs.wait_for_hosts()
        backups, inventory = await self._history.read(app), await self._inventory.read()
        entries = backups.history.entries
        index = max((index for index, item in enumerate(entries) if item.kind == EntryKind.ROLLBACK), default=None)
        if index is None:
            raise NotFound(f"{app.name} has no rollback with data to undo", hint="see `flynn history`")
        rollback, (release_id, database_ids) = entries[index], serving(entries[:index])
        switched = list(takewhile(lambda item: item.kind == EntryKind.DATABASE, entries[index + 1 :]))
        pairs = [
            _kept_and_current(inventory, app, item.subject, database_ids.get(item.subject, "")) for item in switched
        ]
        if release_id not in backups.releases or not pairs:
            raise ReleaseNotFound("the release from before the rollback has been removed", hint=_BY_HAND_HINT)
        target, current = backups.releases[release_id], backups.releases[app.release_id]
        if new.release_id not in ("", target.id) or new.before not in ("", rollback.value):
            raise Invalid("an undo cannot return to another release", hint="name no release")
        await self._admitted_release(app, target, current, "plan")
        rolled_back = backups.releases.get(serving(entries[: index + len(switched) + 2])[0], current)
        return DataRollbackPlan(
            base_id=current.id,
            base_number=current.number,
            release_id=target.id,
            number=target.number,
            before_id=rollback.value,
            before_number=rolled_back.number,
            databases=tuple(
                DatabaseRewind(
                    resource=used.name, variable=used.attachments[app.id], since_at=rollback.at, kept_resource=kept.name
                )
                for kept, used in pairs
            ),
            not_rewound=await self._not_rewound(app, inventory, [used for _, used in pairs]),
        )

    async def _choose(
        self, app: App, points: Sequence[RestorePoint], new: NewDataRollback
    ) -> tuple[RestorePoint, Release]:
        """Return the newest point that fits the request, and the release to return to."""
        candidates = _not_undone(points)
        if new.before:
            before = await self._store.release(app.id, new.before)
            candidates = [point for point in points if point.release_id == before.id]
        if not candidates:
            subject = f"v{before.number} has no restore point" if new.before else f"{app.name} has no restore point"
            message = f"{subject}; one is recorded before a release command if the app uses PostgreSQL"
            raise NotFound(message, hint=_BY_HAND_HINT)
        releases = {release.id: release for release in await self._store.history(app.id)}
        if not new.release_id:
            if candidates[0].base_id not in releases:
                message = f"the release that was current before v{candidates[0].number} has been removed"
                raise ReleaseNotFound(message, hint="restore only the data with `flynn pg restore --at TIME`")
            return candidates[0], releases[candidates[0].base_id]
        target = await self._store.release(app.id, new.release_id)
        has_failed = target.id in releases and releases[target.id].outcome == "failed"
        for point in candidates:
            base = releases.get(point.base_id)
            if base and (base.id == target.id or (code_ids(base) == code_ids(target) and not has_failed)):
                return point, target
        raise NotFound(f"no restore point has data that the code of v{target.number} ran with", hint=_BY_HAND_HINT)

    async def _admitted_release(self, app: App, target: Release, current: Release, id: str) -> Release:
        """It needs no quota, because it runs at most the current processes, with their current limits."""
        release = rollout.rollback_release(app, target, current, id)
        values = inherited_values(release, current) or {}
        if keys := sorted({*(target.referenced_values or ())} - values.keys()):  # Only an endpoint may grant these.
            raise Conflict(
                f"v{target.number} refers to ${{{{{keys[0]}}}}}, which {app.name} no longer uses",
                hint="refer to it in a variable with `flynn env set` first",
            )
        release = replace(release, referenced_values=values or UNSET)
        validation.check_release(release, app)
        await self._jobs.admission.check_processes(app, release, list(release.processes))
        await AppVolumes(self._store, self._hosts).check_release(app, release)
        return replace(release, reason=f"{release.reason} with data")

    async def _check_backups(self, inventory: Inventory, restore: _Restore) -> None:
        """Refuse a point that the reported backups do not cover. The restore checks the archive itself."""
        point = restore.point
        assert point.position is not None
        backups = await self._history.database_backups(inventory, restore.source, clock.now_s())
        # The primary has dated the position and its backups, so no clocks are compared.
        backups = dataclasses.replace(backups, ready_at=0, unconfirmed_until_at=math.inf)
        part = plan_database(backups, max(point.position.created_at, point.backup_at + 1))
        hint = f"`flynn pg backups` shows the times that remain; {_BY_HAND_HINT}"
        if part.problem:
            subject = f"the restore point of {point.resource} from {format_time(point.position.created_at)}"
            raise Conflict(f"{subject} has expired: {part.problem}", hint=hint)
        location = await locate(self._store.raw, self._hosts, inventory, point.repository)
        location.check_readable(f"the backups of {point.resource}", hint)

    async def _check_space(self, inventory: Inventory, restores: Sequence[_Restore]) -> str:
        """Return the node with the most free space. Raises `Conflict` if the copies may not fit."""
        needed_bytes, bytes_by_server = SPARE_DISK_BYTES, dict[str, int]()
        for item in restores:
            needed_bytes += item.point.size_bytes
            if _stays_shared(inventory, item):  # It is restored into a job's temporary disk first, and then dumped.
                needed_bytes += item.point.size_bytes
                name = item.replaced.appliance
                bytes_by_server[name] = bytes_by_server.get(name, 0) + item.point.size_bytes
        for name, size_bytes in bytes_by_server.items():
            server = inventory.appliances[name]
            status = await self._inventory.status(server.id)
            if not status.has_primary:
                raise Conflict(f"the shared server {name} has no primary", hint="see `flynn pg info`, and try again")
            used_percent = max(member.volume_used_percent for member in status.members.values())
            if size_bytes > server.volume_bytes * (100 - used_percent) // 100:
                raise Conflict(
                    f"the shared server {name} has no room for a copy of {format_amount('disk_bytes', size_bytes)}",
                    hint="have a cluster admin enlarge it with `flynn resource resize NAME --disk SIZE`",
                )
        free_bytes = {}
        for host in self._hosts.fleet.hosts_by_load():
            if host.info.is_reachable and not host.info.is_draining:
                with suppress(KeyError, ServiceError):
                    report = await self._hosts.by_id[host.id].client.report(timeout_s=_REPORT_TIMEOUT_S)
                    free_bytes[host.id] = report.disk_free_bytes
        if not free_bytes:
            raise NoHosts("no node has reported its free disk space", hint="run `hostd status` on each node")
        if max(free_bytes.values()) < needed_bytes:
            raise Conflict(
                f"the restore needs {format_amount('disk_bytes', needed_bytes)} of disk space, which no node has",
                hint="free space with `hostd gc` or `flynn resource remove NAME --purge`, or add a node",
            )
        return max(free_bytes, key=free_bytes.__getitem__)

    # Restoring

    async def _addition(
        self, app: App, inventory: Inventory, restores: Sequence[_Restore], change_id: str
    ) -> Callable[[Inventory], None]:
        """Check that the restores can succeed, and return the function that adds their copies to an inventory."""
        await self._jobs.wait_for_hosts()
        for restore in restores:
            await self._check_backups(inventory, restore)
        host_id = await self._check_space(inventory, restores)
        team_app_ids = await self._jobs.admission.team_app_ids(app)

        def add_copies(current: Inventory) -> None:
            for item in restores:
                _add_copy(current, app, item, change_id, host_id)
            check_database_ports(inventory, current, team_app_ids)

        return add_copies

    async def _point(self, app: App, plan: DataRollbackPlan) -> RestorePoint:
        _check_base(app, plan.base_id)
        point = await tables.RESTORE_POINTS.get(self._store.raw, f"{app.id}/{plan.before_id}")
        if point is None:
            raise NotFound(f"the restore point of v{plan.before_number} has been removed", hint=_BY_HAND_HINT)
        return point

    async def restore(self, app: App, plan: DataRollbackPlan, change_id: str) -> list[str]:
        """Create the copies, unless they exist, and return their names. They are deleted if the change ends first."""
        if plan.is_undo:
            return await self._start_kept(app, plan)
        inventory, point = await self._inventory.read(), await self._point(app, plan)
        restores = _planned_restores(inventory, app, point, plan)
        names = [derived_name(item.replaced.name, "restored", change_id) for item in restores]
        if not any(_is_copy_of(inventory.resource(name), change_id) for name in names):
            add_copies = await self._addition(app, inventory, restores, change_id)
            async with self._jobs.admission.changing_databases([app.id]) as check:

                def add_within_quota(current: Inventory) -> None:
                    _planned_restores(current, app, point, plan)
                    add_copies(current)
                    check(current)

                await self._inventory.update(add_within_quota)
        return names

    async def _start_kept(self, app: App, plan: DataRollbackPlan) -> list[str]:
        """Attach the replaced databases as spare copies, so that their servers accept logins before the switch."""
        _check_base(app, plan.base_id)
        async with self._jobs.admission.changing_databases([app.id]) as check:

            def attach(inventory: Inventory) -> None:
                for kept, _ in _planned_pairs(inventory, app, plan):
                    inventory.resources[kept.name] = replace(
                        kept,
                        attachments=kept.attachments or {app.id: records.own_variable(kept.name)},
                        database=replace(kept.database, state="active"),
                        expires_in_s=0,
                    )
                    records.mark_spare(inventory, kept.name, app.id, is_spare=True)
                check(inventory)

            await self._inventory.update(attach)
        return [item.kept_resource or "" for item in plan.databases]

    # Switching

    async def secure(self, plan: DataRollbackPlan, names: Sequence[str]) -> None:
        """Raise `ResourceNotReady` unless the copies can be restored. Then try to archive the replaced data."""
        inventory = await self._inventory.read()
        for name in () if plan.is_undo else names:
            await archiving.require_restorable(self._store.raw, inventory, records.find_resource(inventory, name))
        for item in plan.databases:
            replaced = records.find_resource(inventory, item.resource)
            await archiving.archive_now(self._store.raw, inventory, replaced, archiving.ANSWER_TIMEOUT_S)

    async def has_switched(self, app_id: str, release_id: str) -> bool:
        """Return whether `switch` has been committed with this release."""
        return await self._store.raw.get(outcome_put(app_id, release_id).key) is not None

    async def switch(self, app: App, plan: DataRollbackPlan, change_id: str, release_id: str) -> None:
        """Make a copy of the plan's release current, together with the restored data.

        Raises:
            DeploymentInProgress: A deployment is in progress.
            ReleaseOutdated: The current release is no longer that of the plan.
        """
        store, deployments = self._store, DeploymentStore(self._store)
        point = None if plan.is_undo else await self._point(app, plan)
        target, base = await store.release(app.id, plan.release_id), await store.release(app.id, plan.base_id)
        release = await store.create_release(await self._admitted_release(app, target, base, release_id))

        async def exchange(inventory: Inventory) -> None:
            restores = _planned_restores(inventory, app, point, plan) if point else []
            pairs = [(_finished_copy(inventory, app.id, item.replaced, change_id), item.replaced) for item in restores]
            for incoming, replaced in pairs if point else _planned_pairs(inventory, app, plan):
                _exchange(inventory, app.id, incoming, replaced, change_id)

        async def write(transaction: Transaction) -> None:
            await require_lock(transaction, app.id, "")
            current, formations, guards = await deployments.read_for_planning(app.id, release.id)
            _check_base(current, plan.base_id)
            if not await transaction.exists(tables.RELEASES, f"{app.id}/{release.id}"):
                raise ReleaseNotFound(f"v{release.number} was removed before the switch", hint="repeat the command")
            await history_records.record(
                transaction, app.id, history_records.entry(EntryKind.ROLLBACK, value=plan.before_id)
            )
            await self._inventory.update_in(transaction, exchange)
            now_s, new = clock.now_s(), NewDeployment(release_id=release.id)
            deployment = rollout.plan(current, release, formations, new, id=release.id, now_s=now_s)
            # A finished deployment makes its release current, and removes the old formation.
            finished = replace(deployment, status="complete", finished_at=now_s)
            await deployments.record(transaction, current, finished, guards)
            formation = Formation(app_id=app.id, release_id=release.id, processes=finished.processes, updated_at=now_s)
            await transaction.put(tables.FORMATIONS, f"{app.id}/{release.id}", formation)
            transaction.delete(SLEEP_STATES, app.id)
            if stored := await transaction.get(tables.RESTORE_POINTS, name := f"{app.id}/{plan.before_id}"):
                undone_by = 0 if plan.is_undo and stored.undone_by else release.number
                await transaction.put(tables.RESTORE_POINTS, name, replace(stored, undone_by=undone_by))
            transaction.add(event_put("resource", app.id, plan.databases[0].resource))

        await transact(store.raw, write)


def _check_base(app: App, base_id: str) -> None:
    if app.release_id != base_id:
        message = f"{app.name} has been deployed since the rollback was planned"
        raise ReleaseOutdated(message, hint="repeat the command to see the new plan")


def _not_undone(points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the points, newest first, without those whose data an earlier rollback has replaced."""
    remaining = [item for item in points if not any(other.number <= item.number < other.undone_by for other in points)]
    return sorted(remaining, key=lambda point: -point.number)


def _restores(inventory: Inventory, app: App, point: RestorePoint) -> list[_Restore]:
    """Return what to restore. Raises `Conflict` unless every database of the point that the app uses can be."""
    restores: list[_Restore] = []
    used = records.used_by(inventory, app.id)
    by_database = {(item.appliance, item.database.name): item for item in inventory.resources.values()}
    for item in point.databases:
        source = by_database.get((item.appliance, item.database))
        replaced = source if source in used else records.attached_as(inventory, app.id, item.variable)
        if replaced is None or any(replaced == other.replaced for other in restores):
            continue
        if not item.position:
            message = f"no restore point of {item.resource} was recorded before v{point.number}: {item.error}"
            raise Conflict(message, hint=_BY_HAND_HINT)
        if source is None:
            inventory.complete()  # An unreadable record may be the source.
        if source is None or not records.is_visible(source) or source.provider != replaced.provider:
            message = f"the restore point of {item.resource} has expired, because that database was deleted or replaced"
            raise Conflict(message, hint=_BY_HAND_HINT)
        _check_unshared(app, replaced, source)
        restores.append(_Restore(item, source, replaced))
    if not restores:
        message = f"{app.name} no longer uses a database that it had before v{point.number}"
        raise Invalid(message, hint="roll back only the code with `flynn release rollback`")
    return restores


def _check_unshared(app: App, *resources: Resource) -> None:
    for resource in resources:
        if list(resource.attachments or [resource.last_app_id]) != [app.id]:
            raise Conflict(
                f"other apps use {resource.name}, and they would lose its newer data too",
                hint=f"remove it from those that `flynn resource info {resource.name}` lists; or {_BY_HAND_HINT}",
            )


def _kept_and_current(inventory: Inventory, app: App, variable: str, kept_id: str) -> tuple[Resource, Resource]:
    """Return the database that a rollback has replaced in a variable, and the one that is there now."""
    visible = filter(records.is_visible, inventory.resources.values())
    kept = next((item for item in visible if records.database_id(item) == kept_id), None)
    current = records.attached_as(inventory, app.id, variable)
    if kept is None:
        inventory.complete()
        raise Conflict(f"the data that the rollback replaced in {variable} has been deleted", hint=_BY_HAND_HINT)
    if current is None or current.provider != kept.provider or kept in records.used_by(inventory, app.id):
        hint = "roll back the code with `flynn release rollback`, and switch with `flynn resource attach --force`"
        raise Conflict(f"{variable} or {kept.name} has been attached differently since the rollback", hint=hint)
    _check_unshared(app, kept, current)
    return kept, current


def _planned_pairs(inventory: Inventory, app: App, plan: DataRollbackPlan) -> list[tuple[Resource, Resource]]:
    kept = (records.find_resource(inventory, item.kept_resource or "") for item in plan.databases)
    return [
        _kept_and_current(inventory, app, item.variable, records.database_id(resource))
        for item, resource in zip(plan.databases, kept, strict=True)
    ]


def _planned_restores(inventory: Inventory, app: App, point: RestorePoint, plan: DataRollbackPlan) -> list[_Restore]:
    restores = _restores(inventory, app, point)
    found = [(item.replaced.name, item.replaced.attachments[app.id]) for item in restores]
    if found != [(item.resource, item.variable) for item in plan.databases]:
        message = f"the resources of {app.name} have changed since the rollback was planned"
        raise Conflict(message, hint="repeat the command to see the new plan")
    return restores


def _stays_shared(inventory: Inventory, restore: _Restore) -> bool:
    return all(inventory.appliances[item.appliance].is_shared for item in (restore.source, restore.replaced))


def _is_copy_of(resource: Resource | None, change_id: str) -> bool:
    return bool(resource and resource.rollback and resource.rollback.change_id == change_id)


def _add_copy(inventory: Inventory, app: App, restore: _Restore, change_id: str, host_id: str) -> None:
    """Add a spare copy on the same shared server, or on a new one with the limits of the server that it replaces."""
    point, server = restore.point, inventory.appliances[restore.replaced.appliance]
    assert point.position is not None
    is_shared = _stays_shared(inventory, restore)
    limits = inventory.appliances[restore.source.appliance] if server.is_shared else server
    new = NewResource(
        provider=server.provider,
        name=derived_name(restore.replaced.name, "restored", change_id),
        is_dedicated=not is_shared,
        memory_bytes=limits.memory_bytes,
        volume_bytes=limits.volume_bytes,
        source=CopySource(resource=restore.source.name, is_from_backup=True),
        extensions=server.extensions,
    )
    name = add_resource(inventory, app, new, inventory.appliances.keys() - {server.name}, math.inf)
    marker = RollbackCopy(change_id=change_id, repository=point.repository, position=point.position)
    inventory.resources[name] = replace(inventory.resources[name], rollback=marker)
    records.mark_spare(inventory, name, app.id, is_spare=True)
    if not is_shared:
        seed = ApplianceSeed(repository=point.repository, position=point.position, database=point.database)
        records.seed_resource(inventory, name, seed, host_id)


def _finished_copy(inventory: Inventory, app_id: str, replaced: Resource, change_id: str) -> Resource:
    copy = inventory.resources.get(derived_name(replaced.name, "restored", change_id))
    if copy is None or not _is_copy_of(copy, change_id) or copy.source or app_id not in copy.attachments:
        raise Conflict(f"the restored copy of {replaced.name} has been removed", hint="repeat the command")
    return copy


def _exchange(inventory: Inventory, app_id: str, copy: Resource, replaced: Resource, change_id: str) -> None:
    """Give the copy the name and the variable of `replaced`, because configuration files refer to both."""
    del inventory.resources[copy.name]
    old_name = derived_name(replaced.name, "replaced", change_id)
    if inventory.resource(old_name):
        raise Conflict(f"resource {old_name} exists", hint="repeat the command")
    inventory.resources[old_name] = records.detached(replace(replaced, name=old_name, is_spare_for=UNSET), app_id)
    inventory.resources[replaced.name] = replace(
        copy,
        name=replaced.name,
        attachments=replaced.attachments,
        is_spare_for=replaced.is_spare_for,
        review_app_id=replaced.review_app_id,
        rollback=UNSET,
    )
    new_names = {replaced.name: old_name, copy.name: replaced.name}
    for name, other in inventory.resources.items():  # An unfinished copy keeps its source.
        if other.source and other.source.resource in new_names:
            source = replace(other.source, resource=new_names[other.source.resource])
            inventory.resources[name] = replace(other, source=source)
