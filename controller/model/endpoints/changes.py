"""Endpoints that edit an app's settings, and that list, follow and cancel changes."""

from __future__ import annotations

from controller.model.changes import Change, ChangeEvent
from controller.model.config_patch import ConfigPatch
from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath
from controller.model.permissions import Permission

DISCARD_FILES_PARAMETER = "discards_files"
DISCARD_QUERY = {DISCARD_FILES_PARAMETER: "true to deploy although the old jobs have data outside their volumes"}

PATCH_CONFIG = JsonEndpoint(
    "PATCH",
    UrlPath[str]("/apps/{app}/config"),
    Permission.APP_UPDATE,
    body=ConfigPatch,
    response=Change,
    query=DISCARD_QUERY,
)
LIST_CHANGES = JsonEndpoint(
    "GET",
    UrlPath[()]("/recent-changes"),
    Permission.CHANGE_MANAGE,
    response=list[Change],
    query={"app": "list only the changes of this app"},
)
GET_CHANGE = JsonEndpoint("GET", UrlPath[str]("/changes/{change}"), Permission.CHANGE_MANAGE, response=Change)
WATCH_CHANGE = StreamEndpoint(
    "GET",
    UrlPath[str]("/changes/{change}/events"),
    Permission.CHANGE_MANAGE,
    event=ChangeEvent,
    query={"after": "the number of the last event that the client has"},
)
CANCEL_CHANGE = JsonEndpoint(
    "PUT",
    UrlPath[str]("/changes/{change}/cancellation"),
    Permission.CHANGE_MANAGE,
    query={"if_harmless": "leave a deploy running once it has begun to migrate or to roll out"},
)
