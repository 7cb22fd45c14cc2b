"""Handlers for the event streams."""

from __future__ import annotations

from collections.abc import AsyncIterator

from controller.model.apps import App
from controller.model.endpoints.events import STREAM_APP_CHANGES, STREAM_CHANGES, STREAM_EVENTS
from controller.model.events import ChangeNotice, Event
from controller.model.permissions import Permission, is_allowed
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.server.api.targets import app_by_id
from controller.server.auth.authenticator import SNAPSHOT_AGE_MAX_S, token_principal

endpoints = EndpointGroup()


@endpoints.add(STREAM_EVENTS)
async def stream_events(request: ApiRequest[None]) -> SentEvents[Event]:
    """Stream the stored events after `since`, then a `current` marker, then new events."""
    app_id = request.target_app.id if request.target_app else ""
    since = request.http.query_int("since", -1, low=-1)
    events = request.backend.store.events(app_id=app_id, since=None if since < 0 else since)
    return await request.send_events(_visible_events(request, events) if request.principal.token_id else events)


async def _visible_events(request: ApiRequest[None], events: AsyncIterator[Event]) -> AsyncIterator[Event]:
    """Filter events by the caller's current roles. An event without an app needs a role on the cluster."""
    backend, snapshot = request.backend, None
    apps: dict[str, App | None] = {"": None}
    async for event in events:
        if (latest := await backend.directory.read(SNAPSHOT_AGE_MAX_S)) is not snapshot:
            snapshot, apps = latest, {"": None}  # An app may be in another team now.
        if event.app_id not in apps:
            apps[event.app_id] = await app_by_id(backend.store, event.app_id)
        principal = token_principal(latest, request.principal.token_id)
        if event.kind == "current" or is_allowed(principal, Permission.EVENT_READ, apps[event.app_id]):
            yield event


@endpoints.add(STREAM_CHANGES)
async def stream_changes(request: ApiRequest[None]) -> SentEvents[ChangeNotice]:
    """Stream a notice without details whenever the cluster's state changes."""
    return await request.send_events(request.backend.changes.notices(""))


@endpoints.add(STREAM_APP_CHANGES)
async def stream_app_changes(request: ApiRequest[None]) -> SentEvents[ChangeNotice]:
    """Stream a notice without details whenever an app's state may have changed."""
    return await request.send_events(request.backend.changes.notices(request.app.id))
