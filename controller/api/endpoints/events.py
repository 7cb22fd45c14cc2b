"""Endpoints for the event streams."""

from __future__ import annotations

from starlette.responses import Response

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.types import (
    ChangeNotice,
    Event,
)
from discovery.wire.http.server import send_events

_EVENTS_QUERY = {
    "app": "show only this app's events",
    "since": "replay the events after this ID; 0 replays all stored events",
}

endpoints = EndpointGroup()


@endpoints.add("GET", "/events", Permission.EVENT_READ, query=_EVENTS_QUERY, event_type=Event)
async def stream_events(request: ApiRequest[None]) -> Response:
    """Stream the stored events after `since`, then a `current` marker, then new events."""
    app_id = request.target_app.id if request.target_app else ""
    since = request.http.query_int("since", -1, low=-1)
    events = request.backend.store.events(app_id=app_id, since=None if since < 0 else since)
    return await send_events(request.http, events)


@endpoints.add("GET", "/changes", Permission.APP_LIST, event_type=ChangeNotice)
async def stream_changes(request: ApiRequest[None]) -> Response:
    """Stream a notice without details whenever the cluster's state changes."""
    return await send_events(request.http, request.backend.changes.notices(""))


@endpoints.add("GET", "/apps/{app}/changes", Permission.EVENT_READ, event_type=ChangeNotice)
async def stream_app_changes(request: ApiRequest[None]) -> Response:
    """Stream a notice without details whenever an app's state may have changed."""
    return await send_events(request.http, request.backend.changes.notices(request.app.id))
