"""The overview, the app finder, and the streams that keep pages current."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable
from typing import TypeVar

from starlette.responses import Response

from controller.model.apps import AppStatus, is_system
from controller.model.cluster import ProductionReadiness
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.apps import LIST_APP_STATUSES
from controller.model.endpoints.cluster import GET_READINESS
from controller.model.endpoints.events import STREAM_APP_CHANGES, STREAM_CHANGES
from controller.model.endpoints.metrics import GET_USAGE
from controller.model.metrics import ClusterUsage
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import ServiceError

T = TypeVar("T")
PART_TIMEOUT_S = 4.0
_UNHEALTHY_STATES = ("down", "degraded")

pages = PageGroup()


@pages.add("GET", "/", Permission.APP_LIST)
async def show_overview(request: PageRequest) -> Response:
    async with asyncio.TaskGroup() as group:
        problems = group.create_task(if_available(request.api.send(LIST_PROBLEMS())))
        sample = group.create_task(if_available(request.api.send(GET_USAGE())))
        readiness = group.create_task(_readiness(request))
        statuses = await request.api.send(LIST_APP_STATUSES())
    problem_apps = {problem.app for problem in problems.result() or ()}
    statuses.sort(key=lambda app: (app.state not in _UNHEALTHY_STATES, app.name not in problem_apps))
    apps = _with_forks_below_origins([app for app in statuses if not is_system(app)])
    state_counts = Counter(app.shown_state for app in apps)
    usage = sample.result() or ClusterUsage()
    return request.render(
        "overview.html",
        problems=problems.result(),
        readiness=readiness.result(),
        statuses=statuses,
        problem_apps=problem_apps,
        apps=apps,
        system_apps=[app for app in statuses if is_system(app)],
        states=", ".join(f"{count} {state}" for state, count in state_counts.most_common()),
        unhealthy_count=sum(app.state in _UNHEALTHY_STATES for app in statuses),
        usage=usage.apps,
        missing_nodes=usage.missing_nodes,
        app_usage=[usage.apps[app.id] for app in apps if app.id in usage.apps],
    )


def _with_forks_below_origins(apps: list[AppStatus]) -> list[AppStatus]:
    """Keep the order, but move each fork behind its origin if the user can see that."""
    positions = {app.id: position for position, app in enumerate(apps)}

    def order(app: AppStatus) -> tuple[int, bool]:
        return positions.get(app.parent_id, positions[app.id]), app.parent_id in positions

    return sorted(apps, key=order)


async def _readiness(request: PageRequest) -> ProductionReadiness | None:
    if not request.can(GET_READINESS.permission):
        return None
    return await if_available(request.api.send(GET_READINESS()))


async def if_available(call: Awaitable[T]) -> T | None:
    """Return `None` for a slow or failed call. The overview matters most while part of the cluster is down."""
    try:
        return await asyncio.wait_for(call, PART_TIMEOUT_S)
    except (TimeoutError, ServiceError):
        return None


@pages.add("GET", "/changes", Permission.APP_LIST, kind="stream")
async def stream_changes(request: PageRequest) -> Response:
    return await request.stream(request.api.stream(STREAM_CHANGES()))


@pages.add("GET", "/apps/{app}/changes", Permission.EVENT_READ, kind="stream")
async def stream_app_changes(request: PageRequest) -> Response:
    return await request.stream(request.api.stream(STREAM_APP_CHANGES(request.app.id)))


@pages.add("GET", "/find", Permission.APP_LIST)
async def list_apps_to_find(request: PageRequest) -> Response:
    apps = await request.api.send(LIST_APP_STATUSES(query={"host_names": "1"}))
    return request.render("find.html", apps=apps)
