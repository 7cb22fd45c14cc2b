"""Keep the list of current problems in the store. The leader writes it, and every controller reads it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.loops.alerts.debounce import ProblemDebouncer
from controller.loops.alerts.nodes import NodeChecker
from controller.model.alerts import Problem
from controller.model.apps import is_allowed_to, is_confined
from controller.model.ci import DeliveryQueue
from controller.model.forks import ForkAllowance
from controller.state.alerts import problems
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore, event_put
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.health import TaskHealth
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table, Transaction, transact
from hostd.problems import JOB_SOURCE_PREFIX, job_task_conditions
from hostd.tables import PROBLEMS, SILENCES, SUSPENSIONS, VOLUMES
from hostd.types.conditions import Condition, node_cause, restart_cause, server_cause
from hostd.types.jobs import Suspension

SOURCE_WAIT_S = 10.0
SILENCES_WAIT_S = 3.0
"""How long a new leader waits for the silences. Without them, it reports everything."""
_CLUSTER = ""
_DATABASE_DEPENDENT_KINDS = ("app-degraded", "app-down", "app-failing", "cron-failed")
_VOLUME_DEPENDENT_KINDS = (
    "app-degraded",
    "app-down",
    "app-waiting",
    "cron-failed",
    "volume-backup-failed",
    "volume-backup-waiting",
)
_NODE_DEPENDENT_KINDS = ("app-waiting", "blob")
_SOURCES: tuple[Table[Any], ...] = (
    PROBLEMS,
    SUSPENSIONS,
    tables.APPS,
    tables.CHANGES,
    tables.DEPLOYMENTS,
    tables.KEPT_MIGRATIONS,
    tables.SCHEDULES,
    tables.WEBHOOK_QUEUES,
)


class ProblemMonitor:
    """Collects the problems during one leader term, separately for each app and for the cluster.

    It does not wait for a source, because it must report that source's failure. It uses the last known records
    instead, so a source that becomes unknown keeps its problems. A problem that only an earlier leader has found is
    kept until every source that could have caused it is known.
    """

    def __init__(self, store: ControllerStore, informers: Informers, hosts: HostTracker, controller_id: str) -> None:
        self._store = store
        self._informers = informers
        self._hosts = hosts
        self._controller_id = controller_id
        self._nodes = NodeChecker(store, hosts, controller_id)
        self._apps = informers.of(tables.APPS)
        self._apps_by_name = RecordIndex(self._apps, lambda app: [app.name])
        self._conditions = RecordIndex(informers.of(PROBLEMS), lambda items: [item.app for item in items])
        self._deployments = RecordIndex(informers.of(tables.DEPLOYMENTS), lambda item: [item.app_id])
        self._changes = RecordIndex(informers.of(tables.CHANGES), lambda item: item.app_ids)
        self._schedules = RecordIndex(informers.of(tables.SCHEDULES), lambda item: [item.app_id])
        self._kept_migrations = informers.of(tables.KEPT_MIGRATIONS)
        self._suspensions = informers.of(SUSPENSIONS)
        self._stored = informers.of(tables.CURRENT_PROBLEMS)
        self._stored_by_app = RecordIndex(self._stored, lambda item: [item.app_id])
        self._service_names = {""}
        """The app names that findings of the node checks have had."""
        self._found_ids: set[str] = set()
        self._resources = RecordIndex(informers.of(tables.RESOURCES), lambda item: item.attachments)
        self._silences = informers.of(SILENCES)
        self._silences_due_s = clock.monotonic_s() + SILENCES_WAIT_S
        self.debouncer = ProblemDebouncer(self._silences.readable.values)

    def start(self, supervisor: Supervisor) -> None:
        """Publish every change until the supervisor ends."""
        queue = supervisor.queue("problem monitor", partial(self._reconcile, supervisor.health))

        def conditions_changed(app_name: str) -> None:
            for app_id in self._apps_by_name.get(app_name) or [_CLUSTER]:
                queue.add(app_id)

        def nodes_checked() -> None:
            self._service_names.update(finding.app for finding in self._nodes.findings)
            for name in sorted(self._service_names):
                conditions_changed(name)

        self._conditions.subscribe(conditions_changed)
        self._apps_by_name.subscribe(lambda name: queue.wake() if name in self._conditions.groups else None)
        self._stored.subscribe(lambda id: queue.wake() if id in self._stored.unreadable else None)
        deliveries = self._informers.of(tables.WEBHOOK_QUEUES)
        for source in (self._apps, deliveries, self._changes, self._deployments, self._schedules, self._stored_by_app):
            source.subscribe(queue.add)
        self._suspensions.subscribe(queue.add)
        self._kept_migrations.subscribe(queue.add)
        self._hosts.subscribe_apps(supervisor, lambda id: queue.add(id) if id in self._stored_by_app.groups else None)
        self._hosts.subscribe_hosts(supervisor, queue.wake)
        self._nodes.start(supervisor, nodes_checked)
        queue.wake()

    def tenant_of(self, problem: Problem) -> str:
        """Return the ID of the team or app whose share of a channel a problem uses. It is empty for the cluster."""
        if app := self._apps.last_known.get(problem.app_id):
            return app.team_id or app.parent_id or app.id
        return "deleted apps" if problem.app_id else _CLUSTER

    async def _reconcile(self, health: TaskHealth, app_id: str) -> float | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._silences_due_s - clock.monotonic_s()):
                await self._silences.synced.wait()
        found = problems.merge_by_id(self._app_problems(app_id) if app_id else self._cluster_problems(health))
        self._found_ids.update(found)
        for id, problem in found.items():
            stored = self._stored.readable.get(id)
            if stored is None or replace(stored, started_at=0) != problem:
                stored = await transact(self._store.raw, partial(_put, problem))
            found[id] = stored
        delay_s = self.debouncer.observe(found if self._has_alerts(app_id) else {}, clock.monotonic_s(), app_id)
        for id in [*self._stored_by_app.get(app_id), *(() if app_id else self._stored.unreadable)]:
            if id in found:
                continue
            if id in self._found_ids or self._are_sources_known(app_id, self._stored.last_known.get(id)):
                await transact(self._store.raw, partial(_delete, id))
                self._found_ids.discard(id)
            else:
                delay_s = min(delay_s or SOURCE_WAIT_S, SOURCE_WAIT_S)
        return delay_s

    def _has_alerts(self, app_id: str) -> bool:
        """Return whether an app's problems cause alerts. An outage of a fork's database is a problem of the fork."""
        app = self._apps.last_known.get(app_id)
        return app is None or (is_allowed_to(app, ForkAllowance.ALERTS) if app.fork else not is_confined(app))

    def _are_sources_known(self, app_id: str, problem: Problem | None) -> bool:
        of = self._informers.of
        if app_id in self._apps.unreadable or not all(of(table).synced.is_set() for table in _SOURCES):
            return False
        match problem:
            case Problem(kind="deploy-failed"):
                return not of(tables.DEPLOYMENTS).unreadable and app_id not in of(tables.WEBHOOK_QUEUES).unreadable
            case Problem(kind="change-unfinished"):
                return not of(tables.CHANGES).unreadable
            case Problem(kind="commit-status" | "deploy-approval"):
                return app_id not in of(tables.WEBHOOK_QUEUES).unreadable
            case Problem(kind="migration-kept"):
                return app_id not in self._kept_migrations.unreadable
            case Problem(kind="cron-failed"):
                return app_id not in map(tables.SCHEDULES.owner_id, of(tables.SCHEDULES).unreadable)
        return not of(PROBLEMS).unreadable and self._nodes.has_report

    def _conditions_of(self, app_name: str) -> list[Condition]:
        """Return the conditions of an app, or of the cluster. Only those of the controllers keep their remedies.

        A remedy becomes a button that acts with the rights of the user who presses it, and its label need not describe
        its request. git-receive and the blob store can publish conditions, and must not gain those rights that way.
        """
        conditions = [replace(item, remedies=UNSET) for item in self._nodes.findings]
        for source, items in self._conditions.get(app_name).items():
            is_from_job = source.startswith(JOB_SOURCE_PREFIX)
            conditions += [replace(item, remedies=UNSET) if is_from_job else item for item in items]
        return [item for item in conditions if item.app == app_name]

    def _cluster_problems(self, health: TaskHealth) -> Iterable[Problem]:
        """Return the problems that concern no known app."""
        has_app_names = self._apps.synced.is_set() or self._apps.revisions
        names = {*self._conditions.groups, *self._service_names} if has_app_names else {""}
        unknown_names = sorted(name for name in names if name not in self._apps_by_name.groups)
        conditions = [condition for name in unknown_names for condition in self._conditions_of(name)]
        if not self._apps.unreadable:  # The app was deleted or renamed. Its outage would be a new alert at once.
            conditions = [item for item in conditions if not (item.app and item.kind in problems.OUTAGE_KINDS)]
        own = job_task_conditions(health, "controller", self._controller_id)  # Their report may be what fails.
        return map(problems.from_condition, [*conditions, *self._nodes.unchecked_losses(), *own])

    def _app_problems(self, app_id: str) -> Iterable[Problem]:
        if (app := self._apps.last_known.get(app_id)) is None:
            return []
        apps = {app_id: app}
        failed_jobs = [job for job in self._hosts.jobs_of(app_id) if job.status in ("crashed", "failed")]
        deliveries = {}
        has_newer_attempt = False
        queue = self._informers.of(tables.WEBHOOK_QUEUES).last_known.get(app_id, DeliveryQueue())
        for delivery in queue.deliveries:
            # A failed push or command has told its user, so only the failure of a webhook is a problem.
            is_unseen_failure = delivery.state == "failed" and delivery.attempt.trigger == "webhook"
            if delivery.action == "deploy" and (delivery.state in ("deployed", "released") or is_unseen_failure):
                deliveries[app_id] = delivery
                has_newer_attempt = False
            elif delivery.action == "deploy" and delivery.attempt_state not in ("ignored", "skipped"):
                has_newer_attempt = True
        conditions = self._conditions_of(app.name)
        conditions += [problems.approval_condition(app, item) for item in queue.deliveries if item.needs_approval]
        if queue.status_error:
            conditions.append(problems.commit_status_condition(app, queue.status_error))
        changes = [record.change for record in self._changes.get(app_id).values()]
        conditions += problems.unfinished_change_conditions(app, changes, self._deployments.get(app_id).values())
        if kept := self._kept_migrations.last_known.get(app_id):
            conditions.append(problems.kept_migration_condition(app, kept))
        if app_id in self._suspensions.revisions:
            suspension = self._suspensions.readable.get(app_id, Suspension(app_name=app.name))
            conditions.append(suspension.condition())
        found = [
            *problems.from_conditions(conditions, apps, failed_jobs),
            *problems.failed_deploys(
                apps,
                self._deployments.get(app_id).values(),
                deliveries,
                failed_jobs,
                has_newer_attempt=has_newer_attempt,
            ),
            *problems.failed_runs(apps, self._schedules.get(app_id).values()),
        ]
        return [replace(item, causes=tuple(sorted(self._possible_causes(item))) or item.causes) for item in found]

    def _possible_causes(self, problem: Problem) -> set[str]:
        """Return what an app depends on, as far as it can explain this kind of problem."""
        causes = set()
        if problem.kind in _DATABASE_DEPENDENT_KINDS:
            appliances = self._informers.of(tables.APPLIANCES).last_known
            for resource in self._resources.get(problem.app_id).values():
                if appliance := appliances.get(resource.appliance):
                    causes |= {server_cause(appliance.id), restart_cause(appliance.id)}
        if problem.kind in _VOLUME_DEPENDENT_KINDS:
            volumes = self._informers.of(VOLUMES)
            for volume in filter(None, map(volumes.last_known.get, volumes.names_of(problem.app_id))):
                causes.add(problems.MOVE_CAUSE if volume.is_offline else node_cause(volume.host_id))
        if problem.kind in _NODE_DEPENDENT_KINDS:
            causes.update(map(node_cause, [*self._hosts.down_nodes(), *self._hosts.draining_nodes()]))
        return causes


async def _put(problem: Problem, transaction: Transaction) -> Problem:
    """Store a problem with its event, and return it with its start time."""
    before = None
    with suppress(RecordUnreadable):
        before = await transaction.get(tables.CURRENT_PROBLEMS, problem.id)
    problem = replace(problem, started_at=before.started_at if before else clock.now_s())
    if await transaction.put(tables.CURRENT_PROBLEMS, problem.id, problem):
        transaction.add(event_put("problem", problem.app_id, problem.id, {"kind": problem.kind}))
    return problem


async def _delete(id: str, transaction: Transaction) -> None:
    with suppress(RecordUnreadable):
        if (before := await transaction.get(tables.CURRENT_PROBLEMS, id)) is None:
            return
        transaction.add(event_put("problem_deleted", before.app_id, id, {"kind": before.kind}))
    transaction.delete(tables.CURRENT_PROBLEMS, id)
