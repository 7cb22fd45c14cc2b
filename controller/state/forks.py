"""Check, create, change and delete forks of every kind.

`controller.server.changes.steps.fork` and `controller.state.review_apps` put the steps in order.

A fork's record and its first app are created in one transaction, and that app is deleted last. The record therefore
names everything that may exist, and `controller.loops.forks` can finish any interrupted deletion. Each step can be
repeated. No method checks the caller's rights, but all of them pass admission.
"""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import asdict, replace

from controller import tables
from controller.model.apps import (
    COMPOSE_PROJECT_META_KEY,
    COMPOSE_SERVICE_META_KEY,
    App,
    check_changeable,
    is_allowed_to,
    is_worker,
)
from controller.model.cron import NewSchedule, Schedule
from controller.model.errors import AppNotFound, BudgetExceeded, NoRelease, ScheduleExists
from controller.model.forks import FORKS_MAX, ForkAllowance, ForkKind, ForkOrigin, ForkSettings, NewFork, StoredFork
from controller.model.formations import DEFAULT_SLEEP_AFTER_S
from controller.model.generated_secrets import generated_variables
from controller.model.grants import GrantKind, grant_kind
from controller.model.history import RestorePart, RestorePlan
from controller.model.names import is_web, parse_app_name
from controller.model.releases import OWN_KEYS, RELEASE_PROCESS, NewRelease, Release, inherited_values, team_references
from controller.model.resources import Appliance, CopySource, Inventory, NewAttachment, NewResource, Resource
from controller.state import fork_settings, validation
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import AppFootprint, mount_sizes
from controller.state.cron import ScheduleStore
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.fork_settings import Selection
from controller.state.grants import check_held, check_release, held_grants
from controller.state.jobs.service import AppJobs
from controller.state.provisioning import AppProvisioner
from controller.state.resources import records
from controller.state.resources.inventory import resource_url, with_app_logins
from controller.state.resources.service import ResourceService
from controller.state.shared_variables import with_own_values
from controller.state.store import ControllerStore, add_app, event_put, new_id, outcome_put, require_app
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict
from router.routes import Routes
from router.settings import update_policy
from router.types import Route


@dataclasses.dataclass(frozen=True, kw_only=True)
class AppCopy:
    """The plan for one app of a fork.

    Attributes:
        source: The original's release that `release` copies.
        resources: By variable, the original's resources.
        servers: By name, the appliances of those resources.
        volumes: The names of the original's volumes that have data to copy.
        schedules: All schedules of the original.
        restore: For a fork from the backups, the plan that has chosen the release and the data.
    """

    original: App
    app: App
    source: Release
    release: Release
    selection: Selection
    resources: Mapping[str, Resource] = dataclasses.field(default_factory=dict)
    servers: Mapping[str, Appliance] = dataclasses.field(default_factory=dict)
    volumes: Sequence[str] = ()
    schedules: Sequence[Schedule] = ()
    restore: RestorePlan | None = None

    def volume_item(self, name: str) -> str:
        """Return how `NewFork.kept` and `NewFork.omitted` name one of the original's volumes."""
        return f"{self.original.name}/{name}"

    @property
    def data_items(self) -> set[str]:
        """The names of the original's resources and volumes."""
        return {*(resource.name for resource in self.resources.values()), *map(self.volume_item, self.volumes)}

    @property
    def copied_volumes(self) -> list[str]:
        """The volumes that do not start empty."""
        return [name for name in self.volumes if self.volume_item(name) not in self.selection.omitted]

    def backup_id(self, volume: str) -> str:
        """Return the ID of the backup that `restore` has chosen for a volume, or an empty string."""
        parts = self.restore.parts if self.restore else ()
        return next((part.source_id for part in parts if (part.kind, part.name) == ("volume", volume)), "")

    def new_resource(self, variable: str, new: NewFork, masked_names: Mapping[str, str]) -> NewResource:
        """Return the request that copies one of the `resources`, or its masked copy if `masked_names` has one."""
        resource, source = self.resources[variable], None
        if resource.name in masked_names:
            source = CopySource(resource=masked_names[resource.name])
        elif resource.name not in self.selection.omitted and not (resource.is_cache and new.is_from_backup):
            source = CopySource(resource=resource.name, is_from_backup=new.is_from_backup, target_at=new.target_at)
        return NewResource(
            provider=resource.provider,
            variable=variable,
            source=source,
            is_cache=resource.is_cache,
            extensions=self.servers[resource.appliance].extensions,
        )


