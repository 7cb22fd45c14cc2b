"""Run the stored changes in the controller leader, each after the earlier ones that share a queue with it.

An attempt is an asyncio task of the leader's term, so its writes are fenced, and it cannot outlive the term. The next
leader therefore knows that an attempt which it did not start has ended.

A change ends in two stages. First its task ends: it has succeeded, failed or been cancelled. Unless it has succeeded,
the undos that its steps have stored then run. Only after that does the change get its outcome and release its locks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec

from controller import tables
from controller.model.changes import ChangeJournal, StoredChange, Submitter
from controller.model.errors import ChangeAbandoned, ChangeFailed
from controller.model.masking import shorten_error
from controller.server.changes.engine import records
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.output import ChangeOutput
from controller.server.changes.engine.run import ChangeFunction, ChangeRun
from controller.server.changes.engine.steps import has_undos, undo_steps
from controller.state import app_lock
from controller.state.store import new_id
from discovery import clock
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.stored_task import Attempt, AttemptEnded, AttemptRunning, PreparedAttempt, StoredTask, TaskRunner
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.errors import Internal, ServiceError

RETAINED_CHANGES_MAX, RETENTION_S = 20, 86400.0
"""How many ended changes of an account are kept, and for how long within one term."""
RETENTION_MIN_S = 300.0
"""How long every ended change is kept, so that a repeated request still finds it."""
_ERROR_CHARS_MAX = 16_000
DEATHS_MAX = 2
"""How many controllers may die while they run one change. The change itself may be what kills them."""
UNDO_ATTEMPTS_MAX = 10
"""How often the undos of a change are started. The last attempt no longer waits for a node that is unavailable."""
_DEATHS_KEY = "unfinished attempts"
_UNDO_ATTEMPTS_KEY = "undo attempts"
_HANDOVER_TIMEOUT_S = 2.0
_CONCURRENT_ENDINGS_MAX = 256
"""An undo can wait for a rollout or a migration, and must not delay the end of another app's change."""


@dataclass
class _LocalAttempt:
    id: str
    started_s: float = field(default_factory=clock.monotonic_s)
    deadline: asyncio.Timeout | None = None
    is_stopped: bool = False
    outcome: AttemptEnded | None = None


