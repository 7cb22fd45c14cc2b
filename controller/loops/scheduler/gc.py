"""Garbage-collect old events, deployments, releases and slugs, and the routes, ports and data of deleted apps.

The caches only nominate garbage. Nothing is deleted until the store confirms it, and an unreadable record is never
taken for an absent one.

A purged app keeps a tombstone in the store until its last job has ended and its volumes are removed. A later pass
therefore finishes work that a crash or an unreachable host interrupted. For slugs, only the artifact record is removed
here. git-receive holds the blob store's key and deletes the blobs afterwards.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate

import msgspec

from controller import tables
from controller.model import release_history
from controller.model.apps import App
from controller.model.history import EntryKind, StoredHistory
from controller.model.names import is_web
from controller.model.releases import Release
from controller.model.shared_layers import SHARED_ID_PREFIX, built_with
from controller.state import ownership
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.ports import PortReservations
from controller.state.history_records import HISTORY_S
from controller.state.store import ControllerStore, deployment_deletes
from discovery import clock
from discovery.clock import AgeTracker
from discovery.errors import RecordUnreadable
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import NotFound, ServiceError
from hostd.tables import NODES
from hostd.types.jobs import TERMINAL_JOB_STATUSES
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME, parse_volume_name
from router.tables import ROUTES

log = logging.getLogger(__name__)
GC_INTERVAL_S = 10.0
"""The delay between the purge of an app and its cleanup, in which starts that were in flight arrive."""
SWEEP_INTERVAL_S = 60.0
"""The delay between a change and the collection of the events, routes and ports that it may have made obsolete."""
RELEASE_SWEEP_INTERVAL_S = 300.0
DEPLOYMENTS_KEPT = 20
"""The number of an app's finished deployments that are kept, besides the one that finished last."""
RELEASES_KEPT = 100
"""The number of an app's newest releases that are kept even if they only changed its configuration."""
RELEASES_KEPT_BYTES = 8 * MIB
"""Half of an app's budget in the store, so that its history cannot keep it at that budget."""
SLUG_MIN_AGE_S = 600.0
"""The minimum age of a slug or release before it is collected. During a push, both are briefly unused."""
INACTIVE_SLUGS_MAX = 10
"""The number of slugs that an app keeps for rollbacks, unless `META_INACTIVE_SLUGS` overrides it."""
META_INACTIVE_SLUGS = "gc.max_inactive_slug_releases"


def stale_releases(
    releases: Sequence[Release], slugs: Collection[str], active_ids: Collection[str], max_inactive_slugs: int
) -> list[Release]:
    """Return the releases whose slug is inactive and not among the `max_inactive_slugs` newest inactive slugs.

    `releases` are those of one app, newest first. `slugs` holds the IDs of all slugs, and `active_ids` the IDs of
    the releases that must be kept.
    """
    slugs_of = {release.id: {id for id in release.all_artifact_ids if id in slugs} for release in releases}
    kept_slugs = {id for release in releases if release.id in active_ids for id in slugs_of[release.id]}
    inactive_count = 0
    for release in releases:  # The slugs of one release count as one.
        if inactive_count < max_inactive_slugs and slugs_of[release.id] - kept_slugs:
            kept_slugs |= slugs_of[release.id]
            inactive_count += 1
    return [release for release in releases if slugs_of[release.id] - kept_slugs]


def surplus_releases(releases: Sequence[Release], slugs: Collection[str], active_ids: Collection[str]) -> list[Release]:
    """Return the releases beyond `RELEASES_KEPT`, except the newest of each slug. See `stale_releases`."""
    newest_by_slug = {
        id: release.id for release in reversed(releases) for id in release.all_artifact_ids if id in slugs
    }
    kept_ids = {*active_ids, *newest_by_slug.values()}
    return [release for release in releases[RELEASES_KEPT:] if release.id not in kept_ids]


