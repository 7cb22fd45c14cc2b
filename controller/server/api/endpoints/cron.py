"""Handlers for the cron schedules of an app."""

from __future__ import annotations

from controller.model.cron import NewSchedule, Schedule, ScheduleRun
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE, RUN_SCHEDULE
from controller.server.api.routing import ApiRequest, EndpointGroup

endpoints = EndpointGroup()


@endpoints.add(LIST_SCHEDULES)
async def list_schedules(request: ApiRequest[None]) -> list[Schedule]:
    """List an app's schedules with their recent runs."""
    return await request.backend.schedules.list_schedules(request.app)


@endpoints.add(ADD_SCHEDULE)
async def add_schedule(request: ApiRequest[NewSchedule]) -> Schedule:
    """Schedule a command."""
    request.check_stored_bytes(is_listed=True)
    return await request.backend.schedules.add(request.app, request.body)


@endpoints.add(REMOVE_SCHEDULE)
async def remove_schedule(request: ApiRequest[None]) -> None:
    """Remove a schedule."""
    await request.backend.schedules.remove(request.app, request.http.path["schedule"])


@endpoints.add(RUN_SCHEDULE)
async def run_schedule(request: ApiRequest[None]) -> ScheduleRun:
    """Run a scheduled command now."""
    return await request.backend.schedules.run_now(request.app, request.http.path["schedule"], request.backend.jobs)
