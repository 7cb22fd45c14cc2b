"""Endpoints for the event streams."""

from __future__ import annotations

from controller.model.endpoints.base import StreamEndpoint, UrlPath
from controller.model.events import ChangeNotice, Event
from controller.model.permissions import Permission

_EVENTS_QUERY = {
    "app": "show only this app's events",
    "since": "replay the events after this ID; 0 replays all stored events",
}

STREAM_EVENTS = StreamEndpoint("GET", UrlPath[()]("/events"), Permission.APP_LIST, event=Event, query=_EVENTS_QUERY)
STREAM_CHANGES = StreamEndpoint("GET", UrlPath[()]("/changes"), Permission.APP_LIST, event=ChangeNotice)
STREAM_APP_CHANGES = StreamEndpoint(
    "GET", UrlPath[str]("/apps/{app}/changes"), Permission.EVENT_READ, event=ChangeNotice
)
