"""Put idle apps to sleep. Runs in the controller leader.

An awake app has no `SleepState`. Once it has been idle for long enough, it goes through two phases:

1. `draining`: the routers hold its requests instead of forwarding them, and then drop it from their load reports.
2. `asleep`: no router reports it any more, and the scheduler stops its web processes.

A router with a request deletes the state in either phase. The jobs are therefore never stopped under a request.

Idle time starts again whenever a report changes, and does not run while a registered router has not reported. It is
measured on this leader's monotonic clock, so a new leader starts from zero.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from contextlib import suppress

from controller import tables
from controller.model.names import is_web
from controller.state.desired import DesiredState
from controller.state.fleet.backoff import CrashHistory
from controller.state.fleet.diff import ACTIVE_STATES, JobGroup
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.kept_paths import is_copying
from controller.state.load import AppLoad, LoadTracker
from controller.state.ownership import linked_app_names
from controller.state.store import ControllerStore, event_put, startable_artifacts
from discovery import clock
from discovery.client import Services
from discovery.errors import RecordUnreadable
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers, InstanceInformer
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid, NotFound
from router.tables import LOAD_REPORTS, POLICIES, ROUTES, SLEEP_STATES
from router.types import ASLEEP, DRAINING, FAILING, AppPolicy, Route, SleepState

log = logging.getLogger(__name__)

ROUTER_SERVICE = "router"
RECHECK_INTERVAL_S = 5.0
"""How often an app is checked while its web jobs are starting or crashing, since both states end with time."""
FAILING_CRASHES_MIN = 3
"""After this many crashes per desired job, requests are refused instead of held."""
FAILING_WINDOW_S = 60.0
"""How long a crash counts. It exceeds the scheduler's longest restart delay."""
START_GRACE_S = 600.0
"""How long a starting job keeps its app awake. Sleep then stops a job that hangs, so that a wake replaces it."""


def wakeable_app_ids(routes: Collection[Route]) -> set[str]:
    """Return the apps that have HTTP routes and no others. Routers hold only HTTP requests."""
    return {route.owner for route in routes} - {route.owner for route in routes if route.kind != "http"}


def is_quiet(load: AppLoad, router_ips: set[str]) -> bool:
    """Return whether every registered router reports an app, and none has a request in progress."""
    reporting_ips = {host_ip for _, host_ip, _ in load}
    return bool(load) and reporting_ips >= router_ips and not any(item.concurrent_requests for item in load.values())


