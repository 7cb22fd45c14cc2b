"""Endpoints for the releases of an app."""

from __future__ import annotations

from controller.model.changes import Change
from controller.model.endpoints.base import REDACT_QUERY, JsonEndpoint, UrlPath
from controller.model.endpoints.changes import DISCARD_QUERY
from controller.model.permissions import Permission
from controller.model.promotion import NewPromotion
from controller.model.releases import NewRelease, Release, ReleaseRef
from controller.model.restore_points import DataRollbackPlan, NewDataRollback

_CURRENT_QUERY = REDACT_QUERY | {"staged": "the ID of a release that is staged on the current one, to get instead"}

LIST_RELEASES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/releases"), Permission.RELEASE_READ, response=list[Release], query=REDACT_QUERY
)
CREATE_RELEASE = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/releases"),
    Permission.RELEASE_CREATE,
    body=NewRelease,
    response=Release,
    query=REDACT_QUERY | {"cause": "why an identical release is needed; ignored unless the controller itself sets it"},
)
GET_RELEASE = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/apps/{app}/releases/{release}"),
    Permission.RELEASE_READ,
    response=Release,
    query=REDACT_QUERY,
)
GET_CURRENT_RELEASE = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/release"), Permission.RELEASE_READ_CURRENT, response=Release, query=_CURRENT_QUERY
)
SET_CURRENT_RELEASE = JsonEndpoint(
    "PUT",
    UrlPath[str]("/apps/{app}/release"),
    Permission.RELEASE_SET_CURRENT,
    body=ReleaseRef,
    response=Release,
    query=REDACT_QUERY,
)
PROMOTE_RELEASE = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/promotions"),
    Permission.BUILD_CREATE,
    body=NewPromotion,
    response=Change,
    query=DISCARD_QUERY,
)
PLAN_DATA_ROLLBACK = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/data-rollbacks/plan"),
    Permission.RESOURCE_ATTACH,
    body=NewDataRollback,
    response=DataRollbackPlan,
)
ROLL_BACK_DATA = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/data-rollbacks"),
    Permission.RESOURCE_ATTACH,
    body=NewDataRollback,
    response=Change,
)
KEEP_MIGRATED_DATA = JsonEndpoint("DELETE", UrlPath[str]("/apps/{app}/kept-migration"), Permission.APP_UPDATE)
