"""Handlers for an app's access log."""

from __future__ import annotations

from collections.abc import AsyncIterator

from msgspec.structs import replace

from controller.model.endpoints.access_log import GET_ACCESS_LOG_SETTING, SET_ACCESS_LOG_SETTING, STREAM_ACCESS_LOG
from controller.model.logs import AccessLogSetting
from controller.server.api.endpoints.logs import open_log
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.state.fleet.hosts import HostTracker
from controller.state.store import event_put
from hostd.types.logs import LogLine, access_log_prefix
from router.settings import read_policy, update_policy

ROUTER_APP = "router"
_STDOUT = 1

endpoints = EndpointGroup()


@endpoints.add(GET_ACCESS_LOG_SETTING)
async def get_access_log_setting(request: ApiRequest[None]) -> AccessLogSetting:
    """Get whether the routers log an app's requests."""
    return AccessLogSetting(is_enabled=(await read_policy(request.backend.store.raw, request.app.id)).has_access_log)


@endpoints.add(SET_ACCESS_LOG_SETTING)
async def set_access_log_setting(request: ApiRequest[AccessLogSetting]) -> AccessLogSetting:
    """Turn an app's access log on or off."""
    store, app, setting = request.backend.store, request.app, request.body
    await update_policy(store.raw, app.id, lambda policy: replace(policy, has_access_log=setting.is_enabled))
    await store.add_events([event_put("access_log", app.id, app.id, setting)])
    return setting


@endpoints.add(STREAM_ACCESS_LOG)
async def stream_access_log(request: ApiRequest[None]) -> SentEvents[LogLine]:
    """Stream an app's access log from the routers of all nodes. The label `node` names each line's node."""
    router, prefix = await request.backend.store.app(ROUTER_APP), access_log_prefix(request.app.id)
    async with open_log(request, {"app": router.id}, prefix=prefix) as lines:
        return await request.send_events(_own_lines(lines, prefix, request.backend.hosts))


async def _own_lines(lines: AsyncIterator[LogLine], prefix: str, hosts: HostTracker) -> AsyncIterator[LogLine]:
    """Yield the app's lines without their prefix. They are filtered again, because an older hostd ignores `prefix`."""
    async for line in lines:
        if not line.job_id:  # A notice from the controller.
            yield line
        elif line.stream == _STDOUT and line.text.startswith(prefix):
            job = hosts.job(line.job_id)
            yield replace(line, text=line.text.removeprefix(prefix), labels={"node": job.host_id if job else "unknown"})
