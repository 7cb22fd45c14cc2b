"""Store, read and end changes. Every controller does this, and only the leader runs them.

An *account* is a user, or else a token or key of root. A change's ID starts with a digest of its account. One range
therefore holds what counts against that account's budget, and no other account can occupy a request's ID.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.changes import (
    Change,
    ChangeEvent,
    ChangeJournal,
    ChangeOutcome,
    StoredChange,
    StoredUndo,
    Submitter,
    UndoResult,
)
from controller.model.errors import BudgetExceeded, ChangeCancelled, ChangeFailed, ChangeNotFound, UndoFailed
from controller.model.masking import shorten_error
from controller.state.store import new_id
from discovery import clock
from discovery.client import Store, compare_missing
from discovery.kit.stored_task import StoredTask, with_cancellation
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, Put
from discovery.wire.errors import ErrorBody, Invalid, Remedy
from hostd.types.limits import MIB

TASK_KIND = "change"
HAS_EFFECTS_KEY = "has effects"
"""In the journal of a deploy that has gone beyond its wait and its rehearsal."""
ENDED_TASK_KEY = "ended task"
"""In the journal of a change that is being undone: its task, as JSON."""
INPUT_MAX_BYTES = 900 * 1024
ACCOUNT_RUNNING_MAX, ACCOUNT_CHANGES_MAX, ACCOUNT_MAX_BYTES = 100, 500, 16 * MIB
ATTEMPT_TIMEOUT_S = 6 * 3600
ATTEMPTS_MAX = 8
_ACCOUNT_CHARS = 10
_SUMMARY_CHARS_MAX = 200
_REPORTED_STEPS_MAX = 100


@dataclass(frozen=True, kw_only=True)
class NewChange:
    """A validated change. Only `input` may hold secrets.

    It waits for the earlier changes of its `app`, and of the apps and projects that `queues` names. A change that
    consists of one step can give its `summary` as that step, with `is_one_step`, which saves a write.
    Without `is_queued`, it runs beside the other changes of its app.
    """

    summary: str
    input: msgspec.Struct
    app: App | None = None
    queues: tuple[str, ...] = ()
    is_one_step: bool = False
    is_queued: bool = True
    discards_files: bool = False


class AttemptResult(msgspec.Struct, frozen=True):
    """The error of a failed attempt."""

    error: ErrorBody | None = None


def digest(text: str, chars: int) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:chars]


def change_id(submitter: Submitter, scope: str, request_id: str, *, subaccount: str = "") -> str:
    """Return the ID of a request's change, which is random unless the request has an ID. Budgets are by subaccount."""
    account = digest((submitter.user_id or submitter.token_id or submitter.name) + subaccount, _ACCOUNT_CHARS)
    return account + digest(f"{submitter.token_id} {scope} {request_id or new_id()}", 12)


def account_of(id: str) -> str:
    return id[:_ACCOUNT_CHARS]


def task_name(id: str) -> str:
    return f"{TASK_KIND}/{id}"


def event_name(id: str, number: int) -> str:
    return f"{id}/{number:09d}"


def step_label(app_name: str, description: str) -> str:
    return f"{app_name}: {description[:_SUMMARY_CHARS_MAX]}"


def change_not_found(id: str) -> ChangeNotFound:
    return ChangeNotFound(f"change {id[:64]!r} not found", hint="run `flynn change` to list the recent changes")


async def read_change(store: Store, id: str) -> StoredChange:
    """Return a change. Raises `ChangeNotFound`."""
    record = await tables.CHANGES.get(store, id)
    if record is None:
        raise change_not_found(id)
    return record


async def with_whole_outcome(store: Store, change: Change) -> Change:
    """Return a change with the outcome from its last event."""
    if not (change.outcome and change.outcome.error):
        return change
    last_number = max(await event_sizes(store, change.id), default=0)
    event = await tables.CHANGE_EVENTS.get(store, event_name(change.id, last_number))
    return replace(change, outcome=event.outcome) if event and event.outcome else change


async def store_change(
    store: Store, id: str, new: NewChange, *, kind: str, submitter: Submitter, queues: Sequence[str]
) -> Change:
    """Store a change with its task in one write, unless it exists. Raises `Invalid` or `BudgetExceeded`."""
    content = msgspec.json.encode(new.input)
    await _check_budget(store, id, len(content))
    change = Change(
        id=id,
        kind=kind,
        summary=new.summary[:_SUMMARY_CHARS_MAX],
        actor=submitter.name,
        app=new.app.name if new.app else "",
        app_id=new.app.id if new.app else "",
        created_at=clock.now_s(),
        discards_files=new.discards_files or msgspec.UNSET,
    )
    record = StoredChange(change=change, submitter=submitter, queues=tuple(queues), size_bytes=len(content))
    task = StoredTask(inputs={"change": id}, timeout_s=ATTEMPT_TIMEOUT_S, attempts_max=ATTEMPTS_MAX)
    step = step_label(change.app, new.summary)
    journal = ChangeJournal(active=step, pending={change.app: (step,)}) if new.is_one_step else ChangeJournal()
    writes: list[Put | Delete] = [
        Put(tables.CHANGES.key(id), tables.CHANGES.encode(record)),
        Put(tables.CHANGE_INPUTS.key(id), content),
        Put(tables.CHANGE_JOURNALS.key(id), tables.CHANGE_JOURNALS.encode(journal)),
        Put(tables.TASKS.key(task_name(id)), tables.TASKS.encode(task)),
        # If release 1.1.0 ended an earlier change with this ID, it has left that change's undos and builds behind.
        *_working_record_deletes(id),
    ]
    is_new = (await store.txn([compare_missing(tables.CHANGES.key(id))], writes)).succeeded
    return change if is_new else (await read_change(store, id)).change


