"""Turn the `cron` key of an app.json into the schedules of a release, and describe their effect.

No step applies them. They start and end with their release, as `controller.state.declared_schedules` describes.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.builds import BuiltCode, DeclaredSchedule
from controller.model.cron import DECLARED_PREFIX, SCHEDULES_MAX, NewSchedule
from controller.model.releases import SHELL_COMMAND, NewRelease, Release
from controller.server.changes.engine.records import digest
from controller.state.cron import build_schedule
from controller.state.declared_schedules import command_text, plan_switch, read_schedules
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import ServiceError

_PLAIN_COMMAND = re.compile(r"[\w./-]+( [\w./:=@,+-]+)*")
"""Needs no shell, which an image may lack."""


def with_schedules(new: NewRelease, code: BuiltCode, app: App) -> tuple[NewRelease, list[str]]:
    """Return a release with the valid schedules of its code, and a warning to print for each invalid one."""
    if code.schedules is None:
        return new, []
    schedules: dict[str, NewSchedule] = {}
    warnings = []
    for entry in code.schedules:
        schedule = _new_schedule(entry, code)
        try:
            build_schedule(schedule, app, clock.now_s())
        except ServiceError as error:
            warnings.append(_not_scheduled(schedule, "; ".join(filter(None, [error.message, error.hint]))))
        else:
            schedules[schedule.name] = schedule
    return replace(new, schedules=tuple(schedules.values())), warnings


async def schedule_lines(store: Store, old: Release | None, new: Release) -> list[str]:
    """Return the lines that say what replacing `old` with `new` does to the schedules.

    Call this before the switch, because it compares the releases with the stored schedules.
    """
    plan = plan_switch(old, new, await read_schedules(store, new.app_id))
    lines = [f"       This release removes the schedule {_describe(schedule)}" for schedule in plan.removed]
    lines += [f"       This release adds the schedule {_describe(schedule)}" for schedule in plan.added]
    if plan.replacing_names:
        names = ", ".join(plan.replacing_names)
        lines.append(f"       Your own schedules replace those of app.json with the same command: {names}")
    limit = f"the app already has {SCHEDULES_MAX} schedules; remove one with `flynn cron remove NAME`"
    return lines + [_not_scheduled(schedule, limit) for schedule in plan.excess]


def _describe(schedule: NewSchedule) -> str:
    return f"{schedule.name} of app.json: {command_text(schedule)[:60]!r}"


def _not_scheduled(schedule: NewSchedule, reason: str) -> str:
    return f" !     app.json: {command_text(schedule)[:60]!r} is not scheduled: {reason}"


def _new_schedule(entry: DeclaredSchedule, code: BuiltCode) -> NewSchedule:
    if process_args := code.process_args.get(entry.command):  # As in Dokku, it may name a type of the Procfile.
        args = process_args[-3:]  # A one-off job gets the image's entrypoint prepended.
    elif _PLAIN_COMMAND.fullmatch(entry.command):
        args = tuple(entry.command.split())
    else:
        args = (*SHELL_COMMAND, entry.command)
    name = DECLARED_PREFIX + digest(repr((entry.cron_expression, args)), 8)
    return NewSchedule(name=name, cron_expression=entry.cron_expression, args=args)
