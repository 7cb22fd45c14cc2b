"""Endpoint for the event stream."""

from __future__ import annotations

from starlette.responses import Response

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.types import (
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
