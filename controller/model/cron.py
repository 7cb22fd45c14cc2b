"""Scheduled commands and their runs."""

from __future__ import annotations

from typing import Literal

import msgspec

from discovery.wire.limits import LineStr, NameStr
from hostd.types.limits import ArgumentList

SCHEDULE_RUN_TIMEOUT_S = 86400.0
SCHEDULES_MAX = 50
DECLARED_PREFIX = "app-json-"
"""Starts the name of each schedule that a release declares."""


class NewSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A request to schedule a command. `cron_expression` follows crontab(5). `time_zone` is an IANA name."""

    name: NameStr
    cron_expression: LineStr
    args: ArgumentList
    time_zone: NameStr = "UTC"
    timeout_s: float = SCHEDULE_RUN_TIMEOUT_S


class ScheduleRun(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one scheduled run. `reason` explains why it failed or was missed."""

    due_at: float
    state: Literal["running", "done", "failed", "missed"]
    job_id: str = ""
    started_at: float = 0
    ended_at: float = 0
    reason: str = ""


class Schedule(NewSchedule, frozen=True, kw_only=True):
    """A stored schedule.

    `due_at` is the time of the next run, and `wait_reason` explains why that run is delayed. `runs` are the recent
    runs, newest first.
    """

    app_id: str
    due_at: float
    wait_reason: str = ""
    runs: tuple[ScheduleRun, ...] = ()
