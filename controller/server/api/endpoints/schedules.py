"""Endpoints for the cron schedules of an app."""

from __future__ import annotations

from controller.model.permissions import Permission
from controller.model.schedules import NewSchedule, Schedule, ScheduleRun
from controller.server.api.routing import ApiRequest, EndpointGroup

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/schedules", Permission.SCHEDULE_READ)
async def list_schedules(request: ApiRequest[None]) -> list[Schedule]:
    """List an app's schedules with their recent runs."""
    return await request.backend.schedules.list_schedules(request.app)


@endpoints.add("POST", "/apps/{app}/schedules", Permission.SCHEDULE_WRITE)
async def add_schedule(request: ApiRequest[NewSchedule]) -> Schedule:
    """Schedule a command."""
    request.check_stored_bytes(is_listed=True)
    return await request.backend.schedules.add(request.app, request.body)


@endpoints.add("DELETE", "/apps/{app}/schedules/{schedule}", Permission.SCHEDULE_WRITE)
async def remove_schedule(request: ApiRequest[None]) -> None:
    """Remove a schedule."""
    await request.backend.schedules.remove(request.app, request.http.path["schedule"])


@endpoints.add("POST", "/apps/{app}/schedules/{schedule}/runs", Permission.SCHEDULE_RUN)
async def run_schedule(request: ApiRequest[None]) -> ScheduleRun:
    """Run a scheduled command now."""
    return await request.backend.schedules.run_now(request.app, request.http.path["schedule"], request.backend.jobs)
