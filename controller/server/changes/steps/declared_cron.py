"""Make an app's schedules match the `cron` key of its app.json.

The file owns the schedules whose names start with `NAME_PREFIX`, and no others. The rest of a name is a digest of
the entry, so an unchanged entry keeps its runs, and a later attempt finds what remains to be done.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from controller.model.builds import BuiltCode, DeclaredSchedule
from controller.model.cron import NewSchedule, Schedule
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE
from controller.model.releases import SHELL_COMMAND
from controller.server.changes.engine.records import digest
from controller.server.changes.engine.run import ChangeRun
from discovery.wire.errors import ServiceError

NAME_PREFIX = "app-json-"
_PLAIN_COMMAND = re.compile(r"[\w./-]+( [\w./:=@,+-]+)*")
"""Needs no shell, which an image may lack."""


async def apply_schedules(run: ChangeRun, app_id: str, code: BuiltCode) -> None:
    """Add and remove schedules. The code is already current, so a refusal is only a warning."""
    if code.schedules is None:
        return
    with _as_warning(run, "the schedules were not updated"):
        existing = await run.api.send(LIST_SCHEDULES(app_id))
        wanted = _without_own(run, [_new_schedule(entry, code) for entry in code.schedules], existing)
        names = {schedule.name for schedule in existing if schedule.name.startswith(NAME_PREFIX)}
        outdated_names = sorted(names - wanted.keys())
        for name in outdated_names:
            await run.api.send(REMOVE_SCHEDULE(app_id, name))
        if outdated_names:
            run.print(f"       Removed the schedules that app.json no longer sets: {', '.join(outdated_names)}")
        for name, new in wanted.items():
            if name not in names:
                with _as_warning(run, f"{' '.join(_words(new))[:60]!r} is not scheduled"):
                    await run.api.send(ADD_SCHEDULE(app_id, body=new))


@contextmanager
def _as_warning(run: ChangeRun, consequence: str) -> Iterator[None]:
    try:
        yield
    except ServiceError as error:
        if error.retry:
            raise
        run.print(f" !     app.json: {consequence}: {'; '.join(filter(None, [error.message, error.hint]))}")


def _new_schedule(entry: DeclaredSchedule, code: BuiltCode) -> NewSchedule:
    if process_args := code.process_args.get(entry.command):  # As in Dokku, it may name a type of the Procfile.
        args = process_args[-3:]  # A one-off job gets the image's entrypoint prepended.
    elif _PLAIN_COMMAND.fullmatch(entry.command):
        args = tuple(entry.command.split())
    else:
        args = (*SHELL_COMMAND, entry.command)
    name = NAME_PREFIX + digest(repr((entry.cron_expression, args)), 8)
    return NewSchedule(name=name, cron_expression=entry.cron_expression, args=args)


def _without_own(
    run: ChangeRun, declared: Sequence[NewSchedule], existing: Sequence[Schedule]
) -> dict[str, NewSchedule]:
    """Return by name the schedules whose command the operator has not scheduled, so that nothing runs twice."""
    own_names = {_words(item): item.name for item in existing if not item.name.startswith(NAME_PREFIX)}
    if names := sorted({own_names[_words(new)] for new in declared if _words(new) in own_names}):
        run.print(f"       Your own schedules replace those of app.json with the same command: {', '.join(names)}")
    return {new.name: new for new in declared if _words(new) not in own_names}


def _words(schedule: NewSchedule) -> tuple[str, ...]:
    """Return a command in a form that is the same with and without a shell."""
    args = schedule.args
    return tuple(" ".join(args[2:] if args[:2] == SHELL_COMMAND else args).split())
