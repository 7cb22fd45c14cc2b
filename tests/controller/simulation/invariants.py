"""What must hold in every run of the simulation.

Safety, checked at every job event and every change of the store:

S1. No two jobs mount one exclusive volume, counting every copy of it on every host.
S2. A job finds in its volume what the previous job wrote.
S3. A singleton never runs twice.
S4. No two apps use the same port, even on different hosts.
S5. An app that no user touches loses no job to the controller, even while one of its records is unreadable.
S6. No live app loses a route that its user did not remove.
S7. No task or request raises an unexpected exception. `run.py` checks this one.
S8. A schedule never has two runs in progress on one host.

Convergence, which must be reached after the last fault:

C1. There is a leader, and no task is failing.
C2. No deployment, lock, move or cleanup remains unfinished.
C3. Exactly the desired jobs run, all of the current release.
C4. Every acknowledged app, route and scale is in effect, and every app has its name and its default route.
C5. The latest data of each volume is where its record says, and there is no other copy.
C6. A purged app leaves no record, name, route, volume or unfinished task. An ended task is kept for ten minutes.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator

from controller import tables
from controller.model.apps import App
from discovery import clock
from discovery.kit.table import Owner
from discovery.store.operations import KeyEvent
from hostd.tables import VOLUMES
from hostd.types.jobs import Job
from hostd.types.volumes import VolumeMount, parse_volume_name
from router.tables import ROUTES
from tests.controller.conftest import DOMAIN
from tests.controller.simulation.cluster import SimulatedCluster
from tests.controller.simulation.users import BYSTANDER_JOB_COUNT, SimulatedUsers

log = logging.getLogger(__name__)

DETECTION_DELAY_MAX_S = 30.0
"""For how long the controller may count a job that a fault has ended."""


def _label(job: Job, name: str) -> str:
    return job.spec.labels.get(name, "")


def _record_name(job: Job, mount: VolumeMount) -> str:
    parsed = parse_volume_name(mount.name)
    return f"{_label(job, 'app')}.{parsed.name if parsed else mount.name}"


class Invariants:
    def __init__(self, cluster: SimulatedCluster, users: SimulatedUsers) -> None:
        self.violations: list[str] = []
        self._cluster = cluster
        self._users = users
        self._last_writers: dict[str, str] = {}

    def _require(self, holds: object, message: str) -> None:
        if not holds:
            log.warning("VIOLATION %s", message)
            self.violations.append(message)

    def on_job_event(self, kind: str, job: Job) -> None:
        log.info("%s: %s %s", job.host_id, job.spec.id, kind)
        if kind == "started":
            self._write_volumes(job)
            for other in self._cluster.live_jobs():
                if other is not job:
                    self._check_pair(job, other)
        elif kind == "stopping" and _label(job, "app") == self._users.bystander.id:
            self._check_bystander(job)

    def _write_volumes(self, job: Job) -> None:
        contents = self._cluster.hosts[job.host_id].contents
        for mount in job.spec.volumes:
            name, found = _record_name(job, mount), contents.get(mount.name, "")
            self._require(found == self._last_writers.get(name, ""), f"S2: {job.spec.id} found {found!r} in {name}")
            contents[mount.name] = self._last_writers[name] = job.spec.id

    def _check_pair(self, job: Job, other: Job) -> None:
        pair = f"{job.spec.id} and {other.spec.id}"
        if _label(job, "app") != _label(other, "app"):
            self._require(set(job.ports).isdisjoint(other.ports), f"S4: {pair} share a port")
            return
        volumes = {_record_name(job, mount) for mount in job.spec.volumes if mount.is_exclusive}
        other_volumes = {_record_name(other, mount) for mount in other.spec.volumes}
        self._require(volumes.isdisjoint(other_volumes), f"S1: {pair} mount one volume")
        self._require(not (job.spec.is_singleton and _label(job, "type") == _label(other, "type")), f"S3: {pair} run")
        are_runs = _label(job, "schedule") and _label(other, "schedule")
        self._require(not (are_runs and job.host_id == other.host_id), f"S8: {pair} overlap")

    def _check_bystander(self, stopped: Job) -> None:
        remaining = [
            job
            for host in self._cluster.hosts.values()
            for job in host.jobs.values()
            if _label(job, "app") == self._users.bystander.id
            and job.spec.id not in host.stops
            and (not job.ended_at or clock.now_s() - job.ended_at < DETECTION_DELAY_MAX_S)
        ]
        self._require(len(remaining) >= BYSTANDER_JOB_COUNT, f"S5: {stopped.spec.id} was stopped")

    def on_store_events(self, events: list[KeyEvent]) -> None:
        for event in events:
            key = event.record.key.decode()
            log.debug("%s = %s", key, event.record.value[:600])
            if key.startswith(ROUTES.prefix) and event.previous and not event.record.value:
                self._check_removed_route(event.previous.value)

    def _check_removed_route(self, value: bytes) -> None:
        if self._users.bystander.id.encode() in value or not value.endswith(b"}"):
            self._require(False, "S6: the bystander lost its route")
            return
        route = ROUTES.decode("", value)
        for model in self._users.apps:
            if model.id == route.owner and not model.may_be_deleted:
                name = self._cluster.records(tables.APPS, model.id)[model.id].name
                is_needed = route.id in model.domains or route.domain == f"{name}.{DOMAIN}"
                self._require(not is_needed, f"S6: {name} lost the route {route.domain}")

    def differences(self) -> Iterator[str]:
        """Yield the reasons why the cluster has not converged."""
        cluster = self._cluster
        if cluster.leader_address() is None:
            yield "C1: there is no leader"
        for daemon in cluster.controllers.values():
            yield from (f"C1: {failure}" for failure in daemon.health.problems())
        for table in (tables.DEPLOYMENT_LOCKS, tables.ROUTE_MOVES, tables.TOMBSTONES):
            yield from (f"C2: {key} remains" for key in cluster.values(table.prefix))
        for id, deployment in cluster.records(tables.DEPLOYMENTS).items():
            if not deployment.finished_at:
                yield f"C2: deployment {id} is {deployment.status}"
        apps = cluster.records(tables.APPS)
        restorable_ids = apps.keys() | cluster.records(tables.TRASH).keys()
        yield from self._job_differences(apps)
        yield from self._broken_promises(apps, restorable_ids)
        yield from self._volume_differences(apps, restorable_ids)
        yield from self._leftovers(apps, restorable_ids)

    def _job_differences(self, apps: dict[str, App]) -> Iterator[str]:
        desired: Counter[tuple[str, ...]] = Counter()
        running = Counter(
            tuple(_label(job, name) for name in ("app", "release", "type"))
            for job in self._cluster.live_jobs()
            if _label(job, "type") or _label(job, "app") not in apps
        )
        for name, formation in self._cluster.records(tables.FORMATIONS).items():
            app = apps.get(formation.app_id)
            if app is None or not formation.processes:
                continue
            if formation.release_id != app.release_id and "system" not in app.meta:
                yield f"C3: an old release of {app.name} is scaled to {formation.processes}"
            release = self._cluster.records(tables.RELEASES, name)[name]
            for type, count in formation.processes.items():
                desired[app.id, release.id, type] = 0 if release.processes[type].args[0] == "crash" else count
        if desired != running:
            yield f"C3: missing jobs {dict(desired - running)}, surplus jobs {dict(running - desired)}"

    def _broken_promises(self, apps: dict[str, App], restorable_ids: set[str]) -> Iterator[str]:
        routes = {(route.owner, route.domain) for route in self._cluster.records(ROUTES).values()}
        formations = self._cluster.records(tables.FORMATIONS)
        for model in (self._users.bystander, *self._users.apps):
            app = apps.get(model.id)
            if app is None:
                if not (model.may_be_deleted if model.id in restorable_ids else model.may_be_purged):
                    yield f"C4: app {model.id} is gone"
                continue
            for domain in (f"{app.name}.{DOMAIN}", *model.domains.values()):
                if (app.id, domain) not in routes:
                    yield f"C4: {app.name} has no route {domain}"
            formation = formations.get(f"{app.id}/{app.release_id}")
            count = formation.processes.get("web", 0) if formation else 0
            if count not in model.web_counts | model.uncertain_counts:
                yield f"C4: {app.name} has web={count} instead of {model.web_counts}"

    def _volume_differences(self, apps: dict[str, App], restorable_ids: set[str]) -> Iterator[str]:
        volumes, hosts = self._cluster.records(VOLUMES), self._cluster.hosts
        for name, writer in self._last_writers.items():
            if VOLUMES.owner_id(name) in restorable_ids and name.endswith(".data"):
                if name not in volumes or writer not in hosts[volumes[name].host_id].contents.values():
                    yield f"C5: the data of {name} is lost"
        yield from (f"C2: {name} is moving" for name, item in volumes.items() if item.move and item.app_id in apps)
        if restorable_ids == apps.keys():  # The copies of a deleted app stay as they are until it is restored.
            expected = {(volume.host_id, volume.name_on_host) for volume in volumes.values()}
            found = {(host.id, name) for host in hosts.values() for name in host.volumes - host.placeholders}
            yield from (f"C5: {host_id} has the stray volume {name}" for host_id, name in sorted(found - expected))

    def _leftovers(self, apps: dict[str, App], restorable_ids: set[str]) -> Iterator[str]:
        names = self._cluster.records(tables.APP_NAMES)
        if names != {app.name: app.id for app in apps.values()} or len(names) != len(apps):
            yield f"C6: the name index is {names}"
        for route in self._cluster.records(ROUTES).values():
            if route.owner not in apps:
                yield f"C6: the route {route.domain} has no app"
        for name, task in self._cluster.records(tables.TASKS).items():
            if task.owner and task.owner not in restorable_ids and not task.has_ended:
                yield f"C6: the task {name} is {task.state}"
        for table in tables.CATALOG:
            if table.owner is Owner.APP:
                for name in self._cluster.records(table):
                    if table.owner_id(name) not in restorable_ids:
                        yield f"C6: {table.key(name)} remains"
