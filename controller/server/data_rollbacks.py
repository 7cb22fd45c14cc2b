"""Plan a rollback of code and data, restore the data beside the current one, and switch to both in one transaction.

Resource variables belong to the app and apply when a job starts. A rolling deployment would therefore start jobs of
the new code with the old data, and would return to the new code if the old one failed. The switch instead replaces the
current release, the formations and the variables at once. The scheduler follows all three through one watch.

A rollback affects the apps of its restore point, and all other users of the databases that it replaces. If these are
several, the caller stops them before the switch and starts them afterwards (`controller.state.stopped_apps`). Otherwise
one app could still be writing to the old data while another already writes to the copy. It also keeps their formations
out of the transaction, whose size is limited.

A restore to a time is a rollback in which every app keeps its code. Its copies come from
`controller.server.time_restores` instead of a restore point. Its switch and its undo are the same.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.errors import NoHosts, ReleaseNotFound, ReleaseOutdated
from controller.model.history import EntryKind, HistoryEntry
from controller.model.projects import is_source_app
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
    AppRewind,
    DatabasePoint,
    DatabaseRewind,
    DataRollbackPlan,
    NewDataRollback,
    RestorePoint,
    completed_points,
    next_rank,
)
from controller.server.restore_points import kept_migrations_of
from controller.server.time_restores import TimeRestores
from controller.state import history_records, rollout, stopped_apps, validation
from controller.state.admission.usage import check_database_ports
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.jobs.service import AppJobs
from controller.state.projects import project_members
from controller.state.rehearsals import code_ids
from controller.state.resources import archiving, records
from controller.state.resources.backup_stores import locate
from controller.state.resources.history_service import HistoryService
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.records import derived_name
from controller.state.resources.restore_plan import plan_database, serving
from controller.state.resources.service import add_resource
from controller.state.store import ControllerStore, event_put, outcome_put, require_app, require_lock
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from hostd import cluster_version
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME

SPARE_DISK_BYTES = 512 * MIB
"""The space that a restore needs for its WAL and the server's own files."""
SWITCHED_MAX = 40
"""How many apps and databases one rollback can switch together. Each takes three of a transaction's 128 operations."""
_REPORT_TIMEOUT_S = 3.0
_BY_HAND_HINT = "restore a time with `flynn pg restore --at TIME`, or only the code with `flynn release rollback`"

AccessCheck = Callable[[App], Awaitable[None]]
"""Raises `Forbidden` unless the caller may roll back the data of an app."""


@dataclass(frozen=True)
class _Restore:
    """The backups of `source` fill a copy that replaces `replaced`. The two differ after an earlier restore."""

    point: DatabasePoint
    source: Resource
    replaced: Resource


@dataclass(frozen=True)
class _LastSwitch:
    """An app's part in a rollback, from its history.

    Attributes:
        old_release_id, new_release_id: The releases that served just before and just after it.
        old_database_ids: By variable, the databases that it has replaced.
    """

    entry: HistoryEntry
    old_release_id: str
    new_release_id: str
    old_database_ids: dict[str, str]


