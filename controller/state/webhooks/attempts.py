"""Store the attempts to deploy an app, with the end of each one's log.

All of an app's pending and recent attempts are in one record, its `DeliveryQueue`. A log is in a record of its own,
because it is rewritten every second while its attempt runs.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from weakref import WeakValueDictionary

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.builds import BuildOutcome, DeployProgress
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.errors import ChangeCancelled
from controller.model.masking import shorten_output
from controller.model.projects import deployed_project
from controller.model.sources import REPORT_INTERVAL_S, AttemptEvent, DeployAttempt
from controller.state.store import require_app
from controller.state.webhooks.progress import steps_of, with_change_results
from controller.state.webhooks.queue import enqueue, with_delivery
from discovery import clock
from discovery.client import Store, compare_exists
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from discovery.wire.errors import NotFound, ServiceError, Unavailable

LOG_CHARS_MAX = 16_000
"""The store is held in memory on every node, so only this much of the end of a log is kept."""
_LINE_CHARS_MAX = 4000
_REASON_CHARS_MAX = 300
_OMISSION_LINE = re.compile(r"\[([0-9]{1,12}) earlier lines omitted\]")


def attempt_not_found(number: object) -> NotFound:
    return NotFound(f"there is no deploy {str(number)[:20]}", hint="`flynn deploys` lists the recent ones")


class AttemptLog:
    """The last lines of a log. Its stored text starts with a line that counts the dropped ones."""

    def __init__(self, text: str = "") -> None:
        self._lines: deque[str] = deque(text.split("\n")[:-1])
        omission = _OMISSION_LINE.fullmatch(self._lines[0]) if self._lines else None
        self.first_position = int(omission[1]) if omission else 0
        if omission:
            self._lines.popleft()
        self._char_count = sum(len(line) + 1 for line in self._lines)

    @property
    def end_position(self) -> int:
        """The number of lines that were ever added."""
        return self.first_position + len(self._lines)

    def add(self, texts: Iterable[str]) -> None:
        for text in texts:
            for line in text.split("\n"):
                self._lines.append(shorten_output(line, _LINE_CHARS_MAX))
                self._char_count += len(self._lines[-1]) + 1
            while self._char_count > LOG_CHARS_MAX:
                self._char_count -= len(self._lines.popleft()) + 1
                self.first_position += 1

    def add_from(self, position: int, lines: Sequence[str]) -> None:
        """Add the lines that start at a position, apart from those that the log has. A gap drops the older ones."""
        if position > self.end_position:
            self._lines.clear()
            self._char_count = 0
            self.first_position = position
        self.add(line.replace("\n", " ") for line in lines[self.end_position - position :])

    def lines_from(self, position: int) -> tuple[str, ...]:
        return tuple(self._lines)[max(0, position - self.first_position) :]

    def text(self) -> str:
        omission = [f"[{self.first_position} earlier lines omitted]"] if self.first_position else []
        return "".join(f"{line}\n" for line in (*omission, *self._lines))


def describe_attempt(app: App, delivery: Delivery) -> DeployAttempt:
    """Return an attempt as clients see it."""
    details = delivery.attempt
    return DeployAttempt(
        app=app.name,
        number=delivery.number,
        trigger=details.trigger,
        requester=details.requester,
        state=delivery.attempt_state,
        detail=delivery.headline,
        branch=delivery.ref_name,
        is_review=delivery.is_review,
        commit=delivery.commit,
        commit_info=details.commit_info,
        image_reference=details.image_reference,
        created_at=delivery.received_at,
        finished_at=details.finished_at,
        is_cancelled=details.is_cancelled,
        approval=details.approval if delivery.needs_approval else None,
        can_retry=delivery.has_code and not delivery.is_pending,
        steps=steps_of(delivery, is_project=bool(deployed_project(app))),
        release_ids=details.report.release_ids,
        has_restore_point=details.report.has_restore_point,
        has_data_at_risk=details.report.has_data_at_risk,
        remedies=details.remedies,
    )


def with_progress(delivery: Delivery, progress: DeployProgress) -> Delivery:
    """Add what a running deploy has learned. The fields that it does not know yet stay as they are."""
    if progress.commit:
        delivery = replace(delivery.with_details(commit_info=progress.commit_info), commit=progress.commit)
    return delivery.with_details(change_id=progress.change_id) if progress.change_id else delivery


def with_outcome(delivery: Delivery, app_name: str, outcome: BuildOutcome) -> Delivery:
    """Return the attempt that has deployed a single app, or has found that it need not."""
    delivery = replace(delivery, commit=outcome.commit or delivery.commit)
    if not outcome.release_number:
        source = "the highest tag" if delivery.forge and delivery.forge.tag else "the branch"
        message = f"{source} has no new commit" if delivery.uses_repository else "no change affects the app"
        return replace(delivery, state="skipped", message=message)
    message = f"{app_name} v{outcome.release_number}"
    if not outcome.is_running:
        return replace(delivery, state="released", message=f"{message} is not serving")
    return replace(delivery, state="deployed", message=message)


def with_failure(delivery: Delivery, error: ServiceError) -> Delivery:
    """Return the attempt that an error has ended."""
    if isinstance(error, ChangeCancelled):
        return replace(delivery.with_details(is_cancelled=True), state="skipped", message="cancelled")
    message = f"{error.message[:2000]}\n{error.hint[:500]}".strip()
    return replace(delivery, state="failed", message=message, reason=short_reason(error))


def short_reason(error: ServiceError) -> str:
    return shorten_output(" ".join(error.reason.split()), _REASON_CHARS_MAX)


def with_end_times(queue: DeliveryQueue, old_queue: DeliveryQueue) -> DeliveryQueue:
    """Add the current time to each attempt that has ended since `old_queue`.

    A delivery without details is in the form of release 1.1.0, and keeps that form.
    """
    old_states = {item.number: item.attempt_state for item in old_queue.deliveries}

    def with_end_time(item: Delivery) -> Delivery:
        has_just_ended = not item.is_pending and item.attempt_state != old_states.get(item.number)
        return item.with_details(finished_at=clock.now_s()) if item.details and has_just_ended else item

    return replace(queue, deliveries=tuple(map(with_end_time, queue.deliveries)))


class DeployAttempts:
    """The attempts of all apps. Methods that write raise `AppNotFound` if the app has been deleted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._write_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def queue(self, app_id: str) -> DeliveryQueue:
        return await tables.WEBHOOK_QUEUES.get(self._store, app_id) or DeliveryQueue()

    async def get(self, app_id: str, number: object) -> Delivery:
        """Return an attempt. `number` may be the text from a URL. Raises `NotFound`."""
        return _find(await self.queue(app_id), number)

    async def change_queue(self, app_id: str, change: Callable[[DeliveryQueue], DeliveryQueue]) -> DeliveryQueue:
        """Update a queue by compare-and-swap, and delete the logs of the attempts that it drops."""

        async def apply(transaction: Transaction) -> DeliveryQueue:
            before = await transaction.get(tables.WEBHOOK_QUEUES, app_id) or DeliveryQueue()
            after = await self._with_results(with_end_times(change(before), before), before)
            if after != before:
                await require_app(transaction, app_id)
                await transaction.put(tables.WEBHOOK_QUEUES, app_id, after)
                for number in {item.number for item in before.deliveries} - {item.number for item in after.deliveries}:
                    transaction.delete(tables.WEBHOOK_OUTPUTS, f"{app_id}/{number}")
            return after

        async with self._write_locks.setdefault(app_id, asyncio.Lock()):  # A burst would otherwise exhaust the retries.
            return await transact(self._store, apply)

    async def _with_results(self, queue: DeliveryQueue, old_queue: DeliveryQueue) -> DeliveryQueue:
        """Add the results of its change to each attempt that has ended since `old_queue`."""
        pending_numbers = {item.number for item in old_queue.deliveries if item.is_pending}
        deliveries = []
        for item in queue.deliveries:
            has_just_ended = item.number in pending_numbers and not item.is_pending
            deliveries.append(await with_change_results(self._store, item) if has_just_ended else item)
        return replace(queue, deliveries=tuple(deliveries))

    async def with_current_step(self, delivery: Delivery) -> Delivery:
        """Return an attempt with the progress that its change has made, which is not stored while it runs."""
        return await with_change_results(self._store, delivery) if delivery.is_pending else delivery

    async def add(self, app_id: str, delivery: Delivery) -> Delivery:
        """Store a new attempt, and return it with its number. Raises `Unavailable` if too many are pending."""
        delivery = replace(delivery, received_at=clock.now_s())
        request_id = delivery.attempt.request_id

        def find_repeated(queue: DeliveryQueue) -> Delivery | None:
            return next(
                (item for item in queue.deliveries if request_id and item.attempt.request_id == request_id), None
            )

        def add_once(queue: DeliveryQueue) -> DeliveryQueue:
            return queue if find_repeated(queue) else enqueue(queue, delivery, None)

        queue = await self.change_queue(app_id, add_once)
        return find_repeated(queue) or queue.deliveries[-1]

    async def update(self, app_id: str, number: object, change: Callable[[Delivery], Delivery]) -> Delivery:
        """Change the latest version of an attempt, and return the result. Raises `NotFound`."""
        queue = await self.change_queue(app_id, lambda queue: with_delivery(queue, change(_find(queue, number))))
        return _find(queue, number)

    async def log(self, app_id: str, number: int) -> AttemptLog:
        return AttemptLog(await tables.WEBHOOK_OUTPUTS.get(self._store, f"{app_id}/{number}") or "")

    async def save_log(self, app_id: str, number: int, log: AttemptLog) -> None:
        """Store a log, unless the app has been deleted."""
        write = Put(tables.WEBHOOK_OUTPUTS.key(f"{app_id}/{number}"), log.text().encode())
        await self._store.txn([compare_exists(tables.WEBHOOK_QUEUES.key(app_id))], [write])

    @asynccontextmanager
    async def logging(self, app_id: str, number: int) -> AsyncIterator[AttemptLog]:
        """Yield an attempt's log so far. Store it periodically, and when the block has ended without an error."""
        log = await self.log(app_id, number)

        async def save_periodically() -> None:
            saved_position = log.end_position
            while True:
                await asyncio.sleep(REPORT_INTERVAL_S)
                position = log.end_position
                if position != saved_position:
                    with suppress(Unavailable):
                        await self.save_log(app_id, number, log)
                        saved_position = position

        # A TaskGroup would wrap the errors of the block. If this task fails, the last save fails in the same way.
        saver = asyncio.ensure_future(save_periodically())
        try:
            yield log
        finally:
            saver.cancel()
            await asyncio.gather(saver, return_exceptions=True)
        await self.save_log(app_id, number, log)

    async def event(self, app: App, number: object, position: int = 0) -> AttemptEvent:
        """Return an attempt with its log from `position` on. Raises `NotFound`."""
        delivery = await self.get(app.id, number)  # The log is complete before the attempt ends, so it is read second.
        log = await self.log(app.id, delivery.number)
        return AttemptEvent(
            attempt=describe_attempt(app, await self.with_current_step(delivery)),
            position=max(position, log.first_position),
            lines=log.lines_from(position),
        )

    async def watch(self, app: App, number: int, position: int) -> AsyncIterator[AttemptEvent]:
        """Yield an event whenever an attempt has news, until it is no longer pending."""
        last_attempt = None
        async with aclosing(self._store.watch(tables.WEBHOOK_QUEUES.key(app.id))) as writes:
            # The end of an attempt is reported at once, but its log is only polled.
            next_write = asyncio.ensure_future(anext(writes))
            try:
                while last_attempt is None or last_attempt.is_pending:
                    await asyncio.wait([next_write], timeout=REPORT_INTERVAL_S)
                    if next_write.done():
                        next_write.result()
                        next_write = asyncio.ensure_future(anext(writes))
                    event = await self.event(app, number, position)
                    if event.lines or event.attempt != last_attempt:
                        yield event
                    last_attempt = event.attempt
                    position = event.position + len(event.lines)
            finally:
                next_write.cancel()
                await asyncio.gather(next_write, return_exceptions=True)


def _find(queue: DeliveryQueue, number: object) -> Delivery:
    for delivery in queue.deliveries:
        if str(delivery.number) == str(number):
            return delivery
    raise attempt_not_found(number)
