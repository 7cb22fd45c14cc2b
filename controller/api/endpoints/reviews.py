"""Endpoints for review apps."""

from __future__ import annotations

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.types import (
    App,
    NewReview,
)

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/reviews", Permission.REVIEW_READ)
async def list_reviews(request: ApiRequest[None]) -> list[App]:
    """List an app's review apps."""
    return await request.backend.reviews.list_reviews(request.app)


@endpoints.add("PUT", "/apps/{app}/reviews", Permission.REVIEW_CREATE)
async def ensure_review(request: ApiRequest[NewReview]) -> App:
    """Get the review app of a branch, creating it if necessary."""
    return await request.backend.reviews.ensure(request.app, request.body.branch)
