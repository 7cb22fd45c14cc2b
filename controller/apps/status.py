"""Summarize the state of all apps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from controller.state.store import ControllerStore
from controller.types import APPLIANCE_META_KEY, App, AppState, AppStatus, Formation, is_web
from discovery.wire import clock
from router.client import POLICIES_PREFIX
from router.types import AppPolicy, SleepState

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
        revision = (await self._store.raw.range(keyspace.LEADER_KEY)).revision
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
    return "degraded" if is_asleep or any(up_counts.get(type) for type in counts) else "down"


async def app_statuses(store: ControllerStore, hosts: HostTracker, urls: Mapping[str, str]) -> list[AppStatus]:
    """Return the status of every app, sorted by name. `urls` is keyed by app ID."""

    async def by_app_id(prefix: str) -> dict[str, bytes]:
        return {item.key.removeprefix(prefix): item.value for item in (await store.raw.range(prefix)).items}

    apps = await store.apps()
    formations = await store.list_of(keyspace.FORMATIONS_PREFIX, Formation)
    counts = {(formation.app_id, formation.release_id): formation.processes for formation in formations}
    locks, policies = await by_app_id(keyspace.DEPLOYMENT_LOCKS_PREFIX), await by_app_id(POLICIES_PREFIX)
    sleep_states = await by_app_id(keyspace.SLEEP_STATES_PREFIX)

    async def state_of(app: App) -> AppState:
        app_counts = counts.get((app.id, app.release_id), {})
        if APPLIANCE_META_KEY in app.meta:  # It has no current release, because each member has its own.
            app_counts = {
                type: 1 for (app_id, _), processes in counts.items() if app_id == app.id for type in processes
            }
        if app.id in locks:
            return "deploying"
        if not app_counts and not (app.release_id and (await store.release(app.id, app.release_id)).artifact_ids):
            return "new"
        if msgspec.json.decode(policies.get(app.id, b"{}"), type=AppPolicy).is_in_maintenance:
            return "maintenance"
        sleep_state = msgspec.json.decode(sleep_states[app.id], type=SleepState) if app.id in sleep_states else None
        up_counts = Counter(job.group.type for job in hosts.fleet.jobs_of(app.id) if job.state == "up")
        return process_state(app_counts, up_counts, is_asleep=sleep_state is not None and sleep_state.phase == "asleep")

    return [
        AppStatus(**msgspec.structs.asdict(app), state=await state_of(app), url=urls.get(app.id, "")) for app in apps
    ]
