"""Endpoints for forks. `DELETE_APP` deletes one."""

from __future__ import annotations

from controller.model.changes import Change
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.forks import ForkChange, ForkInfo, NewFork
from controller.model.history import RestorePlan
from controller.model.permissions import Permission

CREATE_FORK = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/forks"), Permission.FORK_WRITE, body=NewFork, response=Change
)
PLAN_FORK = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/forks/plan"), Permission.FORK_WRITE, body=NewFork, response=list[RestorePlan]
)
LIST_FORKS = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/forks"), Permission.FORK_READ, response=list[ForkInfo])
GET_FORK = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/fork"),
    Permission.FORK_READ,
    response=ForkInfo,
    query={"redact": "omit the password"},
)
UPDATE_FORK = JsonEndpoint(
    "PATCH", UrlPath[str]("/apps/{app}/fork"), Permission.FORK_WRITE, body=ForkChange, response=ForkInfo
)