class ChangeExecutor:
    """The executor of one term. `functions` are by kind of change."""

    backoff = Backoff(min_s=0.5, max_s=15.0)

    def __init__(
        self,
        store: Store,
        tasks: TaskRunner,
        open_api: Callable[[Submitter], CallerApi],
        functions: Mapping[str, ChangeFunction],
    ) -> None:
        self._store = store
        self._tasks = tasks
        self._open_api = open_api
        self._functions = functions
        self._attempts: dict[str, _LocalAttempt] = {}
        self._ended_s: dict[str, float] = {}
        self._notifier = ChangeNotifier()

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        self._supervisor = supervisor
        self._changes = informers.of(tables.CHANGES)
        self._endings = supervisor.queue("change outcomes", self._end, concurrency=_CONCURRENT_ENDINGS_MAX)
        self._removals = supervisor.queue("change history", self._remove_old)
        self._changes.subscribe(self._on_record)
        self._tasks.register(records.TASK_KIND, self, lambda task: self._endings.add(task.inputs["change"]))

    def _on_record(self, id: str) -> None:
        self._notifier.notify()
        record = self._changes.readable.get(id)
        if record is None:
            self._ended_s.pop(id, None)
        elif record.change.outcome:
            self._attempts.pop(id, None)
            self._ended_s.setdefault(id, clock.monotonic_s())
            self._removals.add(records.account_of(id))
        else:
            self._endings.add(id)  # Its task may have been removed while the record was unreadable.

    async def _end(self, id: str) -> None:
        """If a change's task has ended, undo what has to be undone, and record the outcome."""
        task = await records.read_task(self._store, id)
        if not task.has_ended:
            return
        record = await tables.CHANGES.get(self._store, id)
        if record and not record.change.outcome and task.state != "succeeded" and await has_undos(self._store, id):
            await self._undo(await self._open_run(record, b"", is_resumed=True), task)
        await records.finish_change(self._store, id)

    async def _undo(self, run: ChangeRun, task: StoredTask) -> None:
        """Run the undos of a change. After a `ServiceError` or a change of leader, this is called again."""
        attempt_number = int(run.recall(_UNDO_ATTEMPTS_KEY) or 0) + 1
        if attempt_number > UNDO_ATTEMPTS_MAX:
            return
        await run.remember(records.ENDED_TASK_KEY, msgspec.json.encode(task).decode())
        await run.remember(_UNDO_ATTEMPTS_KEY, str(attempt_number))
        if attempt_number > 1:
            run.print("Resuming after an interruption", is_notice=True)
        async with supervise(self._supervisor.health) as supervisor:
            supervisor.start("change output", run.output.write_forever, key=run.change.id)
            await undo_steps(run, can_retry=attempt_number < UNDO_ATTEMPTS_MAX)
        await run.output.flush()

    async def _remove_old(self, account: str) -> float | None:
        ids = [id for id in self._ended_s if records.account_of(id) == account]
        ids.sort(key=self._changes.revisions.__getitem__, reverse=True)
        remaining_s = {}
        for index, id in enumerate(ids):
            retention_s = RETENTION_S if index < RETAINED_CHANGES_MAX else RETENTION_MIN_S
            remaining_s[id] = self._ended_s[id] + retention_s - clock.monotonic_s()
        for id in ids:
            if remaining_s[id] <= 0:
                await records.remove_change(self._store, id)
        return min((max(delay_s, 1.0) for delay_s in remaining_s.values() if delay_s > 0), default=None)

    def find(self, task: StoredTask) -> Attempt | None:
        return None

    async def prepare(self, task: StoredTask) -> PreparedAttempt:
        id, attempt = task.inputs["change"], _LocalAttempt(new_id())

        def end(task: asyncio.Task[None]) -> None:
            if not task.cancelled():  # Otherwise the term is over, and the next leader resumes the change.
                bug = Internal("internal error", hint="see the controller's log for the cause")
                attempt.outcome = attempt.outcome or _failure(bug)
                self._tasks.wake(records.task_name(id))

        async def start() -> None:
            self._attempts[id] = attempt
            execute = partial(self._execute, id, attempt, is_resumed=task.failure_count > 0)
            self._supervisor.once("change", execute, key=id).add_done_callback(end)

        return PreparedAttempt(Attempt(attempt.id), start)

    async def observe(self, task: StoredTask) -> AttemptRunning | AttemptEnded:
        attempt = self._attempts.get(task.inputs["change"])
        if attempt is None or attempt.id != task.attempt.id:
            return AttemptEnded("the controller that ran it has stopped", is_retryable=True)
        return attempt.outcome or AttemptRunning(clock.monotonic_s() - attempt.started_s)

    async def stop(self, task: StoredTask) -> None:
        attempt = self._attempts[task.inputs["change"]]
        if attempt.deadline and not attempt.is_stopped:
            attempt.deadline.reschedule(0)
        attempt.is_stopped = True

    async def _execute(self, id: str, attempt: _LocalAttempt, *, is_resumed: bool) -> None:
        try:
            run = await self._load(id, is_resumed=is_resumed)
            try:
                await self._run_until_stopped(run, attempt)
            except Exception:
                await run.save_journal()
                await run.output.flush()
                raise
            await run.output.flush()
            attempt.outcome = AttemptEnded()
        except ServiceError as error:
            attempt.outcome = _failure(error)

    async def _load(self, id: str, *, is_resumed: bool) -> ChangeRun:
        record = await records.read_change(self._store, id)
        content = await tables.CHANGE_INPUTS.get(self._store, id)
        if content is None or record.change.kind not in self._functions:
            raise ChangeFailed("the change was lost in an update of the cluster", hint="repeat the command")
        return await self._open_run(record, content, is_resumed=is_resumed)

    async def _open_run(self, record: StoredChange, content: bytes, *, is_resumed: bool) -> ChangeRun:
        id = record.change.id
        return ChangeRun(
            record.change,
            self._open_api(record.submitter),
            content=content,
            journal=await tables.CHANGE_JOURNALS.get(self._store, id) or ChangeJournal(),
            output=ChangeOutput(self._store, id, await records.event_sizes(self._store, id) if is_resumed else {}),
            is_resumed=is_resumed,
        )

    async def _run_until_stopped(self, run: ChangeRun, attempt: _LocalAttempt) -> None:
        """Cancel only the change's function, so that the journal and the output can be written afterwards."""
        async with supervise(self._supervisor.health) as supervisor:
            supervisor.start("change output", run.output.write_forever, key=run.change.id)
            try:
                async with asyncio.timeout(0 if attempt.is_stopped else None) as attempt.deadline:
                    if run.is_resumed:
                        run.print("Resuming after an interruption", is_notice=True)
                    await self._wait_for_turn(run)
                    await self._call_function(run)
            except TimeoutError:
                if not attempt.is_stopped:
                    raise
                raise ChangeFailed("the change was stopped") from None
            finally:
                attempt.deadline = None

    async def _call_function(self, run: ChangeRun) -> None:
        """Call the function of the change's kind, unless too many controllers have died in it.

        A dying controller can record nothing. So each attempt counts itself as a death beforehand, and takes that back
        if it ends in any other way.
        """
        death_count = int(run.recall(_DEATHS_KEY) or 0)
        if death_count >= DEATHS_MAX:
            raise ChangeAbandoned(
                f"{death_count} controllers failed while they ran this change, so it was given up",
                hint="the change may be the cause; run `hostd doctor` on a node before you repeat the command",
            )
        try:
            await run.remember(_DEATHS_KEY, str(death_count + 1))
            await self._functions[run.change.kind](run)
        except BaseException:
            # This succeeds if the controller is only stopping, as for an update. The store refuses the write of a
            # controller that has lost its lease, for example because the change has blocked its event loop.
            with suppress(ServiceError, TimeoutError):
                async with asyncio.timeout(_HANDOVER_TIMEOUT_S):
                    await run.remember(_DEATHS_KEY, str(death_count))
            raise

    async def _wait_for_turn(self, run: ChangeRun) -> None:
        """Take the locks of the change's apps (`controller.state.app_lock`). The task's timeout limits the wait.

        Once the cache has a change, it also has all earlier ones.
        """
        id = run.change.id
        await self._notifier.wait_until(lambda: id in self._changes.readable, None)
        revision, record = self._changes.revisions[id], self._changes.readable[id]
        position = app_lock.QueuePosition(record.app_ids, revision, record.queues)
        await app_lock.wait_while_busy(
            lambda: app_lock.find_holder(self._store, position, earlier_changes=self._running_before(revision)),
            partial(run.print, is_notice=True),
            wait_for_change=lambda holder_id: self._notifier.wait_until(partial(self._has_ended, holder_id), None),
        )

    def _has_ended(self, id: str) -> bool:
        record = self._changes.readable.get(id)
        return record is None or record.change.outcome is not None

    def _running_before(self, revision: int) -> list[StoredChange]:
        """Return the unfinished changes that were stored before `revision`, oldest first."""
        revisions = self._changes.revisions
        ids = [id for id in self._changes.readable if revisions[id] < revision and not self._has_ended(id)]
        return [self._changes.readable[id] for id in sorted(ids, key=revisions.__getitem__)]


def _failure(error: ServiceError) -> AttemptEnded:
    body = shorten_error(error.to_body(), _ERROR_CHARS_MAX)
    return AttemptEnded(error.code, records.AttemptResult(body), is_retryable=error.retry)
