"""Summarize the state of all apps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence

import msgspec

from controller import tables
from controller.model.apps import APPLIANCE_META_KEY, COMPOSE_TASK_META_PREFIX, App, AppState, AppStatus
from controller.model.errors import ReleaseNotFound
from controller.model.jobs import DEPLOY_PURPOSES
from controller.model.names import is_web
from controller.state.fleet.hosts import HostTracker
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.errors import RecordUnreadable
from hostd.tables import CONTROLLER_LEADER, PROBLEMS
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from router.tables import POLICIES, SLEEP_STATES
from router.types import AppPolicy

CACHE_AGE_MAX_S = 60.0
"""Only the expiry of a certificate changes a status without a change in the store or on a host."""


class AppStatusCache:
    """The latest list of statuses. After a change, every open dashboard page asks for the same list."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._key: object = None
        self._statuses: list[AppStatus] = []

    async def get(self, options: object, load: Callable[[], Awaitable[list[AppStatus]]]) -> list[AppStatus]:
        """Return the result of `load`, or its last result if the options, the store and the hosts are unchanged."""
        revision = (await self._store.raw.range(CONTROLLER_LEADER.key())).revision
        key = options, revision, self._hosts.notifier.version, clock.monotonic_s() // CACHE_AGE_MAX_S
        if key != self._key:
            self._key, self._statuses = key, await load()
        return self._statuses


def process_state(counts: Mapping[str, int], up_counts: Mapping[str, int], *, is_asleep: bool) -> AppState:
    """Compare the desired and the healthy number of jobs, both by process type."""
    if not counts:
        return "stopped"
    missing_types = [
        type for type, count in counts.items() if up_counts.get(type, 0) < count and not (is_asleep and is_web(type))
    ]
    if not missing_types:
        return "asleep" if is_asleep else "up"
    visited_types = list(filter(is_web, counts)) or counts  # A worker does not serve visitors.
    return "degraded" if is_asleep or any(up_counts.get(type) for type in visited_types) else "down"


def _is_preparing_release(job: Job) -> bool:
    return job.spec.labels.get("purpose") in DEPLOY_PURPOSES and job.status not in TERMINAL_JOB_STATUSES


async def _has_failed_deploy(store: ControllerStore, hosts: HostTracker, app: App) -> bool:
    """Return whether a deploy of a new app has failed. A failed build is known only while a host keeps its job."""
    jobs = [job for job in hosts.jobs_of(app.id) if job.spec.labels.get("purpose") in DEPLOY_PURPOSES]
    if jobs and max(jobs, key=lambda job: job.created_at).status in ("crashed", "failed"):
        return True
    return any(release.outcome == "failed" for release in await store.history(app.id, skips_unreadable=True))


async def _apps_with_crash_loop(store: ControllerStore) -> set[str]:
    """Return the names of the apps that are reported as failing. Their jobs are up between the crashes."""
    problems = (await PROBLEMS.list(store.raw, "controller/")).readable.values()
    return {item.app for items in problems for item in items if item.kind == "app-failing"}


async def _apps_with_database_outage(store: ControllerStore) -> set[str]:
    """Return the IDs of the apps that have a database which is reported as down or lost.

    Their health checks may pass, because a page without a session often needs no database.
    """
    problems = (await PROBLEMS.list(store.raw, "resources/")).readable.values()
    subjects = {item.subject for items in problems for item in items if item.kind in ("database-down", "database-lost")}
    if not subjects:
        return set()
    inventory = await InventoryStore(store.raw).read()
    server_names = {name for name, server in inventory.appliances.items() if server.id in subjects}
    resources = [
        item for item in inventory.resources.values() if item.name in subjects or item.appliance in server_names
    ]
    return {app_id for resource in resources for app_id in resource.attachments}


async def _has_only_finished_tasks(store: ControllerStore, app: App) -> bool:
    task_types = {
        key.removeprefix(COMPOSE_TASK_META_PREFIX) for key in app.meta if key.startswith(COMPOSE_TASK_META_PREFIX)
    }
    return bool(task_types) and task_types.issuperset((await store.release(app.id, app.release_id)).processes)


async def app_statuses(
    store: ControllerStore, hosts: HostTracker, apps: Sequence[App], urls: Mapping[str, str]
) -> list[AppStatus]:
    """Return the status of each of these apps. `urls` is keyed by app ID.

    An app is degraded if its desired state is unknown, if one of its databases is down, or if its jobs keep crashing.
    """
    formations = await tables.FORMATIONS.list(store.raw, f"{apps[0].id}/" if len(apps) == 1 else "")
    locks, policies = await tables.DEPLOYMENT_LOCKS.list(store.raw), await POLICIES.list(store.raw)
    sleep_states, outage_ids = await SLEEP_STATES.list(store.raw), await _apps_with_database_outage(store)
    failing_names = await _apps_with_crash_loop(store)
    frozen_ids = {*map(tables.FORMATIONS.owner_id, formations.unreadable), *locks.unreadable, *sleep_states.unreadable}
    counts: dict[str, dict[str, dict[str, int]]] = {}
    for formation in formations.readable.values():
        counts.setdefault(formation.app_id, {})[formation.release_id] = formation.processes

    async def state_of(app: App) -> AppState:
        app_counts = counts.get(app.id, {}).get(app.release_id, {})
        if APPLIANCE_META_KEY in app.meta:  # It has no current release, because each member has its own.
            app_counts = {type: 1 for processes in counts.get(app.id, {}).values() for type in processes}
        if app.id in frozen_ids:
            return "degraded"
        if app.id in locks.readable:
            return "deploying"
        try:
            if not app_counts and APPLIANCE_META_KEY not in app.meta and not await store.is_deployed(app):
                return "deploying" if any(map(_is_preparing_release, hosts.jobs_of(app.id))) else "new"
        except (RecordUnreadable, ReleaseNotFound):
            return "degraded"
        if policies.readable.get(app.id, AppPolicy()).is_in_maintenance:
            return "maintenance"
        sleep_state = sleep_states.readable.get(app.id)
        up_counts = Counter(job.group.type for job in hosts.fleet.jobs_of(app.id) if job.is_serving)
        is_asleep = sleep_state is not None and sleep_state.phase == "asleep"
        state = process_state(app_counts, up_counts, is_asleep=is_asleep)
        return "degraded" if state == "up" and (app.id in outage_ids or app.name in failing_names) else state

    async def status_of(app: App) -> AppStatus:
        status = AppStatus(**msgspec.structs.asdict(app), state=await state_of(app), url=urls.get(app.id, ""))
        if status.state == "new" and await _has_failed_deploy(store, hosts, app):
            return msgspec.structs.replace(status, has_failed_first_deploy=True)
        if status.state == "stopped" and await _has_only_finished_tasks(store, app):
            return msgspec.structs.replace(status, is_finished=True)
        return status

    return [await status_of(app) for app in apps]
