"""Handlers for review apps."""

from __future__ import annotations

from controller.model.apps import App, NewReviewApp, ReviewResource
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP, LIST_REVIEW_APPS, LIST_REVIEW_RESOURCES
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.resources.review import ensure_review_resources, review_resources

endpoints = EndpointGroup()


@endpoints.add(LIST_REVIEW_APPS)
async def list_review_apps(request: ApiRequest[None]) -> list[App]:
    """List an app's review apps."""
    return await request.backend.review_apps.list_review_apps(request.app)


@endpoints.add(ENSURE_REVIEW_APP)
async def ensure_review_app(request: ApiRequest[NewReviewApp]) -> App:
    """Get the review app of a branch, creating it and its resources if necessary."""
    backend = request.backend
    backend.admission.check_team_bytes(request.app.team_id or "", is_listed=True, is_recovery=True)
    app = await backend.review_apps.ensure(request.app, request.body.branch)
    await ensure_review_resources(backend.resources, backend.store, request.app, app)
    return app


@endpoints.add(LIST_REVIEW_RESOURCES)
async def list_review_resources(request: ApiRequest[None]) -> list[ReviewResource]:
    """Get the progress of the resources of a review app or an undeployed app. The list is empty for other apps."""
    return await review_resources(request.backend.resources, request.backend.store, request.app)
