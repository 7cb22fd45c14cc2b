"""Endpoints that delete, restore and purge apps."""

from __future__ import annotations

from controller.model.apps import AppDeleted, AppRestored, DeletedApp, NewAppRestore
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

_DELETE_QUERY = {
    "volumes": "also delete the app's volumes; required if any of them holds data",
    "purge": "delete the app and its data permanently, which needs an admin",
    "temporary": "purge the app if it is under an hour old, has no data and has never been deployed",
}
_RESTORE_QUERY = {"stopped": "scale all process types to 0 first"}

DELETE_APP = JsonEndpoint(
    "DELETE", UrlPath[str]("/apps/{app}"), Permission.APP_DELETE, response=AppDeleted, query=_DELETE_QUERY
)
LIST_DELETED_APPS = JsonEndpoint("GET", UrlPath[()]("/deleted-apps"), Permission.APP_LIST, response=list[DeletedApp])
RESTORE_APP = JsonEndpoint(
    "POST",
    UrlPath[str]("/deleted-apps/{deleted_app}/restore"),
    Permission.APP_RESTORE,
    body=NewAppRestore,
    response=AppRestored,
    query=_RESTORE_QUERY,
)
PURGE_APP = JsonEndpoint("DELETE", UrlPath[str]("/deleted-apps/{deleted_app}"), Permission.APP_PURGE)
