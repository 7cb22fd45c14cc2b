"""Endpoints for the forge connections of a team, and for those of the apps without a team.

`{forge}` is the `host` of a connection.
"""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.forges import ForgeConnection, ForgeInfo, RepositoryInfo
from controller.model.permissions import Permission

_PERMISSION = Permission.WEBHOOK_WRITE
_SEARCH_QUERY = {"search": "a part of the repository's name"}
_REPOSITORY_QUERY = {"repository": "the repository, as OWNER/NAME"}

LIST_TEAM_FORGES = JsonEndpoint("GET", UrlPath[str]("/teams/{team}/forges"), _PERMISSION, response=list[ForgeInfo])
SET_TEAM_FORGE = JsonEndpoint(
    "PUT", UrlPath[str]("/teams/{team}/forges"), _PERMISSION, body=ForgeConnection, response=ForgeInfo
)
REMOVE_TEAM_FORGE = JsonEndpoint("DELETE", UrlPath[str, str]("/teams/{team}/forges/{forge}"), _PERMISSION)
LIST_TEAM_REPOSITORIES = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/teams/{team}/forges/{forge}/repositories"),
    _PERMISSION,
    response=list[RepositoryInfo],
    query=_SEARCH_QUERY,
)
LIST_TEAM_BRANCHES = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/teams/{team}/forges/{forge}/branches"),
    _PERMISSION,
    response=list[str],
    query=_REPOSITORY_QUERY,
)

LIST_CLUSTER_FORGES = JsonEndpoint("GET", UrlPath[()]("/cluster/forges"), _PERMISSION, response=list[ForgeInfo])
SET_CLUSTER_FORGE = JsonEndpoint(
    "PUT", UrlPath[()]("/cluster/forges"), _PERMISSION, body=ForgeConnection, response=ForgeInfo
)
REMOVE_CLUSTER_FORGE = JsonEndpoint("DELETE", UrlPath[str]("/cluster/forges/{forge}"), _PERMISSION)
LIST_CLUSTER_REPOSITORIES = JsonEndpoint(
    "GET",
    UrlPath[str]("/cluster/forges/{forge}/repositories"),
    _PERMISSION,
    response=list[RepositoryInfo],
    query=_SEARCH_QUERY,
)
LIST_CLUSTER_BRANCHES = JsonEndpoint(
    "GET", UrlPath[str]("/cluster/forges/{forge}/branches"), _PERMISSION, response=list[str], query=_REPOSITORY_QUERY
)
