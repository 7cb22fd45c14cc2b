"""Endpoints for the cron schedules of an app."""

from __future__ import annotations

from controller.model.cron import NewSchedule, Schedule, ScheduleRun
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

LIST_SCHEDULES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/schedules"), Permission.SCHEDULE_READ, response=list[Schedule]
)
ADD_SCHEDULE = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/schedules"), Permission.SCHEDULE_WRITE, body=NewSchedule, response=Schedule
)
REMOVE_SCHEDULE = JsonEndpoint(
    "DELETE", UrlPath[str, str]("/apps/{app}/schedules/{schedule}"), Permission.SCHEDULE_WRITE
)
RUN_SCHEDULE = JsonEndpoint(
    "POST", UrlPath[str, str]("/apps/{app}/schedules/{schedule}/runs"), Permission.SCHEDULE_RUN, response=ScheduleRun
)
