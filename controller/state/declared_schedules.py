"""Keep an app's schedules in step with those that its current release declares.

The `cron` key of app.json becomes `Release.schedules`. The transaction that makes a release current also adds and
removes the records of those schedules. So a declared command never starts in a release that does not declare it,
whichever operation has changed the release.

A declared schedule's name is `DECLARED_PREFIX` and a digest of its entry. An unchanged entry therefore keeps its
record, with its runs and its next due time. Release 1.1.0 stored the same records under the same names, so they need
no conversion. Its releases do not list them, though. The first release that has a list therefore notes them in
`Release.earlier_schedules`, which a rollback to any release without a list restores.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from controller import tables
from controller.model.apps import App, is_system
from controller.model.cron import DECLARED_PREFIX, SCHEDULES_MAX, NewSchedule, Schedule
from controller.model.releases import SHELL_COMMAND, Release
from controller.state.cron_times import next_due_at
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction
from discovery.types import Put


@dataclass(frozen=True)
class SchedulePlan:
    """What a switch from one release to another does to an app's schedules.

    Attributes:
        removed: The schedules that the old release declared, and that must no longer run.
        added: The schedules that the new release declares, and that do not run yet.
        replacing_names: The operator's schedules that have the command of a declared one, and so replace it.
        excess: The declared schedules for which `SCHEDULES_MAX` leaves no room.
    """

    removed: Sequence[NewSchedule] = ()
    added: Sequence[NewSchedule] = ()
    replacing_names: Sequence[str] = ()
    excess: Sequence[NewSchedule] = ()

    def added_records(self, app_id: str) -> dict[str, Schedule]:
        """Return the records of the added schedules, by their names in the table."""
        return {
            f"{app_id}/{new.name}": Schedule(**asdict(new), app_id=app_id, due_at=next_due_at(new, clock.now_s()))
            for new in self.added
        }


def plan_switch(old: Release | None, new: Release, records: Iterable[Schedule]) -> SchedulePlan:
    """Decide which declared schedules run once `new` has replaced `old`. `records` are the app's schedules.

    Schedules are compared by their content. The digest in a name is short, so an attacker could give a command the
    name of another one.
    """
    if not _changes_schedules(old, new):
        return SchedulePlan()
    stored = _definitions(records)
    if old is not None and old.schedules is not UNSET:
        before = old.schedules
        after = (old.earlier_schedules or ()) if new.schedules is UNSET else new.schedules
    else:
        before = _with_declared_name(stored)
        after = new.schedules or ()
    declared_names = {schedule.name for schedule in (*before, *after)}
    own = [schedule for schedule in stored if schedule.name not in declared_names]
    own_commands = {command_text(schedule) for schedule in own}
    declared_commands = {command_text(schedule) for schedule in after}
    candidates = [schedule for schedule in after if command_text(schedule) not in own_commands]
    candidates.sort(key=lambda schedule: schedule not in stored)  # A new entry must not displace one that runs.
    room = max(0, SCHEDULES_MAX - len(own))
    wanted = candidates[:room]
    return SchedulePlan(
        removed=[schedule for schedule in stored if schedule.name in declared_names and schedule not in wanted],
        added=[schedule for schedule in wanted if schedule not in stored],
        replacing_names=[schedule.name for schedule in own if command_text(schedule) in declared_commands],
        excess=candidates[room:],
    )


def _changes_schedules(old: Release | None, new: Release) -> bool:
    """Return whether a switch has a say. A schedule that the operator has removed stays so until the code changes."""
    if old is None:
        return new.schedules is not UNSET
    if not (old.schedules or new.schedules) and old.schedules == new.schedules:
        return False
    return (old.schedules, old.artifact_ids[-1:]) != (new.schedules, new.artifact_ids[-1:])


def _definitions(records: Iterable[Schedule]) -> list[NewSchedule]:
    """Return schedules without their runs and due times."""
    return [msgspec.convert(asdict(record), NewSchedule) for record in records]


def _with_declared_name(schedules: Iterable[NewSchedule]) -> tuple[NewSchedule, ...]:
    return tuple(schedule for schedule in schedules if schedule.name.startswith(DECLARED_PREFIX))


def command_text(schedule: NewSchedule) -> str:
    """Return a schedule's command in a form that is the same with and without a shell."""
    args = schedule.args
    return " ".join(" ".join(args[2:] if args[:2] == SHELL_COMMAND else args).split())


async def read_schedules(store: Store, app_id: str) -> list[Schedule]:
    """Return an app's readable schedules. An unreadable one never runs, and must not block a deploy."""
    return list((await tables.SCHEDULES.list(store, f"{app_id}/")).readable.values())


async def with_inherited_schedules(store: Store, release: Release, current: Release | None) -> Release:
    """Complete a new release. Unless it brings its own list of schedules, it keeps that of the current release."""
    if current is not None and current.schedules is not UNSET:
        schedules = current.schedules if release.schedules is UNSET else release.schedules
        return replace(release, schedules=schedules, earlier_schedules=current.earlier_schedules)
    if release.schedules is UNSET:
        return release
    earlier = _with_declared_name(_definitions(await read_schedules(store, release.app_id)))
    return replace(release, earlier_schedules=earlier or UNSET)


async def follow_release(transaction: Transaction, before: App, after: App) -> None:
    """Add to the transaction that changes an app's current release the writes that change its schedules.

    A fork is left alone, because it has only the schedules that were selected when it was created.
    """
    if after.release_id == before.release_id or after.fork or is_system(after):
        return
    store = transaction.store
    old = await _readable_release(store, before)
    new = await _readable_release(store, after)
    if new is None or not _changes_schedules(old, new):
        return
    await switch_schedules(transaction, old, new)


async def switch_schedules(transaction: Transaction, old: Release | None, new: Release) -> None:
    """Add to a transaction the writes that replace the schedules of `old` with those of `new`."""
    plan = plan_switch(old, new, await read_schedules(transaction.store, new.app_id))
    for removed in plan.removed:
        transaction.delete(tables.SCHEDULES, f"{new.app_id}/{removed.name}")
    for name, record in plan.added_records(new.app_id).items():
        transaction.add(Put(tables.SCHEDULES.key(name), tables.SCHEDULES.encode(record)))


async def _readable_release(store: Store, app: App) -> Release | None:
    with suppress(RecordUnreadable):
        return await tables.RELEASES.get(store, f"{app.id}/{app.release_id}")
    return None