class DataRollbacks:
    """The steps of a rollback with data. The caller authorizes them. Each is safe to repeat."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self._inventory = InventoryStore(store.raw)
        self._history = HistoryService(store, hosts)
        self._time_restores = TimeRestores(store, hosts, jobs)

    # Planning

    async def plan(self, app: App, new: NewDataRollback, check_access: AccessCheck) -> DataRollbackPlan:
        """Return what a rollback would do, or raise the reason why it cannot be done. Nothing is changed."""
        _check_request(new)
        if is_source_app(app):
            app, new = await self._for_service(app, new, check_access)
        _check_base(app, new.base_id or app.release_id)
        if new.is_undo:
            plan = await self._plan_undo(app, new, check_access)
        elif new.target_at:
            plan = await self._plan_time(app, new.target_at, new.resource or "", check_access)
        else:
            plan = await self._plan_rollback(app, new, check_access)
        if plan.other_apps:
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_2, "a rollback of several apps")
        if len(plan.app_ids) + len(plan.databases) > SWITCHED_MAX:
            counts = f"{len(plan.app_ids)} apps and {len(plan.databases)} databases"
            message = f"the rollback affects {counts}, and at most {SWITCHED_MAX} of these can switch together"
            raise Conflict(message, hint=_BY_HAND_HINT)
        return plan

    async def accessible_apps(self, check_access: AccessCheck, app_ids: Iterable[str]) -> dict[str, App]:
        """Return those of these apps that exist or are in the trash, by ID.

        Call this before anything else reveals an app, because the caller may not even know its name.
        """
        apps = {}
        for app_id in dict.fromkeys(app_ids):
            deleted = await tables.TRASH.get(self._store.raw, app_id)
            app = deleted.app if deleted else await tables.APPS.get(self._store.raw, app_id)
            if app is None:
                continue
            await check_access(app)
            apps[app.id] = app
        return apps

    async def _for_service(
        self, source_app: App, new: NewDataRollback, check_access: AccessCheck
    ) -> tuple[App, NewDataRollback]:
        """Return the app and the request that stand in for those of a source app, which has neither code nor data."""
        members = await project_members(self._store, source_app)
        apps = await self.accessible_apps(check_access, (item.id for item in members if not is_source_app(item)))
        if new.is_undo:
            switches = [
                (item.at, app_id) for app_id in apps for item in await self._entries(app_id, EntryKind.ROLLBACK)
            ]
            if not switches:
                raise NotFound(f"{source_app.name} has no rollback with data to undo", hint="see `flynn history`")
            _, app_id = max(switches)
            return apps[app_id], new
        if new.target_at:
            inventory = await self._inventory.read()
            users = (item for item in apps.values() if records.used_by(inventory, item.id))
            return next(users, source_app), new
        all_points = completed_points((await tables.RESTORE_POINTS.list(self._store.raw)).readable)
        points = [point for point in all_points if point.bases.keys() & apps]
        if new.before:
            points = [point for point in points if new.before in (point.id, *point.releases.values())]
        else:
            points = _not_undone(points)
        if not points:
            raise _no_restore_point(source_app.name)
        app_id = next(app_id for app_id in points[0].bases if app_id in apps)
        return apps[app_id], replace(new, before=points[0].id)

    async def _entries(self, app_id: str, kind: EntryKind) -> list[HistoryEntry]:
        history = await tables.HISTORIES.get(self._store.raw, app_id)
        return [item for item in history.entries if item.kind == kind] if history else []

    async def _plan_time(self, app: App, target_at: float, name: str, check_access: AccessCheck) -> DataRollbackPlan:
        """Plan the return of the databases of an app's project to a time, or only that of the database `name`."""
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_2, "a restore to a time")
        member_ids = [item.id for item in await project_members(self._store, app)]
        members = await self.accessible_apps(check_access, [app.id, *member_ids])
        inventory = await self._inventory.read()
        databases, left_out = await self._time_restores.plan(inventory, list(members.values()), target_at, name)
        replaced = [inventory.resources[item.resource] for item in databases]
        user_ids = [app_id for resource in replaced for app_id in resource.attachments]
        apps = {app.id: app} | await self.accessible_apps(check_access, user_ids)

        rewinds = []
        for rewind in await self._rewinds(apps, {}, user_ids):
            migrations = await self._entries(rewind.app_id, EntryKind.MIGRATION_START)
            rewinds.append(replace(rewind, loses_migration=any(item.at > target_at for item in migrations)))
        not_rewound = await self._not_rewound((members | apps).values(), inventory, replaced)
        plan = _new_plan(rewinds, before_id="", before_number=0, databases=databases, not_rewound=not_rewound)
        plan = replace(plan, target_at=target_at, left_out=tuple(left_out))

        add_copies = await self._time_restores.addition(plan, "dryrun")
        async with self._jobs.admission.changing_databases(plan.app_ids) as check:
            add_copies(planned := await self._inventory.read())
            check(planned)
        return plan

    async def _plan_rollback(self, app: App, new: NewDataRollback, check_access: AccessCheck) -> DataRollbackPlan:
        inventory = await self._inventory.read()
        points = await self._points_for(app, inventory)
        releases = {release.id: release for release in await self._store.history(app.id)}
        point, target_id = await self._choose(app, points, releases, new)
        members = await self.accessible_apps(check_access, point.bases)
        restores = _restores(inventory, point)
        replaced = [item.replaced for item in restores]
        user_ids = [app_id for resource in replaced for app_id in resource.attachments]
        apps = {app.id: app} | members | await self.accessible_apps(check_access, user_ids)

        target_ids = point.bases | {app.id: target_id} if app.id in members else point.bases
        rewinds = await self._rewinds(apps, target_ids, user_ids)
        later_ids = {app_id for item in _not_undone(points) if item.rank > point.rank for app_id in item.bases}
        rewinds = [replace(item, loses_migration=item.keeps_code and item.app_id in later_ids) for item in rewinds]
        app_ids = [item.app_id for item in rewinds]
        add_copies = await self._addition(app_ids, inventory, restores, "dryrun")
        async with self._jobs.admission.changing_databases(app_ids) as check:
            add_copies(planned := await self._inventory.read())
            check(planned)

        before = releases.get(point.releases.get(app.id, ""))
        return _new_plan(
            rewinds,
            before_id=point.id,
            before_number=before.number if before else point.number,
            databases=[
                DatabaseRewind(
                    resource=item.replaced.name,
                    variable=item.replaced.attachments[_first_user(item.replaced, app_ids)],
                    since_at=item.point.position.created_at if item.point.position else 0,
                )
                for item in restores
            ],
            not_rewound=await self._not_rewound(apps.values(), inventory, replaced),
            earlier_numbers=_earlier_numbers(app, point, points, releases),
        )

    async def _points_for(self, app: App, inventory: Inventory) -> list[RestorePoint]:
        """Return the points that have an app as a member, or that would rewind one of its databases. Newest first."""
        used = records.used_by(inventory, app.id)
        stored = await tables.RESTORE_POINTS.list(self._store.raw)
        sharing_ids = {app.id, *(app_id for resource in used for app_id in resource.attachments)}
        for name, error in stored.unreadable.items():
            if tables.RESTORE_POINTS.owner_id(name) in sharing_ids:  # It may be the newest point.
                raise error

        def is_for_app(point: RestorePoint) -> bool:
            if sharing_ids.isdisjoint(point.bases):
                return False
            return app.id in point.bases or any(_replaced(inventory, point, item) in used for item in point.databases)

        return list(filter(is_for_app, completed_points(stored.readable)))

    async def _choose(
        self, app: App, points: Sequence[RestorePoint], releases: Mapping[str, Release], new: NewDataRollback
    ) -> tuple[RestorePoint, str]:
        """Return the newest point that fits the request, and the ID of the release that the app returns to."""
        subject = app.name
        candidates = [point for point in points if point.id == new.before] if new.before else _not_undone(points)
        if new.before and not candidates:
            before = await self._store.release(app.id, new.before)
            subject = f"v{before.number}"
            candidates = [point for point in points if point.releases.get(app.id) == before.id]
        if not candidates:
            raise _no_restore_point(subject)
        if not new.release_id:
            return candidates[0], candidates[0].bases.get(app.id, app.release_id)
        target = await self._store.release(app.id, new.release_id)
        has_failed = target.id in releases and releases[target.id].outcome == "failed"
        for point in candidates:
            if app.id not in point.bases and target.id == app.release_id:  # It only shares a database.
                return point, target.id
            base = releases.get(point.bases.get(app.id, ""))
            if base and (base.id == target.id or (code_ids(base) == code_ids(target) and not has_failed)):
                return point, target.id
        raise NotFound(f"no restore point has data that the code of v{target.number} ran with", hint=_BY_HAND_HINT)

    async def _rewinds(
        self, apps: Mapping[str, App], target_ids: Mapping[str, str], user_ids: Collection[str]
    ) -> list[AppRewind]:
        """Return what happens to each affected app. The first of `apps` is that of the request, and always counts.

        `target_ids` has the releases to return to, by app ID. `user_ids` are the apps whose databases are replaced.
        """
        rewinds: list[AppRewind] = []
        for app in apps.values():
            must_restart = not rewinds or app.id in user_ids
            if await tables.TRASH.get(self._store.raw, app.id) or not await self._store.is_deployed(app):
                if must_restart:
                    rewinds.append(AppRewind(app_id=app.id, name=app.name, keeps_code=True))
                continue
            current = await self._store.release(app.id, app.release_id)
            try:
                target = await self._store.confirmed_release(app.id, target_ids.get(app.id, current.id))
            except ReleaseNotFound:
                hint = "restore only the data with `flynn pg restore --at TIME`"
                raise ReleaseNotFound(f"the release that {app.name} would return to was removed", hint=hint) from None
            release = await self._admitted_release(app, target, current, "plan")
            if must_restart or _what_runs(release) != _what_runs(current):
                rewind = AppRewind(
                    app_id=app.id,
                    name=app.name,
                    base_id=current.id,
                    base_number=current.number,
                    release_id=target.id,
                    number=target.number,
                    keeps_code=app.id not in target_ids,
                )
                rewinds.append(rewind)
        return rewinds

    async def _not_rewound(
        self, apps: Collection[App], inventory: Inventory, replaced: Sequence[Resource]
    ) -> list[str]:
        """Describe the apps' other data. A database that runs from a compose image appears as its app's volume."""
        resources: list[str] = []
        volumes: list[str] = []
        for app in apps:
            kept = (item for item in records.used_by(inventory, app.id) if item not in replaced)
            resources += (f"the {item.provider} resource {item.name}" for item in kept)
            names = {item.name for item in (await self._store.volumes(app.id)).values()} - {BUILD_CACHE_VOLUME}
            owner = f" of {app.name}" if len(apps) > 1 else ""
            volumes += (f"the volume {name}{owner}" for name in sorted(names))
        return [*dict.fromkeys(resources), *volumes]

    async def _plan_undo(self, app: App, new: NewDataRollback, check_access: AccessCheck) -> DataRollbackPlan:
        """Plan the return to what served just before the last switch of code and data, which may itself be an undo."""
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "--undo")
        await self._jobs.wait_for_hosts()
        switches = await self._last_switches(app)
        apps = await self.accessible_apps(check_access, switches)
        returning = {app_id: item for app_id, item in switches.items() if item.entry.value or not item.entry.subject}
        point_id = max((item.entry.value for item in returning.values()), default="")
        inventory = await self._inventory.read()
        kept_by_name = {}  # By the name of the resource that has replaced it.
        for app_id in apps:
            for variable, kept_id in switches[app_id].old_database_ids.items():
                current = records.attached_as(inventory, app_id, variable)
                if current is None:
                    raise _attached_differently(variable)
                kept_by_name[current.name] = _kept(inventory, current, kept_id, variable)
        if not kept_by_name:
            raise NotFound("no app uses the databases that the rollback has restored", hint=_BY_HAND_HINT)
        if len({kept.name for kept in kept_by_name.values()}) < len(kept_by_name):
            raise _attached_differently("a shared database")
        replaced = [inventory.resources[name] for name in kept_by_name]
        user_ids = [app_id for resource in replaced for app_id in resource.attachments]
        point = await self._find_point(point_id, switches)
        apps |= await self.accessible_apps(check_access, [*user_ids, *(point.bases if point else ())])

        target_ids = {app_id: item.old_release_id for app_id, item in returning.items()}
        rewinds = await self._rewinds(apps, target_ids, user_ids)
        if new.release_id not in ("", rewinds[0].release_id) or new.before not in ("", point_id):
            raise Invalid("an undo cannot return to another release", hint="name no release")
        app_ids = [item.app_id for item in rewinds]
        rolled_back = await tables.RELEASES.get(self._store.raw, f"{app.id}/{switches[app.id].new_release_id}")
        return _new_plan(
            rewinds,
            before_id=point_id,
            before_number=rolled_back.number if rolled_back else rewinds[0].base_number,
            databases=[
                DatabaseRewind(
                    resource=item.name,
                    variable=item.attachments[_first_user(item, app_ids)],
                    since_at=switches[app.id].entry.at,
                    kept_resource=kept_by_name[item.name].name,
                )
                for item in replaced
            ],
            not_rewound=await self._not_rewound(apps.values(), inventory, replaced),
        )

    async def _last_switches(self, app: App) -> dict[str, _LastSwitch]:
        """Return, by app ID and beginning with `app`, each app's part in the last rollback that has affected it."""
        entries = (await self._history.read(app)).history.entries
        last = next((item for item in reversed(entries) if item.kind == EntryKind.ROLLBACK), None)
        if last is None:
            raise NotFound(f"{app.name} has no rollback with data to undo", hint="see `flynn history`")
        switches = {app.id: _last_switch(entries, last.subject)}
        if not last.subject:
            return switches
        for app_id, stored in (await tables.HISTORIES.list(self._store.raw)).readable.items():
            has_switched = any(_is_rollback(item, last.subject) for item in stored.entries)
            if has_switched and app_id != app.id and (other := await tables.APPS.get(self._store.raw, app_id)):
                switches[app_id] = _last_switch((await self._history.read(other)).history.entries, last.subject)
        return switches

    async def _find_point(self, point_id: str, app_ids: Collection[str]) -> RestorePoint | None:
        """Return a point of these apps. Its ID alone is not unique, because a client can choose a release's ID."""
        points = completed_points((await tables.RESTORE_POINTS.list(self._store.raw)).readable)
        return next((item for item in points if item.id == point_id and item.bases.keys() & app_ids), None)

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
        return replace(release, reason=f"{release.reason} with data", is_data_rollback=True)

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
        self, app_ids: Sequence[str], inventory: Inventory, restores: Sequence[_Restore], change_id: str
    ) -> Callable[[Inventory], None]:
        """Check that the restores can succeed, and return the function that adds their copies to an inventory."""
        await self._jobs.wait_for_hosts()
        for restore in restores:
            await self._check_backups(inventory, restore)
        host_id = await self._check_space(inventory, restores)
        # Until the switch, each copy belongs to one of the apps that will use it.
        owners = [await self._store.app(_first_user(item.replaced, app_ids)) for item in restores]
        teams = [await self._jobs.admission.team_app_ids(owner) for owner in owners]

        def add_copies(current: Inventory) -> None:
            for item, owner in zip(restores, owners, strict=True):
                _add_copy(current, owner, item, change_id, host_id)
            for team_app_ids in teams:
                check_database_ports(inventory, current, team_app_ids)

        return add_copies

    async def _point(self, plan: DataRollbackPlan) -> RestorePoint:
        point = await self._find_point(plan.before_id, plan.app_ids)
        if point is None:
            raise NotFound(f"the restore point of v{plan.before_number} has been removed", hint=_BY_HAND_HINT)
        return point

    async def check_bases(self, plan: DataRollbackPlan) -> None:
        """Raise `ReleaseOutdated` if an app has been deployed, or restored from the trash, since the plan was made."""
        for item in plan.apps or ():
            app = await tables.APPS.get(self._store.raw, item.app_id)
            if app and (item.base_id or await self._store.is_deployed(app)):
                _check_base(app, item.base_id)

    async def restore(self, plan: DataRollbackPlan, change_id: str) -> list[str]:
        """Create the copies, unless they exist, and return their names. They are deleted if the change ends first."""
        await self.check_bases(plan)
        if plan.is_undo:
            return await self._start_kept(plan)
        inventory = await self._inventory.read()
        point = None if plan.target_at else await self._point(plan)
        _planned_replaced(inventory, point, plan)
        names = [derived_name(item.resource, "restored", change_id) for item in plan.databases]
        if not any(_is_copy_of(inventory.resource(name), change_id) for name in names):
            if point:
                restores = _restores(inventory, point)
                add_copies = await self._addition(plan.app_ids, inventory, restores, change_id)
            else:
                add_copies = await self._time_restores.addition(plan, change_id)
            async with self._jobs.admission.changing_databases(plan.app_ids) as check:

                def add_within_quota(current: Inventory) -> None:
                    _planned_replaced(current, point, plan)
                    add_copies(current)
                    check(current)

                await self._inventory.update(add_within_quota)
        return names

    async def _start_kept(self, plan: DataRollbackPlan) -> list[str]:
        """Attach the replaced databases as spare copies, so that their servers accept logins before the switch."""
        async with self._jobs.admission.changing_databases(plan.app_ids) as check:

            def attach(inventory: Inventory) -> None:
                for kept, current in _planned_pairs(inventory, plan):
                    app_id = _first_user(current, plan.app_ids)
                    inventory.resources[kept.name] = replace(
                        kept,
                        attachments=kept.attachments or {app_id: records.own_variable(kept.name)},
                        database=replace(kept.database, state="active"),
                        expires_in_s=0,
                    )
                    records.mark_spare(inventory, kept.name, app_id, is_spare=True)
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

    async def has_switched(self, release_ids: Mapping[str, str]) -> bool:
        """Return whether `switch` has been committed with these releases."""
        for app_id, release_id in release_ids.items():
            app = await tables.APPS.get(self._store.raw, app_id)
            if (app and app.release_id == release_id) or await self._store.raw.get(outcome_put(app_id, release_id).key):
                return True
        return False

    async def create_releases(self, plan: DataRollbackPlan, release_ids: Mapping[str, str]) -> dict[str, Release]:
        """Create a copy of the release that each app returns to or keeps. Both mappings are by app ID."""
        releases = {}
        for item in plan.deployed_apps:
            app = await self._store.app(item.app_id)
            target = await self._store.release(app.id, item.release_id)
            base = await self._store.release(app.id, item.base_id)
            release = await self._admitted_release(app, target, base, release_ids[app.id])
            if plan.target_at:
                release = replace(release, reason=f"restore the data to {format_time(plan.target_at)}")
            releases[app.id] = await self._store.create_release(release)
        return releases

    async def switch(self, plan: DataRollbackPlan, change_id: str, releases: Mapping[str, Release]) -> None:
        """Make the results of `create_releases` current, together with the restored data.

        Raises:
            DeploymentInProgress: A deployment is in progress.
            ReleaseOutdated: A current release is no longer that of the plan.
        """
        if plan.is_undo:
            point = await self._find_point(plan.before_id, plan.app_ids)
        else:
            point = None if plan.target_at else await self._point(plan)

        async def exchange(inventory: Inventory) -> None:
            if plan.is_undo:
                pairs = _planned_pairs(inventory, plan)
            else:
                resources = _planned_replaced(inventory, point, plan)
                pairs = [(_finished_copy(inventory, item, change_id), item) for item in resources]
            for incoming, replaced in pairs:
                _exchange(inventory, _first_user(replaced, plan.app_ids), incoming, replaced, change_id)

        async def write(transaction: Transaction) -> None:
            await self.check_bases(plan)
            # An app's history needs its entries in this order: the rollback, the databases, the release.
            for item in plan.apps or ():
                # An undo finds everything that switched together by this subject, which is the ID of the change.
                # An entry without one has its older meaning: a single app that has also returned to earlier code.
                subject = change_id if plan.other_apps or plan.keeps_code else ""
                entry = history_records.entry(EntryKind.ROLLBACK, subject, "" if item.keeps_code else plan.before_id)
                await history_records.record(transaction, item.app_id, entry)
            await self._inventory.update_in(transaction, exchange)
            for item in plan.deployed_apps:
                await self._make_current(transaction, item, releases[item.app_id], is_stopped=bool(plan.other_apps))
            if point:
                await self._mark_undone(transaction, plan, point, max(item.number for item in releases.values()))
            transaction.add(event_put("resource", plan.app_ids[0], plan.databases[0].resource))

        await transact(self._store.raw, write)

    async def _make_current(
        self, transaction: Transaction, rewind: AppRewind, release: Release, *, is_stopped: bool
    ) -> None:
        app = await require_app(transaction, rewind.app_id)
        _check_base(app, rewind.base_id)
        # The transaction has no room to guard these two records for many apps. For a stopped app they matter less,
        # because it has no jobs for a deployment to replace, and its start checks them again.
        checks = Transaction(self._store.raw) if is_stopped else transaction
        await require_lock(checks, app.id, "")
        if not await checks.exists(tables.RELEASES, f"{app.id}/{release.id}"):
            message = f"v{release.number} of {app.name} was removed before the switch"
            raise ReleaseNotFound(message, hint="repeat the command")
        if is_stopped:
            await history_records.put_app(transaction, app, replace(app, release_id=release.id))
        else:
            counts = await stopped_apps.current_counts(transaction, app)
            await stopped_apps.replace_release(self._store, transaction, app, release, counts)

    async def _mark_undone(
        self, transaction: Transaction, plan: DataRollbackPlan, point: RestorePoint, release_number: int
    ) -> None:
        """Record that the data has returned to a point, or that an undo has left it again."""
        stored = await transaction.get(tables.RESTORE_POINTS, point.record_name)
        if stored is None:
            return
        if plan.is_undo and stored.undone_by:
            await transaction.put(tables.RESTORE_POINTS, point.record_name, replace(stored, undone_by=0))
            return
        points = completed_points((await tables.RESTORE_POINTS.list(self._store.raw)).readable)
        undone_by = next_rank((item for item in points if item.bases.keys() & plan.app_ids), release_number)
        await transaction.put(tables.RESTORE_POINTS, point.record_name, replace(stored, undone_by=undone_by))
        for name, kept in (await kept_migrations_of(self._store.raw, point.bases)).items():
            is_earlier_migration = 0 < kept.point_rank < point.rank
            if not is_earlier_migration:
                transaction.delete(tables.KEPT_MIGRATIONS, name)


