"""Put idle apps to sleep. Runs in the controller leader.

An awake app has no `SleepState`. Once it has been idle for long enough, it goes through two phases:

1. `draining`: the routers hold its requests instead of forwarding them, and then drop it from their load reports.
2. `asleep`: no router reports it any more, and the scheduler stops its web processes.

A router with a request deletes the state in either phase. The jobs are therefore never stopped under a request.

Idle time starts again whenever a report changes, and does not run while a registered router has not reported. It is
measured on this leader's monotonic clock, so a new leader starts from zero.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

import msgspec

from controller.edge.load import LoadTracker
from controller.scheduler.backoff import CrashHistory
from controller.scheduler.desired import DesiredState
from controller.scheduler.diff import JobGroup
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from controller.state.ownership import linked_app_ids
from controller.state.store import ControllerStore, encode, event_put
from controller.types import is_web
from discovery.client import Services, compare_exists, compare_missing, compare_revision, compare_value
from discovery.kit.notifier import ChangeNotifier
from discovery.types import Delete, Put
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from router.client import POLICIES_PREFIX, Routes, decode_route
from router.types import AppPolicy, LoadReport, Route, ServiceLoad, SleepState

log = logging.getLogger(__name__)

ROUTER_SERVICE = "router"
POLL_INTERVAL_S = 0.5
UNUSED_POLL_INTERVAL_S = 60.0
FAILING_CRASHES_MIN = 3
"""After this many crashes per desired job, requests are refused instead of held."""
FAILING_WINDOW_S = 60.0
"""How long a crash counts. It exceeds the scheduler's longest restart delay."""
START_GRACE_S = 600.0
"""How long a starting job keeps its app awake. Sleep then stops a job that hangs, so that a wake replaces it."""
DRAINING, ASLEEP, FAILING = SleepState(phase="draining"), SleepState(phase="asleep"), SleepState(phase="failing")

AppLoad = dict[tuple[str, str, str], ServiceLoad]
"""An app's load by the key of the report, the router's address and the service."""