async def _check_budget(store: Store, id: str, size_bytes: int) -> None:
    """Concurrent requests can exceed the budget, by as many changes as their caller has seats."""
    if size_bytes > INPUT_MAX_BYTES:
        raise Invalid(
            f"the change is larger than {INPUT_MAX_BYTES // 1024} KiB", hint="use smaller variables and files"
        )
    records = (await tables.CHANGES.list(store, account_of(id))).readable.values()
    if (
        len(records) >= ACCOUNT_CHANGES_MAX
        or sum(record.change.state == "running" for record in records) >= ACCOUNT_RUNNING_MAX
        or sum(record.size_bytes for record in records) + size_bytes > ACCOUNT_MAX_BYTES
    ):
        hint = "wait a few minutes, or cancel some that `flynn change` lists"
        raise BudgetExceeded("your running and recent changes have reached their budget", hint=hint)


async def cancel_change(store: Store, id: str) -> None:
    """Ask the leader to stop a change, unless it has ended."""
    await tables.TASKS.update(store, task_name(id), with_cancellation)


async def has_effects(store: Store, id: str) -> bool:
    """Return whether a running change has begun to migrate or to roll out."""
    journal = await tables.CHANGE_JOURNALS.get(store, id)
    return journal is not None and HAS_EFFECTS_KEY in journal.values


async def watch_events(store: Store, id: str, after: int) -> AsyncIterator[ChangeEvent]:
    """Yield the events with a higher number than `after`, and always the outcome."""
    table = tables.CHANGE_EVENTS
    async with aclosing(store.watch(table.key(f"{id}/"))) as writes:
        async for write in writes:
            if write.value is None:
                await read_change(store, id)  # It may have been removed.
                continue
            event = table.decode(write.key.removeprefix(table.prefix), write.value)
            if event.number > after or event.outcome:
                after = event.number  # An unconfirmed write is repeated.
                yield event
            if event.outcome:
                return


async def event_sizes(store: Store, id: str) -> dict[int, int]:
    """Return the bytes of each stored event by its number, in order."""
    items = (await store.range(tables.CHANGE_EVENTS.key(f"{id}/"))).items
    return {int(item.key.rpartition("/")[2]): len(item.key) + len(item.value) for item in items}


async def read_task(store: Store, id: str) -> StoredTask:
    """Return the task of a change that has no outcome yet."""
    return await _read_task(Transaction(store), id)


async def _read_task(transaction: Transaction, id: str) -> StoredTask:
    """An ended task is removed after some minutes, and undoing can take longer. The journal therefore has a copy."""
    if task := await transaction.get(tables.TASKS, task_name(id)):
        return task
    journal = await transaction.get(tables.CHANGE_JOURNALS, id) or ChangeJournal()
    if copy := journal.values.get(ENDED_TASK_KEY):
        return msgspec.json.decode(copy, type=StoredTask)
    return StoredTask(state="failed", error="it was lost")


def _working_record_deletes(id: str) -> list[Delete]:
    """Return the deletion of the records that only a running change needs, apart from those with its own ID."""
    owned_tables = (tables.CHANGE_UNDOS, tables.CHANGE_BUILDS, tables.APP_HOLDS)
    return [Delete(table.key(f"{id}/"), is_prefix=True) for table in owned_tables]


async def finish_change(store: Store, id: str) -> None:
    """If a change's task has ended, record the outcome, and delete what only a running change needs.

    This releases the locks of the change's apps, so its undos must have run.
    """

    async def finish(transaction: Transaction) -> None:
        task = await _read_task(transaction, id)
        if not task.has_ended:
            return
        record = await transaction.get(tables.CHANGES, id)
        if record is None or record.change.outcome:
            return
        journal = await transaction.get(tables.CHANGE_JOURNALS, id) or ChangeJournal()
        undos = (await tables.CHANGE_UNDOS.list(store, f"{id}/")).readable.values() if task.state != "succeeded" else []
        outcome = _outcome(task, journal, list(undos))
        sizes = await event_sizes(store, id)
        event = ChangeEvent(number=max(sizes, default=0) + 1, outcome=outcome, deploy=journal.deploy)
        state = "failed" if task.state == "timed_out" else task.state
        change = replace(record.change, state=state, outcome=_brief(outcome), finished_at=clock.now_s())
        size_bytes = sum(sizes.values()) + len(tables.CHANGE_EVENTS.encode(event))
        await transaction.put(tables.CHANGES, id, replace(record, change=change, size_bytes=size_bytes))
        await transaction.put(tables.CHANGE_EVENTS, event_name(id, event.number), event)
        transaction.delete(tables.CHANGE_INPUTS, id)
        transaction.delete(tables.CHANGE_JOURNALS, id)
        transaction.delete(tables.TASKS, task_name(id))
        transaction.add(*_working_record_deletes(id))

    await transact(store, finish)


