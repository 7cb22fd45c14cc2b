"""Handlers for the current problems and the alert channels."""

from __future__ import annotations

from controller.model.alerts import AlertChannelInfo, NewAlertChannel, Problem
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    LIST_ALERT_CHANNELS,
    LIST_APP_PROBLEMS,
    LIST_PROBLEMS,
    REMOVE_ALERT_CHANNEL,
    SEND_TEST_ALERT,
)
from controller.model.permissions import Permission
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.cluster_status import current_problems

endpoints = EndpointGroup()


@endpoints.add(LIST_PROBLEMS)
async def list_problems(request: ApiRequest[None]) -> list[Problem]:
    """List the current problems that the caller may see, the critical ones first."""
    problems = await current_problems(request.backend.store, request.backend.failing_tasks())
    if not problems or request.can(Permission.NODE_READ, None):
        return problems
    app_ids = {app.id for app in await request.backend.store.apps() if request.can(Permission.EVENT_READ, app)}
    return [problem for problem in problems if problem.app_id in app_ids]


@endpoints.add(LIST_APP_PROBLEMS)
async def list_app_problems(request: ApiRequest[None]) -> list[Problem]:
    """List an app's current problems, the critical ones first."""
    return [problem for problem in await current_problems(request.backend.store) if problem.app_id == request.app.id]


@endpoints.add(LIST_ALERT_CHANNELS)
async def list_alert_channels(request: ApiRequest[None]) -> list[AlertChannelInfo]:
    """List the alert channels, without their secrets."""
    return await request.backend.alert_channels.describe_all()


@endpoints.add(ADD_ALERT_CHANNEL)
async def add_alert_channel(request: ApiRequest[NewAlertChannel]) -> AlertChannelInfo:
    """Send a test message to a new alert channel, and add the channel if it accepts the message."""
    return await request.backend.alert_channels.add(request.body)


@endpoints.add(SEND_TEST_ALERT)
async def send_test_alert(request: ApiRequest[None]) -> None:
    """Send a test message to an alert channel."""
    await request.backend.alert_channels.test(request.http.path["name"])


@endpoints.add(REMOVE_ALERT_CHANNEL)
async def remove_alert_channel(request: ApiRequest[None]) -> None:
    """Remove an alert channel and its undelivered messages."""
    await request.backend.alert_channels.remove(request.http.path["name"])
