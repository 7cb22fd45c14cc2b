"""Handlers for the sleep of idle apps."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.endpoints.sleep import GET_SLEEP, SET_SLEEP
from controller.model.formations import SLEEP_AFTER_MAX_S, SleepSettings, SleepStatus
from controller.model.names import is_web
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.state.ownership import linked_app_ids
from controller.state.store import event_put
from discovery.wire.errors import Conflict, Invalid
from router.routes import route_name
from router.settings import read_policy, update_policy
from router.tables import SLEEP_STATES

WAKE_TIMEOUT_S = 8.0
"""How long disabling waits for a sleeping app to come up. It is shorter than a client's request timeout."""

endpoints = EndpointGroup()


@endpoints.add(GET_SLEEP)
async def get_sleep(request: ApiRequest[None]) -> SleepStatus:
    """Get whether an app sleeps when it is idle, and whether it is asleep."""
    return await _status(request.backend, request.app)


@endpoints.add(SET_SLEEP)
async def set_sleep(request: ApiRequest[SleepSettings]) -> SleepStatus:
    """Enable or disable sleep for an app."""
    backend, app, after_s = request.backend, request.app, request.body.after_s
    if after_s and not 1 <= after_s <= SLEEP_AFTER_MAX_S:
        raise Invalid("the idle time is out of range", hint="use 1 second to 30 days")
    if after_s and (obstacle := await _obstacle(backend, app)):
        raise Conflict(f"{app.name} cannot sleep: {obstacle}", hint="see `flynn route` and `flynn link`")
    if not after_s and (await read_policy(backend.store.raw, app.id)).sleep_after_s:
        await _wake(backend, app)  # Routers hold the app's requests only while sleep is enabled.
    await update_policy(backend.store.raw, app.id, lambda policy: replace(policy, sleep_after_s=after_s))
    await backend.store.add_events([event_put("sleep_settings", app.id, app.id, request.body)])
    return await _status(backend, app)


async def _wake(backend: ApiBackend, app: App) -> None:
    """Wake an app in any phase, and wait up to `WAKE_TIMEOUT_S` for a web job if it is scaled to have one."""
    await backend.store.wake(app.id)
    if any(is_web(type) for formation in await backend.store.formations(app.id) for type in formation.processes):
        await backend.hosts.notifier.wait_until(
            lambda: any(is_web(job.group.type) and job.state == "up" for job in backend.hosts.fleet.jobs_of(app.id)),
            WAKE_TIMEOUT_S,
        )


async def _status(backend: ApiBackend, app: App) -> SleepStatus:
    if not (after_s := (await read_policy(backend.store.raw, app.id)).sleep_after_s):
        return SleepStatus(after_s=0)
    stored = await SLEEP_STATES.get(backend.store.raw, app.id)
    if stored and stored.phase == "asleep":
        return SleepStatus(after_s=after_s, is_asleep=True)
    return SleepStatus(after_s=after_s, obstacle=await _obstacle(backend, app))


async def _obstacle(backend: ApiBackend, app: App) -> str:
    """Return why an app cannot sleep, or an empty string."""
    routes = await backend.routes.list(app.id)
    if route := next((route for route in routes if route.kind != "http"), None):
        return f"it has a route on {route_name(route)}, and only HTTP requests wake an app"
    if app.id in linked_app_ids(await backend.store.apps()):
        return "another app links to it, and only requests through a route wake an app"
    return "" if routes else "it has no HTTP route that could wake it"
