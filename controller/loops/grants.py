"""End the jobs whose release lacks a grant, and store the grants of apps from release 1.0.0."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from contextlib import suppress

from msgspec import UNSET

from controller import tables
from controller.model.apps import App, is_system
from controller.model.grants import needed_grants
from controller.model.jobs import DATABASE_OPERATION_LABEL
from controller.state import grants
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, NotFound
from hostd import cluster_version
from hostd.tables import CLUSTER_VERSION
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

KILL_DELAY_S = 10.0
"""How long such a job may take to stop. The app's own stop timeout can be a day."""


class GrantEnforcer:
    """It also acts on a frozen or suspended app, because a withdrawal must not depend on the app's other records."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._kill_times_s: dict[str, dict[str, float]] = {}
        """By app ID and job ID, when a stopped job is killed."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        queue = supervisor.queue("grants", self._reconcile)
        self._version = informers.of(CLUSTER_VERSION)

        def check_all(_: str) -> None:
            for app_id in self._desired.apps:
                queue.add(app_id)

        self._version.subscribe(check_all)
        informers.of(tables.CLUSTER_RESTORE).subscribe(check_all)
        self._desired.subscribe(queue.add)
        self._hosts.subscribe_apps(supervisor, queue.add)

    async def _reconcile(self, app_id: str) -> float | None:
        await self._desired.wait_synced()
        app = self._desired.apps.get(app_id)
        if app is None or is_system(app):
            self._kill_times_s.pop(app_id, None)
            return None
        if app.grants is not UNSET:
            return await self._end_jobs(await self._offending_jobs(app), app_id)
        if cluster_version.number_of(self._version.last_known.get("")) < cluster_version.RELEASE_1_1:
            return None  # A controller of release 1.0.0 can still add references without a grant.
        if await tables.CLUSTER_RESTORE.get(self._store.raw) is None:  # A restore writes an app before its releases.
            await grants.edit_grants(self._store, app)
        return None

    async def _offending_jobs(self, app: App) -> list[Job]:
        jobs = [job for job in self._hosts.jobs_of(app.id) if job.status not in TERMINAL_JOB_STATUSES]
        jobs = [job for job in jobs if DATABASE_OPERATION_LABEL not in job.spec.labels]
        needed: dict[str, set[str]] = {"": set()}
        for release_id in sorted({job.spec.labels.get("release", "") for job in jobs} - {""}):
            with suppress(NotFound):
                needed[release_id] = needed_grants(await self._store.release(app.id, release_id))
        if any(_lacks_grant(app, job, needed) for job in jobs):  # The cache may not have a grant that was just added.
            app, _ = await self._store.app_with_revision(app.id)
        return [job for job in jobs if _lacks_grant(app, job, needed)]

    async def _end_jobs(self, jobs: list[Job], app_id: str) -> float | None:
        now_s, earlier_s = clock.monotonic_s(), self._kill_times_s.pop(app_id, {})
        if not jobs:
            return None
        times_s = self._kill_times_s[app_id] = {
            job.spec.id: earlier_s.get(job.spec.id, now_s + KILL_DELAY_S) for job in jobs
        }
        for job in jobs:
            host = self._hosts.by_id.get(job.host_id)
            if host is None or not host.is_current:
                continue  # It must not delay the others.
            with suppress(NotFound, Conflict):  # The job has just ended.
                if job.status != "stopping":
                    await self._hosts.stop(job.spec.id)
                elif now_s >= times_s[job.spec.id]:
                    await host.client.signal(job.spec.id, signal.SIGKILL)
        return max(1.0, min(times_s.values()) - now_s)


def _lacks_grant(app: App, job: Job, needed_by_release: Mapping[str, set[str]]) -> bool:
    needed = needed_by_release.get(job.spec.labels.get("release", ""))
    if needed is None:  # The release was collected while the job's node was away, so nothing shows a port's grant.
        return bool(job.spec.ports)
    return not needed.issubset(app.grants or ())