def _outcome(task: StoredTask, journal: ChangeJournal, undos: Sequence[StoredUndo]) -> ChangeOutcome:
    """Return the outcome of an ended task. `undos` are in the order of their steps."""
    if task.state == "succeeded":
        return ChangeOutcome(build=journal.build, warning=journal.warning)
    not_run = UndoResult(notes=("A step was not undone, because the controllers kept failing",), has_failed=True)
    results = [(undo.step, undo.result or not_run) for undo in reversed(undos)]
    error = with_undo_results(_error_of(task, journal, is_undone=bool(undos)), [result for _, result in results])

    # The report sorts the steps into changed, unchanged and the one that was interrupted. An undone step is unchanged.
    lasting_steps = {step for step, result in results if step and (result.has_effects or result.has_failed)}
    undone_steps = {step for step, _ in results} - lasting_steps
    active = journal.active if task.attempt.id and journal.active not in undone_steps else ""
    changed = [step for step in journal.done if step not in undone_steps]
    # A step whose own failure changed nothing may still contain an earlier one that was not undone.
    interrupted = active or min(lasting_steps - {*changed}, default="")
    pending = [step for steps in journal.pending.values() for step in steps if step != interrupted]
    unchanged = list(dict.fromkeys([*(step for step in journal.done if step in undone_steps), *pending]))
    return ChangeOutcome(error=error, changed=_listed(changed), interrupted=interrupted, unchanged=_listed(unchanged))


def _error_of(task: StoredTask, journal: ChangeJournal, *, is_undone: bool) -> ErrorBody:
    hint = "repeat the command to try again" if is_undone else "repeat the command to apply what remains"
    if task.state == "cancelled":
        if HAS_EFFECTS_KEY in journal.values and not is_undone:
            hint += "\nA rollout that has begun continues, and is not undone; to see its result: flynn ps"
        return ChangeCancelled("the change was cancelled", hint=hint).to_body()
    if task.state == "timed_out":
        return ChangeFailed(f"the change did not finish in {ATTEMPT_TIMEOUT_S // 3600} hours", hint=hint).to_body()
    fallback = ChangeFailed(f"the change failed: {task.error}", hint=hint)
    return task.result_as(AttemptResult).error or fallback.to_body()


def with_undo_results(error: ErrorBody, results: Sequence[UndoResult]) -> ErrorBody:
    """Add to the error of a change what its undos have to report."""
    notes = _listed(list(dict.fromkeys(note for result in results for note in result.notes)))
    remedies = list({remedy.command: remedy for result in results for remedy in result.remedies}.values())
    remedies = remedies[:_REPORTED_STEPS_MAX]
    # The advice for the error itself stays last, because a client may complete it.
    hint = "\n".join(filter(None, [*notes, *map(Remedy.sentence, remedies), error.hint]))
    error = replace(error, hint=hint, remedies=(*remedies, *(error.remedies or ())) or msgspec.UNSET)
    if any(result.has_failed for result in results):  # The error's own code may promise that nothing has changed.
        return replace(error, code=UndoFailed.code, family=UndoFailed.family, retry=False)
    return error


def _brief(outcome: ChangeOutcome) -> ChangeOutcome:
    """Shorten an outcome for a change's record, because every tenant's list reads all records."""
    if outcome.error is None:
        return outcome
    error = replace(outcome.error, hint="see `flynn change follow`", detail={}, log=UNSET, remedies=UNSET)
    return ChangeOutcome(error=shorten_error(error, _SUMMARY_CHARS_MAX))


def _listed(steps: Sequence[str]) -> tuple[str, ...]:
    excess_count = len(steps) - _REPORTED_STEPS_MAX
    return (*steps[:_REPORTED_STEPS_MAX], f"and {excess_count} more") if excess_count > 0 else tuple(steps)


async def remove_change(store: Store, id: str) -> None:
    """Delete a change that has ended. If release 1.1.0 has ended it, its undos and builds are still there too."""
    deletes = [Delete(tables.CHANGES.key(id)), Delete(tables.CHANGE_EVENTS.key(f"{id}/"), is_prefix=True)]
    await store.txn([], [*deletes, *_working_record_deletes(id)])
