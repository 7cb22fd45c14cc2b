"""The overview, the app finder, and the streams that keep pages current."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable
from dataclasses import dataclass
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
from controller.model.projects import deployed_project
from controller.web.pages import PageGroup, PageRequest
from controller.web.projects import ProjectStatus
from discovery.wire.errors import ServiceError

T = TypeVar("T")
PART_TIMEOUT_S = 4.0
ENTRIES_SHOWN_MAX = 25
"""The page is fetched after every change in the cluster, so it lists more apps only on request."""
_UNHEALTHY_STATES = ("down", "degraded")

pages = PageGroup()


@dataclass(frozen=True)
class OverviewEntry:
    """An app, or a project with its services. `apps` are all apps that belong to it."""

    apps: list[AppStatus]
    state: str
    project: ProjectStatus | None = None


@pages.add("GET", "/", Permission.APP_LIST)
async def show_overview(request: PageRequest) -> Response:
    async with asyncio.TaskGroup() as group:
        problems = group.create_task(if_available(request.api.send(LIST_PROBLEMS())))
        sample = group.create_task(if_available(request.api.send(GET_USAGE())))
        readiness = group.create_task(_readiness(request))
        statuses = await request.api.send(LIST_APP_STATUSES())
    problem_apps = {problem.app for problem in problems.result() or ()}

    def urgency(entry: OverviewEntry) -> tuple[bool, bool]:
        return entry.state not in _UNHEALTHY_STATES, not any(app.name in problem_apps for app in entry.apps)

    apps = [app for app in statuses if not is_system(app)]
    entries = _with_forks_below_origins(sorted(_entries(apps), key=urgency))
    shown_entries = entries if "all" in request.http.query else entries[:ENTRIES_SHOWN_MAX]
    state_counts = Counter(entry.state for entry in entries)
    usage = sample.result() or ClusterUsage()
    return request.render(
        "overview.html",
        problems=problems.result(),
        readiness=readiness.result(),
        statuses=statuses,
        problem_apps=problem_apps,
        apps=apps,
        app_ids={app.id for app in apps},
        entries=shown_entries,
        entry_count=len(entries),
        system_entries=sorted(_entries([app for app in statuses if is_system(app)]), key=urgency),
        states=", ".join(f"{count} {state}" for state, count in state_counts.most_common()),
        unhealthy_count=sum(app.state in _UNHEALTHY_STATES for app in statuses),
        usage=usage.apps,
        missing_nodes=usage.missing_nodes,
        app_usage=[usage.apps[app.id] for app in apps if app.id in usage.apps],
    )


def _entries(apps: list[AppStatus]) -> list[OverviewEntry]:
    """Group the apps of each project, in the position of its first app."""
    groups: dict[object, list[AppStatus]] = {}
    for app in apps:
        name = deployed_project(app)
        groups.setdefault((name, app.team_id) if name else app.id, []).append(app)
    entries = []
    for members in groups.values():
        first = members[0]
        if deployed_project(first):
            project = ProjectStatus.of(first, members)
            entries.append(OverviewEntry(members, project.shown_state, project))
        else:
            entries.append(OverviewEntry(members, first.shown_state))
    return entries


def _with_forks_below_origins(entries: list[OverviewEntry]) -> list[OverviewEntry]:
    """Keep the order, but move each fork behind its origin if the user can see that."""
    positions = {app.id: position for position, entry in enumerate(entries) for app in entry.apps}

    def order(entry: OverviewEntry) -> tuple[int, bool]:
        app = entry.apps[0]
        return positions.get(app.parent_id, positions[app.id]), app.parent_id in positions

    return sorted(entries, key=order)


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
