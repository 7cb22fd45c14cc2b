"""What the pages that replace data have in common."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from controller.model.apps import App
from controller.model.compose import apps_of_project
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.history import GET_HISTORY
from controller.model.history import AppTimeline, EntryKind
from controller.model.projects import deployed_project, is_source_app
from controller.model.resources import RETENTION_S, format_time
from controller.web.pages import PageRequest
from discovery import clock
from discovery.wire.errors import Invalid


def confirmation_name(app: App) -> str:
    """Return the name that a user must type before data is replaced: that of the app's project, or else its own."""
    return deployed_project(app) or app.name


def check_confirmation(app: App, typed_name: str) -> None:
    """Raise `Invalid` unless the user has typed the `confirmation_name`."""
    name = confirmation_name(app)
    if typed_name != name:
        raise Invalid(f"That is not the name {name}, so nothing was changed.", hint=f"Type `{name}` to confirm.")


async def service_apps(request: PageRequest) -> list[App]:
    """Return the visible apps that run the services of the page's project, or only the page's app if it has none."""
    project = deployed_project(request.app)
    if not project:
        return [request.app]
    members = apps_of_project(await request.api.send(LIST_APPS()), project)
    return [app for app in members if app.team_id == request.app.team_id and not (app.fork or is_source_app(app))]


async def load_timelines(request: PageRequest) -> dict[str, AppTimeline]:
    """Return the history of the page's app by its name. For a project's source app, return those of its services."""
    apps = await service_apps(request) if is_source_app(request.app) else [request.app]
    return {app.name: await request.api.send(GET_HISTORY(app.id)) for app in apps}


def undoable_switch_at(timelines: Iterable[AppTimeline]) -> float:
    """Return the time of the last switch to other data, or 0 if the data that it replaced is no longer kept."""
    events = (event for timeline in timelines for event in timeline.events)
    switched_at = max((event.at for event in events if event.kind == EntryKind.ROLLBACK), default=0)
    return switched_at if clock.now_s() - switched_at < RETENTION_S else 0


def parse_past_time(text: str) -> float:
    """Parse an ISO 8601 time, in UTC unless it has a zone. Raises `Invalid`."""
    with suppress(ValueError):
        moment = datetime.fromisoformat(text)
        target_at = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
        if 0 < target_at <= clock.now_s():
            return target_at
    raise Invalid(f"{text[:60]!r} is not a time in the past", hint=f"it is now {format_time(clock.now_s())}")