def _new_plan(
    rewinds: Sequence[AppRewind],
    *,
    before_id: str,
    before_number: int,
    databases: Sequence[DatabaseRewind],
    not_rewound: Sequence[str],
    earlier_numbers: Sequence[int] = (),
) -> DataRollbackPlan:
    own = rewinds[0]
    if not any(item.release_id for item in rewinds):
        raise Conflict("none of the apps that use these databases has code", hint=_BY_HAND_HINT)
    return DataRollbackPlan(
        base_id=own.base_id,
        base_number=own.base_number,
        release_id=own.release_id,
        number=own.number,
        before_id=before_id,
        before_number=before_number,
        databases=tuple(databases),
        earlier_numbers=tuple(earlier_numbers),
        not_rewound=tuple(not_rewound),
        apps=tuple(rewinds),
    )


def _check_request(new: NewDataRollback) -> None:
    if new.target_at is not UNSET and (not new.target_at or new.is_undo or new.before or new.release_id):
        raise Invalid("a restore to a time needs that time, and cannot name a release or be an undo")
    if new.resource and not new.target_at:
        raise Invalid("only a restore to a time can be limited to one database", hint="omit the resource")


def _no_restore_point(subject: str) -> NotFound:
    message = f"{subject} has no restore point; one is recorded before a migration if the app uses PostgreSQL"
    return NotFound(message, hint=_BY_HAND_HINT)


