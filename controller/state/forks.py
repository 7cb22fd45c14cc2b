"""Check, create, change and delete forks. `controller.server.changes.fork` puts the steps in order.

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

import msgspec
from msgspec.structs import asdict, replace

from controller import tables
from controller.model.apps import (
    COMPOSE_PROJECT_META_KEY,
    REVIEW_PARENT_META_KEY,
    App,
    check_changeable,
    is_standalone_fork,
    is_worker,
)
from controller.model.errors import AppNotFound, BudgetExceeded, NoRelease, ScheduleExists
from controller.model.forks import FORKS_MAX, ForkAllowance, ForkSettings, NewFork, StoredFork
from controller.model.formations import DEFAULT_SLEEP_AFTER_S
from controller.model.names import is_web
from controller.model.releases import OWN_KEYS, RELEASE_PROCESS, Release, inherited_values
from controller.model.resources import CopySource, Inventory, NewAttachment, NewResource, Resource
from controller.model.schedules import NewSchedule
from controller.state import fork_settings, validation
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import AppFootprint, mount_sizes
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.jobs.service import AppJobs
from controller.state.provisioning import AppProvisioner
from controller.state.resources import records
from controller.state.resources.inventory import resource_url, with_app_logins
from controller.state.resources.service import ResourceService
from controller.state.schedules import ScheduleStore
from controller.state.shared_variables import with_own_values
from controller.state.store import ControllerStore, add_app, event_put, outcome_put, require_app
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
        volumes: The names of the original's volumes that have data to copy.
    """

    original: App
    app: App
    source: Release
    release: Release
    resources: Mapping[str, Resource]
    volumes: Sequence[str]

    def new_resource(self, variable: str, new: NewFork) -> NewResource:
        """Return the request that copies one of the `resources`."""
        resource = self.resources[variable]
        source = CopySource(resource=resource.name, is_from_backup=new.is_from_backup, target_at=new.target_at)
        return NewResource(provider=resource.provider, variable=variable, source=source)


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

    # Queries

    async def record(self, fork_id: str) -> StoredFork | None:
        return await tables.FORKS.get(self.store.raw, fork_id)

    async def apps_of(self, fork_id: str) -> list[App]:
        """Return the apps of a fork, starting with its first one."""
        apps = [app for app in await self.store.apps() if app.fork and app.fork.id == fork_id]
        return sorted(apps, key=lambda app: app.id != fork_id)

    async def forks_of(self, app_id: str) -> list[str]:
        """Return the IDs of the forks that have a copy of an app."""
        copies = (app for app in await self.store.apps() if app.meta.get(REVIEW_PARENT_META_KEY) == app_id)
        return [app.fork.id for app in copies if app.fork and is_standalone_fork(app)]

    async def originals_of(self, app: App) -> list[App]:
        """Return the app, followed by the other deployed apps of its project. Raises if it cannot be forked."""
        check_changeable(app)
        if REVIEW_PARENT_META_KEY in app.meta:
            kind = "a fork" if is_standalone_fork(app) else "a review app"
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

    async def plan(self, originals: Sequence[App], new: NewFork, new_id: Callable[[str], str]) -> list[AppCopy]:
        """Return what a fork consists of. `new_id` returns the ID for an original's copy. Changes nothing."""
        inventory, now_s, copies = await self.resources.inventory.read(), clock.now_s(), []
        apps = fork_settings.copied_apps(originals, [new_id(app.id) for app in originals], new.name, now_s)
        for original, app in zip(originals, apps, strict=True):
            if inventory.unreadable_resources:
                await self.resources.list_resources(original)  # It raises if the app has one of them.
            source = await self._source_release(original, new)
            resources = {item.attachments[original.id]: item for item in records.used_by(inventory, original.id)}
            release = await self._with_own_url(_copied_release(inventory, app, source), original, app)
            mounted = {mount.name for process in source.processes.values() for mount in process.volumes}
            volumes = await self.store.volumes(original.id)
            copies.append(
                AppCopy(
                    original=original,
                    app=app,
                    source=source,
                    release=replace(release, id=app.id, reason=f"fork of {original.name} v{source.number}"),
                    resources=resources,
                    volumes=[item.name for name, item in volumes.items() if item.has_data and name in mounted],
                )
            )
        return copies

    async def _with_own_url(self, release: Release, original: App, app: App) -> Release:
        """Replace the original's URL with that of the copy `app`, which may not have its routes yet."""
        if OWN_KEYS.isdisjoint(release.referenced_values or ()):
            return release
        return await with_own_values(self.store, release, await self._new_routes(original, app, ""), is_copy=True)

    async def _source_release(self, original: App, new: NewFork) -> Release:
        if new.target_at and (
            release := fork_settings.release_at(await self.store.history(original.id), new.target_at)
        ):
            return release
        return await self.store.release(original.id, original.release_id)

    async def check(self, copies: Sequence[AppCopy], new: NewFork, *, is_counted: bool = True) -> None:
        """Raise the error of a name, a limit, the quota, a database or the disk space. Changes nothing."""
        if is_counted:
            await self._check_count(copies[0].original)
        self.jobs.admission.check_team_bytes(copies[0].app.team_id or "", is_listed=True)
        forecast, database_bytes = PlanForecast(), dict[str, int]()
        for copy in copies:
            validation.check_app_size(copy.app)
            await add_app(Transaction(self.store.raw), copy.app)
            for route in await self._new_routes(copy.original, copy.app, "unused"):
                await self._routes.add_in(Transaction(self.store.raw), route, is_default=True)
            await self._check_usage(copy, new, forecast)
            for variable, resource in copy.resources.items():
                if resource.name not in database_bytes:
                    await self.resources.check_addition(copy.app, copy.new_resource(variable, new), forecast)
                    database_bytes[resource.name] = await self.resources.copy_size_bytes(resource.name)
        for copy in copies:
            await self.volumes.check_space(copy.original, sum(database_bytes.values()))

    async def _check_count(self, original: App) -> None:
        if len(await self.forks_of(original.id)) >= FORKS_MAX:
            hint = "list them with `flynn fork list`, and delete one with `flynn fork delete NAME`"
            raise BudgetExceeded(f"{original.name} already has {FORKS_MAX} forks", hint=hint)

    async def _check_usage(self, copy: AppCopy, new: NewFork, forecast: PlanForecast) -> None:
        counts = await self._counts(copy.app, copy.release, has_workers=ForkAllowance.WORKERS in new.allowed)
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
                login.password for item in resources for login in item.database.logins
            },
        }

    # Creation

    async def create_apps(self, copies: Sequence[AppCopy], record: StoredFork, *, is_counted: bool = True) -> None:
        """Create the record and the apps with their releases, but without routes and processes."""
        fork_id = copies[0].app.id

        async def create(copy: AppCopy, transaction: Transaction) -> None:
            if await transaction.exists(tables.APPS, copy.app.id):
                return
            if await transaction.exists(tables.TOMBSTONES, copy.app.id):
                raise fork_deleted()
            if (await require_app(transaction, copy.original.id)).team_id != copy.app.team_id:
                raise Conflict(f"{copy.original.name} has just moved to another team", hint="try again")
            if copy.app.id == fork_id:
                if is_counted:
                    await self._check_count(copy.original)
                await transaction.put(tables.FORKS, fork_id, replace(record, password=secrets.token_urlsafe(18)))
            else:
                await _require_record(transaction, fork_id)
            await add_app(transaction, copy.app)

        for copy in copies:
            async with self._creation_lock:  # Only the leader creates forks, so this makes the count exact.
                await transact(self.store.raw, partial(create, copy))
            await self.store.create_release(copy.release)
            await transact(self.store.raw, partial(_set_release, copy.release))
            await self._copy_schedules(copy)

    async def add_release(self, app: App, source: Release) -> Release:
        """Give an app of a fork a copy of another release of its original, without deploying it."""
        release = _copied_release((await self.resources.inventory.read()).complete(), app, source)
        release = await self._with_own_url(release, await self.store.app(source.app_id), app)
        return await self.store.create_release(replace(release, reason=f"copy of v{source.number}"))

    async def _copy_schedules(self, copy: AppCopy) -> None:
        schedules = ScheduleStore(self.store)
        for schedule in await schedules.list_schedules(copy.original):
            with suppress(ScheduleExists):
                await schedules.add(copy.app, msgspec.convert(asdict(schedule), NewSchedule))

    async def add_resources(self, copies: Sequence[AppCopy], new: NewFork) -> dict[str, str]:
        """Start one copy of each resource, for the first app that uses it. Return their names by source."""
        inventory, names = await self.resources.inventory.read(), dict[str, str]()
        for copy in copies:
            for variable, resource in copy.resources.items():
                if resource.name not in names:
                    existing = records.attached_as(inventory, copy.app.id, variable)
                    added = existing or await self.resources.add(copy.app, copy.new_resource(variable, new))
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
        original = await self.store.app(app.meta[REVIEW_PARENT_META_KEY])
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
        release, record = await self.store.release(app.id, app.release_id), app.fork and await self.record(app.fork.id)
        if not record:
            raise fork_deleted()
        counts = {type: 1 for type, count in (await self._counts(app, release, has_workers=False)).items() if count}
        await self._scale(app, release, counts)
        routes = await self._new_routes(await self.store.app(app.meta[REVIEW_PARENT_META_KEY]), app, record.password)

        async def add_route(route: Route, transaction: Transaction) -> None:
            await require_app(transaction, app.id)
            await self._routes.add_in(transaction, route, is_default=True)

        existing_ids = {route.id for route in await self._routes.list(app.id)}
        for route in routes:
            if route.id not in existing_ids:
                await transact(self.store.raw, partial(add_route, route))
        if routes:
            await update_policy(self.store.raw, app.id, lambda old: replace(old, sleep_after_s=DEFAULT_SLEEP_AFTER_S))
        return set(counts)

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
        app_ids = list(record.app_ids.values()) if record else [app.id for app in await self.apps_of(fork_id)]
        if not app_ids:
            return

        def delete_resources(inventory: Inventory) -> None:
            for name, resource in inventory.resources.items():
                if resource.review_app_id in app_ids and resource.attachments.keys() <= {*app_ids}:
                    inventory.resources[name] = records.deleted(resource)
                elif resource.review_app_id not in app_ids:
                    inventory.resources[name] = _returned(resource, app_ids)

        await self.resources.inventory.update(delete_resources)
        for app_id in sorted(app_ids, key=lambda id: id == fork_id):
            await self._routes.remove_owned(app_id)
            with suppress(AppNotFound):
                await self.store.delete_app((await self.store.app_with_revision(app_id))[0])


def _copied_release(inventory: Inventory, app: App, source: Release) -> Release:
    resources = records.used_by(inventory, source.app_id)
    urls = {item.attachments[source.app_id]: resource_url(inventory, with_app_logins(item)) for item in resources}
    release = validation.validate_release(fork_settings.copied_release(app, source, urls), app, clock.now_s())
    return replace(release, referenced_values=inherited_values(release, source))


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