class SleepManager:
    """Maintain the `SleepState` of each app, for one leader term. `crashes` returns a group's crash history."""

    def __init__(
        self,
        store: ControllerStore,
        services: Services,
        desired: DesiredState,
        hosts: HostTracker,
        load: LoadTracker,
        crashes: Callable[[JobGroup], CrashHistory],
    ) -> None:
        self._store = store
        self._services = services
        self._desired = desired
        self._hosts = hosts
        self._load = load
        self._crashes = crashes
        self._idle_since_s: dict[str, tuple[object, float]] = {}
        """For each idle app, the activity that was last observed, and when it was first observed."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Reconcile an app after each change that concerns it, and when its idle time has passed."""
        self._informers = informers
        self._queue = supervisor.queue("sleep", self._reconcile)
        self._policies = informers.of(POLICIES)
        self._routes = informers.of(ROUTES)
        self._apps = informers.of(tables.APPS)
        self._routes_by_app = RecordIndex(self._routes, lambda route: [route.owner])
        self._apps_by_name = RecordIndex(self._apps, lambda app: [app.name])
        self._apps_by_link = RecordIndex(self._apps, linked_app_names)
        self._routes_by_app.subscribe(self._app_changed)
        self._apps_by_link.subscribe(self._link_changed)
        self._routers = InstanceInformer(self._services, ROUTER_SERVICE, self._routers_changed)
        supervisor.start("routers", self._routers.run)
        self._policies.subscribe(self._queue.add)
        self._desired.subscribe(self._app_changed)
        self._hosts.subscribe_apps(supervisor, self._app_changed)
        self._load.subscribers.add(supervisor, self._app_changed)

    def _app_changed(self, app_id: str) -> None:
        if app_id in self._policies.readable or app_id in self._desired.sleep_states:
            self._queue.add(app_id)

    def _link_changed(self, app_name: str) -> None:
        for app_id in self._apps_by_name.get(app_name):
            self._app_changed(app_id)

    def _routers_changed(self, _: object) -> None:
        for app_id in self._policies.readable:
            self._queue.add(app_id)

    async def _reconcile(self, app_id: str) -> float | None:
        await self._routers.synced.wait()
        await self._informers.wait_synced(POLICIES, ROUTES, LOAD_REPORTS)
        await self._desired.wait_synced()
        is_blocked = await self._is_blocked(app_id)
        idle = self._idle_since_s.pop(app_id, None)
        if app_id in self._policies.unreadable or app_id in self._informers.of(SLEEP_STATES).unreadable:
            return None
        policy, before = self._policies.get(app_id) or AppPolicy(), self._desired.sleep_states.get(app_id)
        delay_s = None
        if is_blocked and policy.sleep_after_s > 0:
            after: SleepState | None = before or FAILING
        elif self._desired.is_held(app_id):
            after = None if before == FAILING else before
        elif (
            policy.sleep_after_s <= 0 or not self._can_wake(app_id) or (before == DRAINING and self._may_miss_clients())
        ):
            after = None
        elif before == DRAINING:
            after = DRAINING if self._load.of_app(app_id) else ASLEEP
        elif before == ASLEEP:
            after = ASLEEP
        else:
            after, delay_s = self._observe_awake(app_id, policy, idle)
        if after != before and not await self._replace(app_id, policy, before, after):
            return RECHECK_INTERVAL_S
        return delay_s

    async def _is_blocked(self, app_id: str) -> bool:
        """Return whether an awake app has no web job, and gets none because of a suspension or an unreadable record."""
        is_awake = app_id in self._apps.revisions and self._desired.sleep_states.get(app_id) in (None, FAILING)
        jobs = self._hosts.fleet.jobs_of(app_id)
        if not is_awake or any(is_web(job.group.type) and job.state in ACTIVE_STATES for job in jobs):
            return False
        if self._desired.is_held(app_id) and not self._desired.startable_while_held(app_id):
            return True
        try:
            for release_id in sorted({group.release_id for group in self._desired.counts(app_id)}):
                with suppress(NotFound, Invalid):
                    await startable_artifacts(self._store, await self._store.release(app_id, release_id))
        except RecordUnreadable:
            return True
        return False

    def _can_wake(self, app_id: str) -> bool:
        """Return whether all of an app's known clients would wake it."""
        app = self._desired.apps.get(app_id)
        routes = self._routes_by_app.get(app_id).values()
        return app is not None and app_id in wakeable_app_ids(routes) and not self._apps_by_link.get(app.name)

    def _may_miss_clients(self) -> bool:
        """Return whether an unreadable record could hide a request, a link, or a TCP or UDP route of any app."""
        unknown_routes = (name for name in self._routes.unreadable if name not in self._routes.last_known)
        return (
            not self._load.is_complete
            or any(name.startswith(("tcp/", "udp/")) for name in unknown_routes)
            or any(app_id not in self._apps.last_known for app_id in self._apps.unreadable)
        )

    def _observe_awake(
        self, app_id: str, policy: AppPolicy, idle: tuple[object, float] | None
    ) -> tuple[SleepState | None, float | None]:
        """Track an awake app's idle time. Return its next state, and the seconds until time alone may change that."""
        if self._desired.active_deployment(app_id) or is_copying(self._hosts.jobs_of(app_id)):
            return None, None
        now_s, load, counts = clock.monotonic_s(), self._load.of_app(app_id), self._desired.counts(app_id)
        jobs = [job for job in self._hosts.fleet.jobs_of(app_id) if is_web(job.group.type)]
        is_failing = all(job.state != "up" for job in jobs) and self._cannot_start(app_id, now_s)
        is_starting = any(
            job.state in ("pending", "starting")
            and now_s - job.created_at < START_GRACE_S
            and self._crashes(job.group).count < FAILING_CRASHES_MIN
            for job in jobs
        )
        is_crashing = is_failing and any(is_web(group.type) for group in counts)
        delays_s = [RECHECK_INTERVAL_S] if is_starting or is_crashing else []
        if self._may_miss_clients():
            delays_s.append(max(policy.sleep_after_s, RECHECK_INTERVAL_S))
        elif not is_starting and is_quiet(load, {router.host for router in self._routers.instances.values()}):
            last_activity, since_s = idle or (None, now_s)
            if last_activity != (load, counts):
                since_s = now_s
            if now_s >= since_s + policy.sleep_after_s:
                return DRAINING, None
            self._idle_since_s[app_id] = (load, counts), since_s
            delays_s.append(since_s + policy.sleep_after_s - now_s)
        return FAILING if is_failing else None, min(delays_s, default=None)

    def _cannot_start(self, app_id: str, now_s: float) -> bool:
        """Return whether all of an app's web processes are in a crash loop, or it has none."""
        counts = self._desired.counts(app_id)
        histories = {group: self._crashes(group) for group in counts if is_web(group.type)}
        return all(
            history.count >= FAILING_CRASHES_MIN * counts[group] and now_s - history.last_exit_s < FAILING_WINDOW_S
            for group, history in histories.items()
        )

    async def _replace(
        self, app_id: str, policy: AppPolicy, before: SleepState | None, after: SleepState | None
    ) -> bool:
        """Change an app's state. Return `False` if the store no longer agrees with the basis of the decision."""

        async def replace(transaction: Transaction) -> bool:
            if await transaction.get(SLEEP_STATES, app_id) != before:
                return False
            if after is None:
                transaction.delete(SLEEP_STATES, app_id)
                return True
            if await transaction.get(POLICIES, app_id) != policy or not await transaction.exists(tables.APPS, app_id):
                return False
            if after != FAILING and (
                not await transaction.get(tables.APPS, app_id)
                or await transaction.exists(tables.DEPLOYMENT_LOCKS, app_id)
            ):
                return False
            await transaction.put(SLEEP_STATES, app_id, after)
            if after == ASLEEP:
                transaction.add(event_put("sleep", app_id, app_id, after))
            return True

        is_replaced = await transact(self._store.raw, replace)
        if is_replaced and after == ASLEEP:
            log.info("app %s is asleep", app_id)
        return is_replaced