def loads_by_app(reports: Mapping[str, LoadReport]) -> dict[str, AppLoad]:
    """Group the routers' reports by app ID."""
    loads: defaultdict[str, AppLoad] = defaultdict(dict)
    for key, report in reports.items():
        for service, load in report.services.items():
            loads[load.app_id][key, report.host_ip, service] = load
    return dict(loads)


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
        self._store = store.raw
        self._services = services
        self._desired = desired
        self._hosts = hosts
        self._load = load
        self._crashes = crashes
        self._notifier = ChangeNotifier()
        self._current_watches: set[str] = set()
        self._policies: dict[str, tuple[float, int]] = {}
        """The `sleep_after_s` of each app that can sleep, and the revision of its policy."""
        self._routes: dict[str, Route] = {}
        self._wakeable_app_ids: set[str] | None = None
        """The cached result of `wakeable_app_ids` for `_routes`."""
        self._router_ips: dict[str, str] = {}
        self._idle_since_s: dict[str, tuple[object, float]] = {}
        """By app ID, the activity that was last observed, and when it was first observed."""
        self._settled_versions: tuple[int, int] | None = None
        """The notifiers' versions at a pass that found every app asleep. Only a change then calls for another pass."""

    async def run(self) -> None:
        """Reconcile until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_policies(), name="sleep policies")
            while not (self._policies or self._desired.sleep_states):
                await self._notifier.wait(self._notifier.version, UNUSED_POLL_INTERVAL_S)
            group.create_task(self._watch_routes(), name="sleep routes")
            group.create_task(self._watch_routers(), name="sleep routers")
            while True:
                try:
                    if len(self._current_watches) == 3 and self._desired.is_current and self._load.is_current:
                        await self._reconcile()
                except ServiceError as error:
                    log.warning("failed to update the sleep state of an app, will retry: %s", error.message)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _watch_policies(self) -> None:
        async for event in self._store.watch(POLICIES_PREFIX):
            app_id = event.key.removeprefix(POLICIES_PREFIX)
            self._policies.pop(app_id, None)
            try:
                if event.is_current:
                    self._current_watches.add("policies")
                elif (after_s := msgspec.json.decode(event.value or b"{}", type=AppPolicy).sleep_after_s) > 0:
                    self._policies[app_id] = after_s, event.revision
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                log.error("failed to decode %s: %s", event.key, error)
            self._notifier.notify()

    async def _watch_routes(self) -> None:
        async for event in Routes(self._store).watch():
            self._routes.pop(event.key, None)
            try:
                if event.is_current:
                    self._current_watches.add("routes")
                elif event.value is not None:
                    self._routes[event.key] = decode_route(event.value)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                log.error("failed to decode %s: %s", event.key, error)
            self._wakeable_app_ids = None
            self._notifier.notify()

    async def _watch_routers(self) -> None:
        async for event in self._services.watch(ROUTER_SERVICE):
            if event.instance is None:
                self._current_watches.add("routers")
            elif event.kind == "down":
                self._router_ips.pop(event.instance.id, None)
            else:
                self._router_ips[event.instance.id] = event.instance.host

    async def _reconcile(self) -> None:
        desired = self._desired
        if (versions := (desired.notifier.version, self._notifier.version)) == self._settled_versions:
            return
        if self._wakeable_app_ids is None:
            self._wakeable_app_ids = wakeable_app_ids(self._routes.values())
        can_sleep = (self._policies.keys() & self._wakeable_app_ids) - linked_app_ids(desired.apps.values())
        awake_app_ids = (can_sleep - desired.asleep_app_ids) & desired.apps.keys()
        self._idle_since_s = {id: idle for id, idle in self._idle_since_s.items() if id in awake_app_ids}
        loads = loads_by_app(self._load.reports)
        # Decide before the first write, so that all decisions use the same observations.
        changes = [(id, desired.sleep_states.get(id), self._next_state(id, loads.get(id, {}))) for id in awake_app_ids]
        changes += [(id, desired.sleep_states[id], None) for id in desired.sleep_states.keys() - can_sleep]
        self._settled_versions = None if changes else versions
        for app_id, before, after in changes:
            if after != before:
                await self._replace(app_id, before, after)

    def _next_state(self, app_id: str, load: AppLoad) -> SleepState | None:
        """Return the state that an app should have, unless it is already asleep. Tracks its idle time."""
        now_s = clock.monotonic_s()
        if self._desired.sleep_states.get(app_id) == DRAINING:
            self._idle_since_s.pop(app_id, None)
            return DRAINING if load else ASLEEP
        is_deploying = any(deployment.app_id == app_id for deployment in self._desired.active_deployments())
        jobs = [job for job in self._hosts.fleet.jobs_of(app_id) if is_web(job.group.type)]
        is_failing = not is_deploying and all(job.state != "up" for job in jobs) and self._cannot_start(app_id, now_s)
        is_starting = any(
            job.state in ("pending", "starting")
            and now_s - job.created_at < START_GRACE_S
            and self._crashes(job.group).count < FAILING_CRASHES_MIN
            for job in jobs
        )
        activity = load, self._desired.counts(app_id)
        last_activity, since_s = self._idle_since_s.get(app_id, (None, now_s))
        if activity != last_activity or is_deploying or is_starting or not is_quiet(load, {*self._router_ips.values()}):
            since_s = now_s
        self._idle_since_s[app_id] = activity, since_s
        if now_s - since_s >= self._policies[app_id][0]:
            del self._idle_since_s[app_id]
            return DRAINING
        return FAILING if is_failing else None

    def _cannot_start(self, app_id: str, now_s: float) -> bool:
        """Return whether all of an app's web processes are in a crash loop, or it has none."""
        counts = self._desired.counts(app_id)
        histories = {group: self._crashes(group) for group in counts if is_web(group.type)}
        return all(
            history.count >= FAILING_CRASHES_MIN * counts[group] and now_s - history.last_exit_s < FAILING_WINDOW_S
            for group, history in histories.items()
        )

    async def _replace(self, app_id: str, before: SleepState | None, after: SleepState | None) -> None:
        """Change an app's state, unless it has changed meanwhile. A new state also needs the policy to be current."""
        key = keyspace.sleep_state(app_id)
        guards = [compare_value(key, encode(before)) if before else compare_missing(key)]
        if after:
            if app_id not in self._policies:
                return
            guards += [
                compare_revision(POLICIES_PREFIX + app_id, self._policies[app_id][1]),
                compare_exists(keyspace.app(app_id)),
                compare_missing(keyspace.deployment_lock(app_id)),
            ]
        writes = [Put(key, encode(after)) if after else Delete(key)]
        if after == ASLEEP:
            writes.append(event_put("sleep", app_id, app_id, after))
        if (await self._store.txn(guards, writes)).succeeded and after == ASLEEP:
            log.info("app %s is asleep", app_id)