def fork_deleted() -> AppNotFound:
    return AppNotFound("the fork has been deleted", hint="run `flynn fork list` to list the forks")


class ForkService:
    """The forks of all apps. Its methods raise `ServiceError`."""

    def __init__(
        self,
        store: ControllerStore,
        hosts: HostTracker,
        jobs: AppJobs,
        resources: ResourceService,
        edge: AppProvisioner,
    ) -> None:
        self.store = store
        self.jobs = jobs
        self.resources = resources
        self.hosts = hosts
        self.volumes = AppVolumes(store, hosts)
        self._edge = edge
        self._routes = Routes(store.raw)
        self._creation_lock = asyncio.Lock()
        self._rehearsal_locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    # Queries

    async def record(self, fork_id: str) -> StoredFork | None:
        return await tables.FORKS.get(self.store.raw, fork_id)

    async def apps_of(self, fork_id: str) -> list[App]:
        """Return the apps of a fork, starting with its first one."""
        apps = [app for app in await self.store.apps() if app.fork and app.fork.id == fork_id]
        return sorted(apps, key=lambda app: app.id != fork_id)

    async def forks_of(self, app_id: str) -> list[str]:
        """Return the IDs of the standalone forks that have a copy of an app."""
        copies = await self.store.forks_of(app_id)
        return [app.fork.id for app in copies if app.fork and app.fork_kind is ForkKind.STANDALONE]

    def rehearsal_lock(self, app: App) -> asyncio.Lock:
        """Return the leader's lock for the rehearsals of an app or its project, each of which copies all its data."""
        project = app.meta.get(COMPOSE_PROJECT_META_KEY) or app.id
        return self._rehearsal_locks.setdefault((app.team_id or "", project), asyncio.Lock())

    async def originals_of(self, app: App) -> list[App]:
        """Return the app, followed by the other deployed apps of its project. Raises if it cannot be forked."""
        check_changeable(app)
        if app.fork:
            kind = "a review app" if app.fork_kind is ForkKind.REVIEW else "a fork"
            raise Conflict(f"{app.name} is {kind}, which cannot be forked", hint="fork the app that it copies")
        if not await self.store.is_deployed(app):
            raise NoRelease(f"{app.name} has no release to fork", hint="deploy it first")
        if not (project := app.meta.get(COMPOSE_PROJECT_META_KEY)):
            return [app]
        return [app] + [
            other
            for other in await self.store.apps()
            if (other.meta.get(COMPOSE_PROJECT_META_KEY), other.team_id) == (project, app.team_id)
            if other.id != app.id and await self.store.is_deployed(other)
        ]

    # Planning

    async def plan(
        self,
        originals: Sequence[App],
        new: NewFork,
        kind: ForkKind,
        new_id: Callable[[str], str],
        first_releases: Mapping[str, Release] | None = None,
    ) -> list[AppCopy]:
        """Return what a fork consists of. Changes nothing.

        `new_id` returns the ID for an original's copy. `first_releases` has, by app ID, the release to copy for each
        original that is not deployed yet.
        """
        inventory, ids, copies = await self.resources.inventory.read(), [new_id(app.id) for app in originals], []
        origin = ForkOrigin(parent_id=originals[0].id, kind=kind)
        apps = fork_settings.copied_apps(originals, ids, new.name, origin, clock.now_s())
        restores = [await self._restore_plan(original, new) for original in originals]
        sources = [
            (first_releases or {}).get(original.id) or await self._source_release(original, restore)
            for original, restore in zip(originals, restores, strict=True)
        ]
        names = {name for source in sources for name, _ in fork_settings.settings_of(source)}
        for original, app, source, restore in zip(originals, apps, sources, restores, strict=True):
            if inventory.unreadable_resources:
                await self.resources.list_resources(original)  # It raises if the app has one of them.
            selection = await self._selection(original, source, new, kind)
            resources = {item.attachments[original.id]: item for item in records.used_by(inventory, original.id)}
            if restore:
                resources, empty_items = _planned_data(restore, inventory, resources)
                selection = dataclasses.replace(selection, omitted={*selection.omitted, *empty_items})
            settings = _copied_settings(inventory, app, source, selection)
            if app.id == ids[0]:
                added = {name: value for name, value in new.values.items() if name not in names}
                settings = replace(settings, env=settings.env | added)
            release = await self.release_of(app, original, settings, source)
            mounted = {mount.name for process in source.processes.values() for mount in process.volumes}
            volumes = await self.store.volumes(original.id)
            copies.append(
                AppCopy(
                    original=original,
                    app=replace(app, grants=tuple(sorted(selection.shared_names))),
                    source=source,
                    release=replace(release, id=app.id, reason=f"fork of {original.name} v{source.number}"),
                    selection=selection,
                    resources=resources,
                    servers=inventory.appliances,
                    restore=restore,
                    volumes=[item.name for name, item in volumes.items() if item.has_data and name in mounted],
                    schedules=await ScheduleStore(self.store).list_schedules(original),
                )
            )
            await asyncio.sleep(0)  # A project can have many large releases.
        return copies

    async def _selection(self, original: App, source: Release, new: NewFork, kind: ForkKind) -> Selection:
        """No user can enter a rehearsal or the copy of a mask, so those have all shared variables of the original."""
        granted = await held_grants(self.store, original)
        names = {name for name in granted if grant_kind(name) is GrantKind.SHARED_VARIABLE}
        kept, omitted = frozenset(new.kept), frozenset(new.omitted)
        if kind not in (ForkKind.REHEARSAL, ForkKind.MASK):
            kept_values = (value for name, value in fork_settings.settings_of(source) if name in kept)
            names &= {name for value in kept_values for name in fork_settings.shared_names_in(value)}
        passes_all = not new.mask or kind is ForkKind.MASK
        renewed_names = () if passes_all else {*generated_variables(source)} - kept - omitted
        values = {name: secrets.token_hex(64) for name in renewed_names} | new.values
        return Selection(passes_all=passes_all, values=values, kept=kept, omitted=omitted, shared_names=names)

    async def release_of(self, app: App, original: App, settings: NewRelease, source: Release) -> Release:
        """Return a release of the copy `app`, with the values of `source` that `settings` refer to, and its own URL."""
        release = validation.validate_release(settings, app, clock.now_s())
        validation.check_env_size(release.env, source.env)
        release = replace(release, referenced_values=inherited_values(release, source))
        if OWN_KEYS.isdisjoint(team_references(release.all_envs)):
            return release
        return await with_own_values(self.store, release, await self._new_routes(original, app, ""), is_copy=True)

    async def _restore_plan(self, original: App, new: NewFork) -> RestorePlan | None:
        """Return the plan of a fork from the backups. Raises unless the request accepts each of its problems."""
        if not new.is_from_backup:
            return None
        plan = await self.resources.plan_restore(original, new.target_at)
        parts = [
            replace(part, problem="it starts empty, as requested") if _item(plan, part) in new.omitted else part
            for part in plan.parts
        ]
        needed = tuple(part for part in parts if _item(plan, part) not in new.omitted)
        if not new.allows_partial:
            replace(plan, parts=needed).check("pass --allow-partial to fork with the current code or with empty data")
        return replace(plan, parts=tuple(parts))

    async def _source_release(self, original: App, restore: RestorePlan | None) -> Release:
        planned_id = restore.parts[0].source_id if restore else ""
        return await self.store.release(original.id, planned_id or original.release_id)

    async def check(self, copies: Sequence[AppCopy], new: NewFork, forecast: PlanForecast) -> None:
        """Raise the error of a name, a limit, the quota, a database or the disk space. Changes nothing."""
        if copies[0].app.fork_kind is ForkKind.STANDALONE:
            await self._check_count(copies[0].original)
        self.jobs.admission.check_team_bytes(copies[0].app.team_id or "", is_listed=True)
        database_bytes = dict[str, int]()
        for copy in copies:
            await self.check_names(copy.app, copy.original)
            await self._check_usage(copy, new, forecast)
            for variable, resource in copy.resources.items():
                if resource.name not in database_bytes:
                    request = copy.new_resource(variable, new, {})
                    await self.resources.check_addition(copy.app, request, forecast)
                    size_bytes = await self.resources.copy_size_bytes(resource.name) if request.source else 0
                    database_bytes[resource.name] = size_bytes
        for copy in copies:
            await self.volumes.check_space(copy.original, sum(database_bytes.values()), copy_count=2 if new.mask else 1)

    async def check_names(self, app: App, original: App) -> None:
        """Raise `AlreadyExists` if the name or a host name of a planned copy is in use."""
        validation.check_app_size(app)
        await add_app(Transaction(self.store.raw), app)
        for route in await self._new_routes(original, app, "unused"):
            await self._routes.add_in(Transaction(self.store.raw), route, is_default=True)

    async def _check_count(self, original: App) -> None:
        if len(await self.forks_of(original.id)) >= FORKS_MAX:
            hint = "list them with `flynn fork list`, and delete one with `flynn fork delete NAME`"
            raise BudgetExceeded(f"{original.name} already has {FORKS_MAX} forks", hint=hint)

    async def _check_usage(self, copy: AppCopy, new: NewFork, forecast: PlanForecast) -> None:
        counts = await self._counts(copy.app, copy.release, has_workers=ForkAllowance.WORKERS in new.allowed)
        counts = {} if copy.app.fork_kind is ForkKind.MASK else counts
        sizes = mount_sizes(copy.app, (mount for item in copy.release.processes.values() for mount in item.volumes))

        def running(footprint: AppFootprint) -> AppFootprint:
            volume_bytes = {name: sizes[name] for name in copy.volumes}
            footprint = dataclasses.replace(footprint, is_deleted=False, volume_bytes=volume_bytes)
            return footprint.scaled(copy.release.id, counts)

        async with self.jobs.admission.changing(copy.app, running, copy.release, forecast):
            pass

    async def leftovers(self, copies: Sequence[AppCopy]) -> dict[str, set[str]]:
        """Return, by description, the texts that still refer to the originals if a setting of the fork has them."""
        resources = [with_app_logins(item) for copy in copies for item in copy.resources.values()]
        routes = [route for copy in copies for route in await self._routes.list(copy.original.id)]
        return {
            "a host name of the original": {route.domain.removeprefix("*") for route in routes if route.domain},
            "a database password of the original": {
                login.password for item in resources for login in item.database.all_logins
            },
        }

    # Creation

    async def create_apps(self, copies: Sequence[AppCopy], record: StoredFork) -> None:
        """Create the record and the apps with their releases, but without routes and processes."""
        for copy in copies:
            await self.add_app(copy.app, record)
            await self.set_first_release(copy.release)
            for schedule in (item for item in copy.schedules if copy.selection.passes(item.name)):
                with suppress(ScheduleExists):
                    await ScheduleStore(self.store).add(copy.app, msgspec.convert(asdict(schedule), NewSchedule))

    async def add_app(self, app: App, record: StoredFork) -> None:
        """Store an app of a fork, and with the first one the fork's record, which gets a password."""
        assert app.fork
        fork = app.fork

        async def create(transaction: Transaction) -> None:
            if await transaction.exists(tables.APPS, app.id):
                return
            if await transaction.exists(tables.TOMBSTONES, app.id):
                raise fork_deleted()
            original = await require_app(transaction, app.parent_id)
            if original.team_id != app.team_id:
                raise Conflict(f"{original.name} has just moved to another team", hint="try again")
            await check_held(self.store, original, app.grants or ())  # One may have been withdrawn since the plan.
            if app.id == fork.id:
                if app.fork_kind is ForkKind.STANDALONE:
                    await self._check_count(original)
                await transaction.put(tables.FORKS, fork.id, replace(record, password=secrets.token_urlsafe(18)))
            else:
                await _require_record(transaction, fork.id)
            await add_app(transaction, app)

        async with self._creation_lock:  # Only the leader creates standalone forks, so this makes the count exact.
            await transact(self.store.raw, create)

    async def set_first_release(self, release: Release) -> None:
        """Store a release, and make it current unless its app has one."""
        await self.store.create_release(release)
        await transact(self.store.raw, partial(_set_release, release))

    async def add_release(self, app: App, source: Release) -> Release:
        """Give an app of a rehearsal a copy of another release of its original, without deploying it."""
        inventory, original = (await self.resources.inventory.read()).complete(), await self.store.app(source.app_id)
        await check_release(self.store, original, source)
        settings = _copied_settings(inventory, app, source, Selection(passes_all=True, shared_names=app.grants or ()))
        release = await self.release_of(app, original, settings, source)
        return await self.store.create_release(replace(release, reason=f"copy of v{source.number}"))

    async def add_resources(
        self, copies: Sequence[AppCopy], new: NewFork, masked_names: Mapping[str, str]
    ) -> dict[str, str]:
        """Start one copy of each resource, for the first app that uses it. Return their names by the originals'."""
        inventory, names = await self.resources.inventory.read(), dict[str, str]()
        for copy in copies:
            for variable, resource in copy.resources.items():
                if resource.name not in names:
                    existing = records.attached_as(inventory, copy.app.id, variable)
                    added = existing or await self.resources.add(
                        copy.app, copy.new_resource(variable, new, masked_names)
                    )
                    names[resource.name] = added.name
        return names

    async def share_resources(self, copies: Sequence[AppCopy], names: Mapping[str, str]) -> None:
        """Attach the finished copies to the other apps that use them."""
        inventory = await self.resources.inventory.read()
        for copy in copies:
            for variable, resource in copy.resources.items():
                if not records.attached_as(inventory, copy.app.id, variable):
                    await self.resources.attach(copy.app, names[resource.name], NewAttachment(variable=variable))

    async def update_record(self, fork_id: str, **fields: float | bool) -> None:
        """Change a fork's record. Raises `AppNotFound` once its deletion has begun."""

        async def update(transaction: Transaction) -> None:
            record = await _require_record(transaction, fork_id)
            await transaction.put(tables.FORKS, fork_id, replace(record, **fields))

        await transact(self.store.raw, update)

    async def _counts(self, app: App, release: Release, *, has_workers: bool) -> dict[str, int]:
        """Return one job for each web type, and for each other permitted type that the original runs."""
        original = await self.store.app(app.parent_id)
        running = {type for item in await self.store.formations(original.id) for type in item.processes}
        return {
            type: int(is_web(type) or (type in running and (has_workers or not is_worker(app, type, process))))
            for type, process in release.processes.items()
            if type != RELEASE_PROCESS
        }

    async def _scale(self, app: App, release: Release, counts: dict[str, int]) -> None:
        async with self.jobs.admission.changing(app, lambda old: old.settled().scaled(release.id, counts), release):
            await self.store.scale(app, lambda old: old | counts)

    async def start(self, app: App) -> set[str]:
        """Start an app of a fork without its workers, and then add its routes. Return the started process types."""
        release = await self.store.release(app.id, app.release_id)
        counts = {type: 1 for type, count in (await self._counts(app, release, has_workers=False)).items() if count}
        await self._scale(app, release, counts)
        await self.add_routes(app)
        return set(counts)

    async def add_review_service(self, review_app: App, name: str, service: str) -> App:
        """Add the app of a service to the review copy of a project. It has no route and no release yet."""
        record = await _require_record(Transaction(self.store.raw), review_app.id)
        app = App(
            id=new_id(),
            name=parse_app_name(name),
            meta=review_app.meta | {COMPOSE_SERVICE_META_KEY: service},
            team_id=review_app.team_id,
            fork=review_app.fork,
            grants=(),
            created_at=clock.now_s(),
            updated_at=clock.now_s(),
        )
        validation.check_app_size(app)
        self.jobs.admission.check_team_bytes(app.team_id or "", is_listed=True)
        await self.add_app(app, record)
        return app

    async def add_routes(self, app: App, original: App | None = None) -> None:
        """Give an app its original's routes, with the password unless it is public. It then sleeps when idle.

        The original is the app's parent by default.
        """
        if not (record := app.fork and await self.record(app.fork.id)):
            raise fork_deleted()
        password = "" if is_allowed_to(app, ForkAllowance.PUBLIC) else record.password
        routes = await self._new_routes(original or await self.store.app(app.parent_id), app, password)

        async def add_route(route: Route, transaction: Transaction) -> None:
            await require_app(transaction, app.id)
            await self._routes.add_in(transaction, route, is_default=True)

        existing_ids = {route.id for route in await self._routes.list(app.id)}
        for route in routes:
            if route.id not in existing_ids:
                await transact(self.store.raw, partial(add_route, route))
        if routes:
            await update_policy(self.store.raw, app.id, lambda old: replace(old, sleep_after_s=DEFAULT_SLEEP_AFTER_S))

    async def _new_routes(self, original: App, app: App, password: str) -> list[Route]:
        if not (domain := (await self._edge.edge_settings()).domain):
            return []
        await self._edge.require_readable_routes(original, lambda route: route.kind == "http")
        sources = await self._routes.list(original.id, kind="http")
        return fork_settings.copied_routes(app, sources, f"{original.name}.{domain}", f"{app.name}.{domain}", password)

    async def mark_ready(self, fork_id: str) -> None:
        """Keep a fork after its change has ended, and start its countdown. The first app decides, so it comes last."""
        for app in reversed(await self.apps_of(fork_id)):
            await self._change_settings(app.id, lambda settings: replace(settings, is_ready=True))

    # Restrictions

    async def _change_settings(self, app_id: str, change: Callable[[ForkSettings], ForkSettings]) -> App:
        return await self.store.change_app(app_id, lambda app: replace(app, fork=app.fork and change(app.fork)))

    async def change_allowances(
        self, fork_id: str, *, allow: Collection[ForkAllowance] = (), deny: Collection[ForkAllowance] = ()
    ) -> None:
        """Lift and restore restrictions. Each is recorded as lifted for as long as it may have an effect."""
        password = (await _require_record(Transaction(self.store.raw), fork_id)).password

        def changed(settings: ForkSettings) -> ForkSettings:
            return replace(settings, allowed=tuple(sorted({*settings.allowed, *map(str, allow)} - {*deny})))

        for app in await self.apps_of(fork_id):
            if ForkAllowance.WORKERS in deny:
                await self._set_workers(app, is_allowed=False)
            if ForkAllowance.PUBLIC in deny:
                await self._set_password(app, password)
            await self._change_settings(app.id, changed)
            if ForkAllowance.WORKERS in allow:
                await self._set_workers(app, is_allowed=True)
            if ForkAllowance.PUBLIC in allow:
                await self._set_password(app, "")

    async def _set_workers(self, app: App, *, is_allowed: bool) -> None:
        if not await self.store.is_deployed(app):
            return
        for formation in () if is_allowed else await self.store.formations(app.id):
            processes = (await self.store.release(app.id, formation.release_id)).processes
            stopped = {type: 0 for type, process in processes.items() if is_worker(app, type, process)}
            for type in stopped:
                await tables.AUTOSCALE_RULES.delete(self.store.raw, f"{app.id}/{type}")
            await self.store.set_formation(app.id, formation.release_id, partial(_with_counts, stopped))
        if is_allowed:
            release = await self.store.release(app.id, app.release_id)
            running = (await self.store.formation(app.id, release.id)).processes
            counts = await self._counts(app, release, has_workers=True)
            workers = (type for type in counts if is_worker(app, type, release.processes[type]))
            await self._scale(app, release, {type: counts[type] for type in workers if type not in running})

    async def _set_password(self, app: App, password: str) -> None:
        for route in await self._routes.list(app.id, kind="http"):
            await self._routes.change(route.id, partial(fork_settings.with_password, password=password))
            await self.store.add_events([event_put("route", app.id, route.id)])

    # Deletion

    async def delete(self, fork_id: str) -> None:
        """Delete a fork with its data. It need not exist. The leader then removes its jobs, volumes and servers."""
        await tables.FORKS.update(self.store.raw, fork_id, lambda record: record and replace(record, expires_in_s=0))
        record = await self.record(fork_id)
        # The record does not list the services of a project's review copy, because each commit can have others.
        app_ids = {app.id for app in await self.apps_of(fork_id)}.union(record.app_ids.values() if record else ())
        if not app_ids:
            return

        def delete_resources(inventory: Inventory) -> None:
            for name, resource in inventory.resources.items():
                if resource.review_app_id in app_ids and resource.attachments.keys() <= app_ids:
                    inventory.resources[name] = records.deleted(resource)
                elif resource.review_app_id not in app_ids:
                    inventory.resources[name] = _returned(resource, app_ids)

        await self.resources.inventory.update(delete_resources)
        for app_id in sorted(app_ids, key=lambda id: id == fork_id):
            await self._routes.remove_owned(app_id)
            with suppress(AppNotFound):
                await self.store.delete_app((await self.store.app_with_revision(app_id))[0])


