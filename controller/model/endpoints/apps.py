"""Endpoints for apps."""

from __future__ import annotations

from controller.model.apps import App, AppChange, AppSetup, AppSetupResult, AppStatus, NewApp, PendingSetting
from controller.model.deployments import AppRename, Deployment
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.endpoints.routes import URLS_QUERY
from controller.model.permissions import Permission

LIST_APPS = JsonEndpoint("GET", UrlPath[()]("/apps"), Permission.APP_LIST, response=list[App])
LIST_APP_STATUSES = JsonEndpoint(
    "GET",
    UrlPath[()]("/app-statuses"),
    Permission.APP_LIST,
    response=list[AppStatus],
    query=URLS_QUERY
    | {"host_names": "include all host names", "app": "list only this app, or the apps of its project"},
)
CREATE_APP = JsonEndpoint("POST", UrlPath[()]("/apps"), Permission.APP_CREATE, body=NewApp, response=App)
GET_APP = JsonEndpoint("GET", UrlPath[str]("/apps/{app}"), Permission.APP_READ, response=App)
UPDATE_APP = JsonEndpoint("POST", UrlPath[str]("/apps/{app}"), Permission.APP_UPDATE, body=AppChange, response=App)
SET_UP_APP = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/setup"), Permission.APP_SET_UP, body=AppSetup, response=AppSetupResult
)
RENAME_APP = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/rename"), Permission.APP_RENAME, body=AppRename, response=Deployment
)
RESET_REPOSITORY = JsonEndpoint("DELETE", UrlPath[str]("/apps/{app}/repository"), Permission.REPOSITORY_RESET)
LIST_PENDING_SETTINGS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/pending-settings"), Permission.RELEASE_READ, response=list[PendingSetting]
)
