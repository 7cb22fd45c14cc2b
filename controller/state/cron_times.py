"""Compute when a schedule is due.

The syntax and the handling of daylight saving time follow Debian's crontab(5).
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim

from controller.model.cron import NewSchedule

CRON_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def expanded_expression(schedule: NewSchedule) -> str:
    """Return the cron expression, with a nickname such as `@daily` expanded to its five fields."""
    return CRON_NICKNAMES.get(schedule.cron_expression, schedule.cron_expression)


def occurrences(schedule: NewSchedule, from_s: float, *, is_backward: bool = False) -> Iterator[float]:
    moment = datetime.fromtimestamp(from_s, ZoneInfo(schedule.time_zone))
    return (occurrence.timestamp() for occurrence in CronSim(expanded_expression(schedule), moment, is_backward))


def next_due_at(schedule: NewSchedule, after_s: float) -> float:
    """Return the first scheduled time after `after_s`. All times are Unix timestamps."""
    return next(due_s for due_s in occurrences(schedule, after_s) if due_s > after_s)  # see findings/cronsim-*
