"""Endpoints for review apps."""

from __future__ import annotations

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.types import (
    App,
    NewReviewApp,
)

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/review-apps", Permission.REVIEW_APP_READ)
async def list_review_apps(request: ApiRequest[None]) -> list[App]:
    """List an app's review apps."""
    return await request.backend.review_apps.list_review_apps(request.app)


@endpoints.add("PUT", "/apps/{app}/review-apps", Permission.REVIEW_APP_CREATE)
async def ensure_review_app(request: ApiRequest[NewReviewApp]) -> App:
    """Get the review app of a branch, creating it if necessary."""
    return await request.backend.review_apps.ensure(request.app, request.body.branch)