def _item(plan: RestorePlan, part: RestorePart) -> str:
    """Return how `NewFork.omitted` names a part."""
    return {"release": "", "database": part.name, "volume": f"{plan.app}/{part.name}"}[part.kind]


def _planned_data(
    plan: RestorePlan, inventory: Inventory, current: Mapping[str, Resource]
) -> tuple[dict[str, Resource], list[str]]:
    """Return the resources to restore by variable, and the items that start empty."""
    resources, empty_items = {}, []
    if plan.parts[0].problem and not plan.parts[1:]:  # Nothing is known of that time.
        return dict(current), [item.name for item in current.values()]
    for part in plan.parts:
        if part.kind == "volume" and (part.problem or not part.source_id):
            empty_items.append(_item(plan, part))
        elif part.kind == "database" and not part.problem:
            resources[part.variable] = inventory.resources[part.name]
        elif part.kind == "database" and (stand_in := inventory.resources.get(part.name) or current.get(part.variable)):
            resources[part.variable] = stand_in
            empty_items.append(stand_in.name)
    return resources, empty_items


def _copied_settings(inventory: Inventory, app: App, source: Release, selection: Selection) -> NewRelease:
    resources = records.used_by(inventory, source.app_id)
    urls = {item.attachments[source.app_id]: resource_url(inventory, with_app_logins(item)) for item in resources}
    return fork_settings.copied_release(app, source, source.app_id, selection, urls)


def _returned(resource: Resource, fork_app_ids: Collection[str]) -> Resource:
    """Detach a resource that a fork has only borrowed. Its last app stays, so that its admins can still recover it."""
    for app_id in sorted(resource.attachments.keys() & fork_app_ids):
        resource = replace(records.detached(resource, app_id), last_app_id=resource.last_app_id or app_id)
    return resource


def _with_counts(counts: dict[str, int], old: dict[str, int]) -> dict[str, int]:
    return old | counts


async def _require_record(transaction: Transaction, fork_id: str) -> StoredFork:
    record = await transaction.get(tables.FORKS, fork_id)
    if record is None or record.expires_in_s <= 0:
        raise fork_deleted()
    return record


async def _set_release(release: Release, transaction: Transaction) -> None:
    app = await require_app(transaction, release.app_id)
    if not app.release_id:
        await transaction.put(tables.APPS, app.id, replace(app, release_id=release.id))
        transaction.add(outcome_put(app.id, release.id))
