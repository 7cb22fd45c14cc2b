"""Endpoints for users and teams, and for the roles on the cluster, a team or an app."""

from __future__ import annotations

from controller.model.apps import App
from controller.model.auth import AppMove, NewTeam, NewUser, RoleChoice, Team, UserInfo
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

LIST_USERS = JsonEndpoint("GET", UrlPath[()]("/users"), Permission.USER_READ, response=list[UserInfo])
ADD_USER = JsonEndpoint("POST", UrlPath[()]("/users"), Permission.USER_WRITE, body=NewUser, response=UserInfo)
REMOVE_USER = JsonEndpoint("DELETE", UrlPath[str]("/users/{user}"), Permission.USER_WRITE)
LIST_TEAMS = JsonEndpoint("GET", UrlPath[()]("/teams"), Permission.APP_LIST, response=list[Team])
CREATE_TEAM = JsonEndpoint("POST", UrlPath[()]("/teams"), Permission.TEAM_WRITE, body=NewTeam, response=Team)
DELETE_TEAM = JsonEndpoint("DELETE", UrlPath[str]("/teams/{team}"), Permission.TEAM_WRITE)
MOVE_APP = JsonEndpoint("PUT", UrlPath[str]("/apps/{app}/team"), Permission.APP_MOVE, body=AppMove, response=App)
LIST_CLUSTER_MEMBERS = JsonEndpoint(
    "GET", UrlPath[()]("/cluster/members"), Permission.MEMBER_READ, response=list[UserInfo]
)
LIST_TEAM_MEMBERS = JsonEndpoint(
    "GET", UrlPath[str]("/teams/{team}/members"), Permission.MEMBER_READ, response=list[UserInfo]
)
LIST_APP_MEMBERS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/members"), Permission.MEMBER_READ, response=list[UserInfo]
)
GRANT_CLUSTER_ROLE = JsonEndpoint(
    "PUT", UrlPath[str]("/cluster/members/{user}"), Permission.MEMBER_WRITE, body=RoleChoice
)
GRANT_TEAM_ROLE = JsonEndpoint(
    "PUT", UrlPath[str, str]("/teams/{team}/members/{user}"), Permission.MEMBER_WRITE, body=RoleChoice
)
GRANT_APP_ROLE = JsonEndpoint(
    "PUT", UrlPath[str, str]("/apps/{app}/members/{user}"), Permission.MEMBER_WRITE, body=RoleChoice
)
REVOKE_CLUSTER_ROLE = JsonEndpoint("DELETE", UrlPath[str]("/cluster/members/{user}"), Permission.MEMBER_WRITE)
REVOKE_TEAM_ROLE = JsonEndpoint("DELETE", UrlPath[str, str]("/teams/{team}/members/{user}"), Permission.MEMBER_WRITE)
REVOKE_APP_ROLE = JsonEndpoint("DELETE", UrlPath[str, str]("/apps/{app}/members/{user}"), Permission.MEMBER_WRITE)