def overflowing_releases(releases: Sequence[Release], active_ids: Collection[str]) -> list[Release]:
    """Return the inactive releases beyond `RELEASES_KEPT_BYTES`. See `stale_releases`."""
    totals_bytes = accumulate(len(msgspec.json.encode(release)) for release in releases)
    return [
        release
        for release, total_bytes in zip(releases, totals_bytes, strict=True)
        if total_bytes > RELEASES_KEPT_BYTES and release.id not in active_ids
    ]


class ReleaseCollector:
    """Remove releases that are too old to roll back to, then the slugs that no release uses.

    A sweep reads the releases of only those apps that have changed, or whose release counter has.
    """

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._counter_revisions: dict[str, int] = {}
        self._artifact_ids_by_app: dict[str, set[str]] = {}
        self._unfinished_apps: dict[str, AgeTracker] = {}
        """The apps that the next sweep must visit again, with the ages of their stale releases."""
        self._slug_ages = AgeTracker()
        self._changed_app_ids: set[str] = set()
        desired.subscribe(self._changed_app_ids.add)

    async def sweep(self) -> None:
        await self._desired.wait_synced()
        counters = (await self._store.raw.range(tables.RELEASE_NUMBERS.prefix)).items
        revisions = {item.key.removeprefix(tables.RELEASE_NUMBERS.prefix): item.mod_revision for item in counters}
        self._changed_app_ids.update(app_id for app_id, _ in revisions.items() ^ self._counter_revisions.items())
        self._counter_revisions = revisions
        slugs: set[str] = set()
        needed_by_builds: set[str] = set()
        async for page in self._store.raw.pages(tables.ARTIFACTS.prefix):
            artifacts = tables.ARTIFACTS.decode_all(page.items).readable
            slugs.update(id for id, artifact in artifacts.items() if artifact.kind == "slug")
            needed_by_builds.update(id for artifact in artifacts.values() for id in built_with(artifact))
        for app_id in sorted(self._changed_app_ids | self._unfinished_apps.keys()):
            self._changed_app_ids.discard(app_id)
            ages = self._unfinished_apps.setdefault(app_id, AgeTracker())
            with suppress(RecordUnreadable):
                if await self._collect_releases(app_id, slugs, ages):
                    del self._unfinished_apps[app_id]
        old_slugs = self._slug_ages.older_than(SLUG_MIN_AGE_S, slugs)
        if candidates := old_slugs.difference(needed_by_builds, *self._artifact_ids_by_app.values()):
            # A build has no release while its change waits for the app's lock, or for its other builds.
            inputs = list((await tables.CHANGE_INPUTS.list(self._store.raw)).readable.values())
            inputs += [item.value for item in (await self._store.raw.range(tables.CHANGE_BUILDS.prefix)).items]
            candidates = {id for id in candidates if not any(id.encode() in content for content in inputs)}
            if (await self._store.raw.range(tables.PUSH_LOCKS.prefix)).items:
                # A running build may have mounted any shared artifact, and has no slug yet that would name it.
                candidates = {id for id in candidates if not id.startswith(SHARED_ID_PREFIX)}
            with suppress(RecordUnreadable):  # That release may use any slug. The next sweep tries again.
                await self._store.delete_unused_slugs(candidates)

    async def _collect_releases(self, app_id: str, slugs: Collection[str], ages: AgeTracker) -> bool:
        """Remove the releases that have been stale for long enough. Return whether no stale release remains."""
        releases = (await tables.RELEASES.list(self._store.raw, f"{app_id}/")).complete()
        app, stale_ids = self._desired.apps.get(app_id), set()
        if (
            app
            and not self._desired.is_held(app_id)
            and len(releases) > min(_max_inactive_slugs(app), INACTIVE_SLUGS_MAX)
        ):
            stale_ids = await self._stale_release_ids(app, slugs)
            for release_id in sorted(ages.older_than(SLUG_MIN_AGE_S, stale_ids)):
                if await self._store.remove_release(app, release_id):
                    log.info("removed old release %s of %s", release_id, app.name)
                    releases.pop(f"{app_id}/{release_id}", None)
                    stale_ids.remove(release_id)
        self._artifact_ids_by_app.pop(app_id, None)
        if releases:
            self._artifact_ids_by_app[app_id] = {id for release in releases.values() for id in release.all_artifact_ids}
        return not stale_ids

    async def _stale_release_ids(self, app: App, slugs: Collection[str]) -> set[str]:
        releases = await self._store.history(app.id)
        formations = self._desired.formations_of(app.id)
        active_ids = {app.release_id, *(formation.release_id for formation in formations if formation.processes)}
        jobs = (job for job in self._hosts.jobs_of(app.id) if job.status not in TERMINAL_JOB_STATUSES)
        active_ids.update(job.spec.labels.get("release", "") for job in jobs)  # It says which grants a job needs.
        if deployment := self._desired.active_deployment(app.id):
            active_ids |= {deployment.old_release_id, deployment.new_release_id}
        current = next((release for release in releases if release.id == app.release_id), None)
        # Rejected pushes must not displace the release that a rollback would restore.
        if current and (rollback_target := release_history.rollback_target(releases, current)):
            active_ids.add(rollback_target.id)
        stale = stale_releases(releases, slugs, active_ids, _max_inactive_slugs(app))
        stale_ids = {release.id for release in stale + surplus_releases(releases, slugs, active_ids)}
        if retained_ids := stale_ids & await self._restorable_release_ids(app):
            self._changed_app_ids.add(app.id)  # They expire without any change.
        return stale_ids - retained_ids | {release.id for release in overflowing_releases(releases, active_ids)}

    async def _restorable_release_ids(self, app: App) -> set[str]:
        """Return the releases that served while there is WAL, if a kit's bucket holds their slugs."""
        if not await tables.RECOVERY_KIT.get(self._store.raw):
            return set()
        history = await tables.HISTORIES.get(self._store.raw, app.id) or StoredHistory()
        recent = (item for item in history.entries if item.at > clock.now_s() - HISTORY_S)
        return {id for item in recent if item.kind == EntryKind.RELEASE for id in (item.previous, item.value)}