def _what_runs(release: Release) -> tuple[object, ...]:
    return release.artifact_ids, release.env, release.processes


def _first_user(resource: Resource, app_ids: Sequence[str]) -> str:
    return next(app_id for app_id in app_ids if app_id in resource.attachments)


def _check_base(app: App, base_id: str) -> None:
    if app.release_id != base_id:
        message = f"{app.name} has been deployed since the rollback was planned"
        raise ReleaseOutdated(message, hint="repeat the command to see the new plan")


def _not_undone(points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the points without those whose data an earlier rollback has replaced."""

    def undoes(rolled_back: RestorePoint, point: RestorePoint) -> bool:
        names = {item.resource for item in rolled_back.databases}
        shares_database = any(item.resource in names for item in point.databases)
        shares_app = bool(rolled_back.bases.keys() & point.bases)
        return (shares_database or shares_app) and rolled_back.rank <= point.rank < rolled_back.undone_by

    rolled_back_points = [point for point in points if point.undone_by]
    return [point for point in points if not any(undoes(other, point) for other in rolled_back_points)]


def _earlier_numbers(
    app: App, point: RestorePoint, points: Sequence[RestorePoint], releases: Mapping[str, Release]
) -> list[int]:
    """Return the app's releases whose migrations ran before that of `point`, while the app had the same code.

    The bases are compared by their code, because a failed deploy returns to a copy of its base.
    """
    base = releases.get(point.bases.get(app.id, ""))
    numbers = []
    for earlier in _not_undone(points):
        earlier_base = releases.get(earlier.bases.get(app.id, ""))
        release = releases.get(earlier.releases.get(app.id, ""))
        if base is None or earlier_base is None or release is None or earlier.rank >= point.rank:
            continue
        if code_ids(earlier_base) == code_ids(base) != code_ids(release):
            numbers.append(release.number)
    return numbers


def _source(inventory: Inventory, database: DatabasePoint) -> Resource | None:
    """Return the resource whose position a point has recorded."""
    wanted = (database.appliance, database.database)
    return next((item for item in inventory.resources.values() if (item.appliance, item.database.name) == wanted), None)


def _replaced(inventory: Inventory, point: RestorePoint, database: DatabasePoint) -> Resource | None:
    """Return the resource that the apps of a point use for one of its databases. An earlier restore has changed it."""
    source = _source(inventory, database)
    if source and any(source in records.used_by(inventory, id) for id in source.attachments if id in point.bases):
        return source
    return records.attached_as(inventory, database.app_id, database.variable)


def _restores(inventory: Inventory, point: RestorePoint) -> list[_Restore]:
    """Return what to restore. Raises `Conflict` unless every database of the point that its apps use can be."""
    restores: list[_Restore] = []
    for item in point.databases:
        source = _source(inventory, item)
        replaced = _replaced(inventory, point, item)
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
        _check_same_users(source, replaced)
        restores.append(_Restore(item, source, replaced))
    if not restores:
        message = f"no database from before v{point.number} is still in use"
        raise Invalid(message, hint="roll back only the code with `flynn release rollback`")
    return restores


def _check_same_users(old: Resource, current: Resource) -> None:
    """Refuse to return to old data that has passed to an app which does not use the current data."""
    if not set(old.attachments or [old.last_app_id]) <= current.attachments.keys():
        raise Conflict(
            f"the earlier data of {current.name} now belongs to an app that does not use {current.name}",
            hint=f"remove it from that app; or {_BY_HAND_HINT}",
        )


def _is_rollback(entry: HistoryEntry, subject: str) -> bool:
    return entry.kind == EntryKind.ROLLBACK and entry.subject == subject


def _last_switch(entries: Sequence[HistoryEntry], subject: str) -> _LastSwitch:
    index = max(index for index, item in enumerate(entries) if _is_rollback(item, subject))
    old_release_id, database_ids = serving(entries[:index])
    switched = list(takewhile(lambda item: item.kind == EntryKind.DATABASE, entries[index + 1 :]))
    new_release_id, _ = serving(entries[: index + len(switched) + 2])
    old_database_ids = {item.subject: database_ids.get(item.subject, "") for item in switched}
    return _LastSwitch(entries[index], old_release_id, new_release_id, old_database_ids)


def _attached_differently(subject: str) -> Conflict:
    hint = "roll back the code with `flynn release rollback`, and switch with `flynn resource attach --force`"
    return Conflict(f"{subject} has been attached differently since the rollback", hint=hint)


def _kept(inventory: Inventory, current: Resource, kept_id: str, variable: str) -> Resource:
    """Return the database that a rollback has replaced with `current`. Raises `Conflict` if no undo can use it."""
    visible = filter(records.is_visible, inventory.resources.values())
    kept = next((item for item in visible if records.database_id(item) == kept_id), None)
    if kept is None:
        inventory.complete()
        raise Conflict(f"the data that the rollback replaced in {variable} has been deleted", hint=_BY_HAND_HINT)
    if current.provider != kept.provider or any(kept in records.used_by(inventory, id) for id in kept.attachments):
        raise _attached_differently(f"{variable} or {kept.name}")
    _check_same_users(kept, current)
    return kept


def _check_as_planned(replaced: Sequence[Resource], plan: DataRollbackPlan) -> None:
    """Raise `Conflict` if other databases would be replaced, or if an app outside the plan has begun to use one."""
    has_planned_names = [item.name for item in replaced] == [item.resource for item in plan.databases]
    has_planned_users = all(item.attachments and item.attachments.keys() <= set(plan.app_ids) for item in replaced)
    if not (has_planned_names and has_planned_users):
        message = "the databases or their apps have changed since the rollback was planned"
        raise Conflict(message, hint="repeat the command to see the new plan")


def _planned_pairs(inventory: Inventory, plan: DataRollbackPlan) -> list[tuple[Resource, Resource]]:
    """Return, for each database of an undo, the resource that it returns to and the one that is in use."""
    pairs = []
    for item in plan.databases:
        current = records.find_resource(inventory, item.resource)
        kept_id = records.database_id(records.find_resource(inventory, item.kept_resource or ""))
        pairs.append((_kept(inventory, current, kept_id, item.variable), current))
    _check_as_planned([current for _, current in pairs], plan)
    return pairs


def _planned_replaced(inventory: Inventory, point: RestorePoint | None, plan: DataRollbackPlan) -> list[Resource]:
    """Return the resources that the copies replace. A restore to a time has no `point`."""
    if point:
        replaced = [item.replaced for item in _restores(inventory, point)]
    else:
        replaced = [records.find_resource(inventory, item.resource) for item in plan.databases]
    _check_as_planned(replaced, plan)
    return replaced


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


def _finished_copy(inventory: Inventory, replaced: Resource, change_id: str) -> Resource:
    copy = inventory.resources.get(derived_name(replaced.name, "restored", change_id))
    if copy is None or not _is_copy_of(copy, change_id) or copy.source or not copy.attachments:
        raise Conflict(f"the restored copy of {replaced.name} has been removed", hint="repeat the command")
    return copy


def _exchange(inventory: Inventory, app_id: str, copy: Resource, replaced: Resource, change_id: str) -> None:
    """Give the copy the name and the variables of `replaced`, because configuration files refer to both.

    The replaced data is removed from all its apps, and `app_id` is the one that can recover it.
    """
    del inventory.resources[copy.name]
    old_name = derived_name(replaced.name, "replaced", change_id)
    if inventory.resource(old_name):
        raise Conflict(f"resource {old_name} exists", hint="repeat the command")
    renamed = replace(replaced, name=old_name, attachments={}, is_spare_for=UNSET)
    inventory.resources[old_name] = records.detached(renamed, app_id)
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
