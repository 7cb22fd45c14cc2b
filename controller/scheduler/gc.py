"""Garbage-collect old releases, unused slugs, and the volumes, logs and SSH keys of deleted apps.

A purged app keeps a tombstone in the store until its last job has ended and its volumes are removed. A later pass
therefore finishes work that a crash or an unreachable host interrupted. For slugs, only the artifact record is removed
here. git-receive holds the blob store's key and deletes the blobs afterwards.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace, ownership, release_history
from controller.state.store import ControllerStore
from controller.types import App, Release
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import TERMINAL_JOB_STATUSES, parse_volume_name

log = logging.getLogger(__name__)
GC_INTERVAL_S = 10.0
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
    slug_of = {release.id: next((id for id in release.artifact_ids if id in slugs), "") for release in releases}
    active_slugs = {slug_of[release.id] for release in releases if release.id in active_ids}
    inactive_slugs = list(dict.fromkeys(slug for slug in slug_of.values() if slug and slug not in active_slugs))
    return [release for release in releases if slug_of[release.id] in inactive_slugs[max_inactive_slugs:]]


class AgeTracker:
    """Measure the age of objects on the local monotonic clock, because their timestamps come from other nodes."""

    def __init__(self) -> None:
        self._first_seen_s: dict[str, float] = {}

    def older_than(self, age_s: float, ids: Iterable[str]) -> set[str]:
        """Return the IDs that were passed to every call for at least `age_s`. Stop tracking IDs that are absent."""
        now_s = clock.monotonic_s()
        self._first_seen_s = {id: self._first_seen_s.get(id, now_s) for id in ids}
        return {id for id, seen_s in self._first_seen_s.items() if now_s - seen_s >= age_s}


class GarbageCollector:
    """The garbage collector of the controller leader."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._deleted_app_ages, self._release_ages, self._slug_ages = AgeTracker(), AgeTracker(), AgeTracker()

    async def run(self) -> None:
        """Clean up after deleted apps until cancelled."""
        while True:
            await asyncio.sleep(GC_INTERVAL_S)
            try:
                if self._desired.is_current:
                    await self.collect_deleted_apps()
            except ServiceError as error:
                log.warning("failed to clean up deleted apps, will retry: %s", error.message)

    async def collect_deleted_apps(self) -> None:
        """Remove the remaining data of every deleted app whose last job has ended."""
        await self._remove_logs()
        apps_with_jobs = {
            job.spec.labels.get("app") for job in self._hosts.jobs() if job.status not in TERMINAL_JOB_STATUSES
        }
        for app_id in self._deleted_app_ages.older_than(GC_INTERVAL_S, self._desired.deleted_apps):
            if app_id not in apps_with_jobs:
                if await self._remove_volumes(app_id):
                    await self._store.remove_app_from_ssh_keys(app_id)
                    await self._store.purge_deleted_app(app_id)

    async def _remove_logs(self) -> None:
        """Remove ended jobs of apps that do not exist, with their logs. This also covers a node that returns later."""
        for host in [host for host in self._hosts.by_id.values() if host.is_current]:
            for job in list(host.jobs.values()):
                labels = job.spec.labels
                is_app_job = {"app", "app_name", "release"} <= labels.keys()
                if not is_app_job or job.status not in TERMINAL_JOB_STATUSES or labels["app"] in self._desired.apps:
                    continue
                try:
                    # The watch may lag, so the store decides.
                    if labels["app"] not in self._desired.trashed_apps and await self._store.is_purged(labels["app"]):
                        await host.client.remove_job(job.spec.id)
                except ServiceError as error:
                    log.warning("failed to remove the log of %s from %s: %s", job.spec.id, host.id, error.message)
                    break

    async def sweep(self) -> None:
        """Remove releases that are too old to roll back to, then the slugs that no release uses."""
        all_releases = await self._store.list_of(keyspace.RELEASES_PREFIX, Release)
        old_release_ids = self._release_ages.older_than(SLUG_MIN_AGE_S, [release.id for release in all_releases])
        release_counts = Counter(release.app_id for release in all_releases)
        slugs = {artifact.id for artifact in await self._store.all_artifacts() if artifact.kind == "slug"}
        for app in list(self._desired.apps.values()):
            if release_counts[app.id] <= _max_inactive_slugs(app):
                continue
            releases = await self._store.history(app.id)
            # Rejected pushes must not displace the release that a rollback would restore.
            rollback_targets = [
                release_history.rollback_target(releases, release)
                for release in releases
                if release.id == app.release_id
            ]
            protected_ids = self._active_release_ids(app) | {release.id for release in rollback_targets if release}
            for release in stale_releases(releases, slugs, protected_ids, _max_inactive_slugs(app)):
                if release.id in old_release_ids and await self._store.remove_release(app, release.id):
                    log.info("removed old release v%d of %s", release.number, app.name)
        await self._store.delete_unused_slugs(self._slug_ages.older_than(SLUG_MIN_AGE_S, slugs))

    def _active_release_ids(self, app: App) -> set[str]:
        formations = [formation for formation in self._desired.formations_of(app.id) if formation.processes]
        deployments = [deployment for deployment in self._desired.active_deployments() if deployment.app_id == app.id]
        release_ids = {app.release_id, *(formation.release_id for formation in formations)}
        return release_ids | {
            id for deployment in deployments for id in (deployment.old_release_id, deployment.new_release_id)
        }

    async def _remove_volumes(self, app_id: str) -> bool:
        """Delete an app's volumes from all reachable hosts. Return whether none remains on a cluster member."""
        records = (await self._store.volumes(app_id)).values()
        ids = {record.id for record in records} | {record.move.id for record in records if record.move}
        obsolete = {name for record in records for name in record.obsolete_copies}
        host_ids = {record.host_id for record in records if record.host_id and record.state != "missing"}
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


def _max_inactive_slugs(app: App) -> int:
    text = app.meta.get(META_INACTIVE_SLUGS, "")
    return int(text) if text.isdecimal() else INACTIVE_SLUGS_MAX