class GarbageCollector:
    """The garbage collector of the controller leader."""

    def __init__(
        self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, ports: PortReservations
    ) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._ports = ports
        self._orphan_route_ages = AgeTracker()

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        self._routes = informers.of(ROUTES)
        self._purged_apps = supervisor.queue("purged app cleanup", self.collect_purged_app, concurrency=2)
        self._build_caches = supervisor.queue("build cache cleanup", self._collect_build_cache, concurrency=2)
        self._route_loop = supervisor.loop("route cleanup", self._collect_routes)
        self._event_loop = supervisor.every("event cleanup", RELEASE_SWEEP_INTERVAL_S, self._store.prune_events)
        self._port_loop = supervisor.loop("port cleanup", self._collect_ports)
        releases = ReleaseCollector(self._store, self._desired, self._hosts)
        supervisor.every("release cleanup", RELEASE_SWEEP_INTERVAL_S, releases.sweep)
        self._deployments = informers.of(tables.DEPLOYMENTS)
        self._finished_deployments = RecordIndex(
            self._deployments, lambda item: [item.app_id] if item.finished_at else []
        )
        self._finished_deployments.subscribe(supervisor.queue("deployment cleanup", self._collect_deployments).add)
        self._routes.subscribe(lambda _: self._route_loop.add_after("", SWEEP_INTERVAL_S))
        self._desired.subscribe(self._app_changed)
        self._hosts.subscribe_apps(supervisor, self._app_changed)
        self._hosts.subscribe_hosts(supervisor, self._host_changed)
        for host_id in self._hosts.by_id:
            self._host_changed(host_id)

    def _app_changed(self, app_id: str) -> None:
        self._port_loop.add_after("", SWEEP_INTERVAL_S)
        self._event_loop.add_after("", SWEEP_INTERVAL_S)
        if app_id not in self._desired.apps:
            self._route_loop.add_after("", SWEEP_INTERVAL_S)
        if app_id in self._desired.trashed_apps:
            self._build_caches.add(app_id)
        self._queue_if_purged(app_id)

    def _host_changed(self, host_id: str) -> None:
        self._port_loop.add_after("", SWEEP_INTERVAL_S)
        for app_id in self._desired.trashed_apps:
            self._build_caches.add(app_id)
        host = self._hosts.by_id.get(host_id)
        for app_id in (*self._desired.deleted_apps, *(host.jobs_by_app if host else ())):
            self._queue_if_purged(app_id)

    def _queue_if_purged(self, app_id: str) -> None:
        if app_id and (app_id in self._desired.deleted_apps or not self._desired.exists(app_id)):
            self._purged_apps.add_after(app_id, GC_INTERVAL_S)

    async def _collect_deployments(self, app_id: str) -> None:
        """Remove an app's oldest finished deployments. The deletions queue the app again, in case there are more."""
        finished = self._finished_deployments.get(app_id)
        if len(finished) > DEPLOYMENTS_KEPT + 1:
            # The last one may still be watched, and a wrong clock can make it appear old.
            del finished[max(finished, key=self._deployments.revisions.__getitem__)]
            surplus = sorted(finished.values(), key=lambda deployment: -deployment.created_at)[DEPLOYMENTS_KEPT:]
            await self._store.raw.txn([], deployment_deletes(surplus[:DEPLOYMENTS_KEPT]))

    # Routes and ports

    async def _collect_routes(self) -> float | None:
        """Remove the routes that stay without an app."""
        await self._routes.synced.wait()
        await self._desired.wait_synced()
        orphans = {
            route.id: name
            for name, route in self._routes.readable.items()
            if route.owner and route.owner not in self._desired.apps and not self._desired.is_frozen(route.owner)
        }
        for route_id in sorted(self._orphan_route_ages.older_than(SWEEP_INTERVAL_S / 2, orphans)):
            if await transact(self._store.raw, partial(_remove_orphaned_route, orphans[route_id], route_id)):
                log.info("removed route %s because its app no longer exists", route_id)
        return SWEEP_INTERVAL_S if orphans else None

    async def _collect_ports(self) -> float | None:
        await self._desired.wait_synced()
        addresses = [node.address for node in (await NODES.list(self._store.raw)).complete().values()]
        is_waiting = await self._ports.release_unused(self._desired.app_ids(), addresses, self._is_idle)
        return SWEEP_INTERVAL_S if is_waiting else None

    def _is_idle(self, app_id: str, type: str) -> bool:
        """Return whether a process type has no job on any node, and is not about to get one."""
        desired, hosts = self._desired, self._hosts
        if not desired.is_current or desired.is_frozen(app_id) or desired.active_deployment(app_id):
            return False
        may_run = app_id in desired.apps and not desired.is_suspended(app_id)
        if self._ports.is_scarce and app_id in desired.asleep_app_ids and is_web(type):
            may_run = False
        if may_run and any(formation.processes.get(type) for formation in desired.formations_of(app_id)):
            return False
        if not hosts.by_id or hosts.down_nodes() or not all(host.is_current for host in hosts.by_id.values()):
            return False
        return all(job.group.type != type for job in hosts.fleet.jobs_of(app_id))

    # Apps in the trash

    async def _collect_build_cache(self, app_id: str) -> float | None:
        """Remove the build cache of an app in the trash. A node that is down queues the app again when it returns.

        The volume's record stays. If the app is restored, its next build finds no cache and creates an empty one.
        """
        await self._desired.wait_synced()
        cache = self._desired.volumes_of(app_id).get(f"{app_id}.{BUILD_CACHE_VOLUME}")
        if cache is None:
            return None
        delay_s = None
        for name, host_id in (cache.obsolete_copies | {cache.name_on_host: cache.host_id}).items():
            if await tables.TRASH.get(self._store.raw, app_id) is None:
                return None  # The app was restored or purged.
            try:
                if self._hosts.node_state(host_id) == "up":
                    await self._hosts.by_id[host_id].client.remove_volume(name)
                    log.info("removed volume %s from %s", name, host_id)
            except NotFound:
                pass
            except ServiceError:  # A build is still stopping, or the node did not respond.
                delay_s = GC_INTERVAL_S
        return delay_s

    # Purged apps

    async def collect_purged_app(self, app_id: str) -> float | None:
        """Remove the logs of an app that does not exist, and its other data once its last job has ended."""
        await self._hosts.wait_reported()
        if not self._desired.exists(app_id) and await self._store.is_purged(app_id):
            await self._remove_jobs(app_id)
        if app_id not in self._desired.deleted_apps or self._hosts.fleet.jobs_of(app_id):
            return None
        if await tables.TOMBSTONES.get(self._store.raw, app_id) is None:
            return None
        if not await self._remove_volumes(app_id):
            return GC_INTERVAL_S
        await self._store.remove_app_from_ssh_keys(app_id)
        await self._store.purge_deleted_app(app_id)
        return None

    async def _remove_jobs(self, app_id: str) -> None:
        """Remove an app's ended jobs with their logs and files. This also covers a node that returns later.

        By then the tombstone may be gone, without which the scheduler does not stop one-off jobs.
        """
        for host in [host for host in self._hosts.by_id.values() if host.is_current]:
            for job in list(host.jobs_by_app.get(app_id, {}).values()):
                if not {"app_name", "release"} <= job.spec.labels.keys():
                    continue
                if job.status in TERMINAL_JOB_STATUSES:
                    await host.client.remove_job(job.spec.id)
                elif job.status != "stopping" and not job.spec.labels.get("type"):
                    await host.client.stop(job.spec.id)
            with suppress(NotFound):  # A node of release 1.1 retains no files.
                await host.client.remove_retained_files(app_id)

    async def _remove_volumes(self, app_id: str) -> bool:
        """Delete an app's volumes from all reachable hosts. Return whether none remains on a cluster member."""
        records = (await self._store.volumes(app_id)).values()
        ids = {record.id for record in records} | {record.move.id for record in records if record.move}
        obsolete = {name for record in records for name in record.obsolete_copies}
        host_ids = {record.host_id for record in records if record.host_id and record.state != "missing"}
        host_ids.update(record.move.host_id for record in records if record.move)
        host_ids.update(host_id for record in records for host_id in record.obsolete_copies.values())
        is_done = all(self._hosts.node_state(host_id) != "down" for host_id in host_ids)
        for host in [host for host in self._hosts.by_id.values() if host.is_current]:
            try:
                for name in [volume.name for volume in await host.client.volumes()]:
                    parsed = parse_volume_name(name)
                    if name in obsolete or (parsed.id in ids if parsed else ownership.is_own_volume(app_id, name)):
                        await host.client.remove_volume(name)
                        log.info("removed volume %s from %s", name, host.id)
            except ServiceError as error:
                log.warning("failed to remove volumes of deleted app %s from %s: %s", app_id, host.id, error.message)
                is_done = False
        return is_done


async def _remove_orphaned_route(name: str, route_id: str, transaction: Transaction) -> bool:
    route = await transaction.get(ROUTES, name)
    if route is None or route.id != route_id:
        return False
    if await transaction.exists(tables.APPS, route.owner) or await transaction.exists(tables.ROUTE_MOVES, route.owner):
        return False
    transaction.delete(ROUTES, name)
    return True


def _max_inactive_slugs(app: App) -> int:
    text = app.meta.get(META_INACTIVE_SLUGS, "")
    return int(text) if text.isdecimal() and len(text) < 10 else INACTIVE_SLUGS_MAX
