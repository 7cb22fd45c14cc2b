"""Run a list of steps, and undo them if the change does not complete.

A step stores its undo *before* it acts. The undo is plain data in the store, so any later leader can run it without
knowing the step, the plan or the change's input. A change that fails, is cancelled or is given up runs its stored
undos, newest first, before it ends (`controller.server.changes.engine.executor`).

Storing the undo first has a consequence for its author. The step may not have acted at all, or only in part, and the
undo itself may be interrupted and run again. Every undo must therefore look at the current state before it acts.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.changes import StoredUndo, UndoResult
from controller.model.errors import AppNotFound
from controller.server.changes.engine.run import ChangeRun
from discovery.client import Store
from discovery.types import Delete
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)


class Undo(msgspec.Struct, frozen=True, kw_only=True):
    """What reverses one step on one app. Subclasses are stored by their name, so never rename one.

    An undo acts with all rights, because the submitter of the change may have lost theirs in the meantime. It must
    therefore do nothing but restore the earlier state.
    """

    app_id: str

    runs_first: ClassVar[bool] = False
    """Whether it runs before the undos of later steps, because those need its result."""

    async def run(self, run: ChangeRun) -> UndoResult | None:
        """Reverse the step. Return a result if the user has to know more than that. Raises `ServiceError`."""
        raise NotImplementedError


class DeployStep(ABC):
    """One part of a deploy. After a change of leader, a step that has already run may be run again."""

    @property
    def app_name(self) -> str:
        """The app that the step changes. It is empty if the step changes none, and reports then omit the step."""
        return ""

    @abstractmethod
    def describe(self) -> str:
        """Return what the step will do, without secrets. Plans omit a step whose description is empty."""

    async def undo(self, run: ChangeRun) -> Undo | None:
        """Return what would reverse the step, if anything can. This is called just before `run`."""
        return None

    @abstractmethod
    async def run(self, run: ChangeRun) -> None:
        """Carry out the step. Raises `ServiceError`."""


def plan_lines(steps: Sequence[DeployStep]) -> list[str]:
    """Return the steps as a plan shows them."""
    return [_plan_line(step) for step in steps if step.describe()]


def _plan_line(step: DeployStep) -> str:
    return f"{step.app_name}: {step.describe()}" if step.app_name else step.describe()


def expect_steps(run: ChangeRun, steps: Sequence[DeployStep]) -> None:
    """Tell the change's report which steps remain. A change that consists of one step reports only that."""
    run.report = run.report.expecting(plan_lines(steps))
    if run.is_in_step:
        return
    descriptions: dict[str, list[str]] = {name: [] for name in run.expected_apps}
    for step in steps:
        if step.app_name:
            descriptions.setdefault(step.app_name, []).append(step.describe())
    for app_name, remaining in descriptions.items():
        run.expect(app_name, remaining)


async def run_steps(run: ChangeRun, steps: Sequence[DeployStep], *, stores_undos: bool) -> None:
    """Run steps in order, once they have been passed to `expect_steps`. Raises the error of the first that fails."""
    stored = list((await _read_undos(run.api.store.raw, run.change.id)).values()) if steps and stores_undos else []

    async def run_step(step: DeployStep) -> None:
        undo = await step.undo(run) if stores_undos else None
        if undo is not None:
            await _store_undo(run, undo, stored)
        await step.run(run)

    for step in steps:
        if not step.describe():
            await run_step(step)
            continue
        run.report = run.report.starting(_plan_line(step))
        if step.app_name and not run.is_in_step:
            await run.perform_step(step.app_name, step.describe(), partial(run_step, step))
        else:
            await run.save_journal()
            await run_step(step)
        run.report = run.report.finishing()


async def _store_undo(run: ChangeRun, undo: Undo, stored: list[StoredUndo]) -> None:
    """Add an undo to the store and to `stored`, unless an earlier attempt of its step has done that."""
    record = StoredUndo(type=type(undo).__name__, fields=msgspec.json.encode(undo).decode(), step=run.active_step)
    if any((other.type, other.fields) == (record.type, record.fields) for other in stored):
        return
    await tables.CHANGE_UNDOS.put(run.api.store.raw, f"{run.change.id}/{len(stored):06d}", record)
    stored.append(record)


async def _read_undos(store: Store, change_id: str) -> dict[str, StoredUndo]:
    """Return the undos of a change by name, oldest first."""
    return (await tables.CHANGE_UNDOS.list(store, f"{change_id}/")).readable


async def has_undos(store: Store, change_id: str) -> bool:
    return bool(await _read_undos(store, change_id))


async def discard_undos(run: ChangeRun) -> None:
    """Make the steps so far final. No later failure of the change reverses them."""
    await run.api.store.raw.txn([], [Delete(tables.CHANGE_UNDOS.key(f"{run.change.id}/"), is_prefix=True)])


async def undo_steps(run: ChangeRun, *, can_retry: bool = True) -> list[UndoResult]:
    """Run the stored undos that have no result yet, store their results, and return the results of all.

    One undo that fails does not stop the others. It gets a second try after them, because an app may be unable to
    return to its previous code until the services that it needs have returned to theirs.

    Raises:
        ServiceError: The cluster is unavailable for now. Without `can_retry`, that only fails the affected undo.
    """
    store = run.api.store.raw
    records = await _read_undos(store, run.change.id)
    undos = {name: _decode(record) for name, record in reversed(records.items()) if record.result is None}
    names = sorted(undos, key=lambda name: not undos[name].runs_first)
    for is_last_try in (False, True):
        for name in names:
            result = await _run_undo(run, undos[name], can_retry=can_retry)
            if is_last_try or not result.has_failed:
                records[name] = replace(records[name], result=result)
                await tables.CHANGE_UNDOS.put(store, name, records[name])
        names = [name for name in names if records[name].result is None]
    return [record.result for record in reversed(records.values()) if record.result]


async def _run_undo(run: ChangeRun, undo: Undo, *, can_retry: bool) -> UndoResult:
    try:
        with run.acting_through(run.api.for_undo()):
            return await undo.run(run) or UndoResult()
    except AppNotFound:  # The app has been deleted, so nothing is left to restore.
        return UndoResult()
    except ServiceError as error:
        if error.retry and can_retry:
            raise
        return UndoResult(notes=(f"A step could not be undone: {error.reason}",), has_failed=True)
    except Exception:  # A bug in one undo must not keep the others from running.
        log.exception("the undo %s of change %s failed", type(undo).__name__, run.change.id)
        return UndoResult(notes=("A step could not be undone; see the controller's log",), has_failed=True)


class _UnknownUndo(Undo, frozen=True, kw_only=True):
    """Stands in for an undo that a newer version of the controller has stored."""

    async def run(self, run: ChangeRun) -> UndoResult:
        return UndoResult(notes=("A step of a newer version of the controller was not undone",), has_failed=True)


def _decode(record: StoredUndo) -> Undo:
    types_by_name = {undo_type.__name__: undo_type for undo_type in Undo.__subclasses__()}
    return msgspec.json.decode(record.fields, type=types_by_name.get(record.type, _UnknownUndo))
