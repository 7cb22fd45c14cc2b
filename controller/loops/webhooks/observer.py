"""Bring to an end the attempts that the leader does not run itself, and cancel the changes of cancelled attempts.

A change such as `flynn compose up` only adds its attempt. Its output and its outcome are copied here. git-receive
reports on its own attempts every few seconds, so one that stays silent has lost its process.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.changes import ChangeEvent
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.errors import ChangeFailed, ChangeNotFound
from controller.model.sources import REPORT_INTERVAL_S, failure_lines
from controller.state.webhooks.attempts import AttemptLog, DeployAttempts, with_failure
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import NotFound, ServiceError

SILENCE_MAX_S = 45.0
"""This is longer than a change of leader or a restart of the controller, during which no report is stored."""


class ChangeAccess(Protocol):
    """What these loops need from `controller.server.changes`, which they may not import."""

    async def submit_commit(
        self,
        target: App,
        delivery: Delivery,
        archive_digest: str,
        log: AttemptLog,
        store_change_id: Callable[[str], Awaitable[None]],
    ) -> None:
        """Read the compose files in an archive, and submit the change that deploys the project of `target`.

        The change's ID is stored first, so that the next leader follows this change instead of submitting another.
        """

    def watch(self, change_id: str) -> AsyncIterator[ChangeEvent]:
        """Yield a change's events, up to the one with its outcome. Raises `ChangeNotFound`."""

    async def cancel(self, change_id: str) -> None:
        """Stop a change, unless it has ended."""


async def follow_change(changes: ChangeAccess, change_id: str, log: AttemptLog) -> ServiceError | None:
    """Add a change's output to a log until the change ends. Return its error, if it has one."""
    try:
        async for event in changes.watch(change_id):
            log.add(line.text for line in event.lines)
            outcome = event.outcome
    except ChangeNotFound:
        return ChangeFailed("the outcome of the deploy is no longer known", hint="see `flynn release`")
    return ServiceError.from_body(outcome.error) if outcome and outcome.error else None


class AttemptObserver:
    """Observes attempts during one leader term. A key of its work queues is `APP_ID/NUMBER`."""

    def __init__(self, store: Store, attempts: DeployAttempts, changes: ChangeAccess) -> None:
        self._store = store
        self._attempts = attempts
        self._changes = changes
        self._log_revisions: dict[str, int] = {}
        """For each attempt of git-receive, the revision of its log at the last check."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        self._queues = informers.of(tables.WEBHOOK_QUEUES)
        followers = supervisor.queue("attempts of changes", self._follow, concurrency=sys.maxsize)
        silences = supervisor.queue("attempts of git-receive", self._check_silence)
        cancellations = supervisor.queue("cancelled attempts", self._cancel)

        def queue_changed(app_id: str) -> None:
            for delivery in (self._queues.get(app_id) or DeliveryQueue()).deliveries:
                if not delivery.is_pending:
                    continue
                key = f"{app_id}/{delivery.number}"
                if delivery.attempt.runs_in == "change":
                    followers.add(key)
                if delivery.attempt.runs_in == "gitreceive" and key not in self._log_revisions:
                    self._log_revisions[key] = -1
                    silences.add(key)
                if delivery.attempt.is_cancelled:
                    cancellations.add(key)

        self._queues.subscribe(queue_changed)

    async def _pending(self, key: str) -> Delivery | None:
        app_id, _, number = key.partition("/")
        with suppress(NotFound):
            delivery = await self._attempts.get(app_id, number)
            return delivery if delivery.is_pending else None
        return None

    async def _follow(self, key: str) -> None:
        app_id, _, number = key.partition("/")
        delivery = await self._pending(key)
        if delivery is None:
            return
        async with self._attempts.logging(app_id, delivery.number) as log:
            error = await follow_change(self._changes, delivery.attempt.change_id, log)
            log.add(failure_lines(error) if error else ())

        def ended(latest: Delivery) -> Delivery:
            return with_failure(latest, error) if error else replace(latest, state="deployed")

        with suppress(NotFound):  # The change may have deleted the app, in the undo of its creation.
            await self._attempts.update(app_id, number, ended)

    async def _check_silence(self, key: str) -> float | None:
        app_id, _, number = key.partition("/")
        if await self._pending(key):
            item = await self._store.get(tables.WEBHOOK_OUTPUTS.key(key))
            revision = item.mod_revision if item else 0
            if revision != self._log_revisions.get(key):
                self._log_revisions[key] = revision
                return SILENCE_MAX_S
            hint = "see with `flynn release` whether it was deployed, and otherwise push again"
            error = ChangeFailed("git-receive stopped during the deploy", hint=hint)
            await self._attempts.update(
                app_id, number, lambda latest: with_failure(latest, error) if latest.is_pending else latest
            )
        self._log_revisions.pop(key, None)
        return None

    async def _cancel(self, key: str) -> float | None:
        """Repeat the request until the attempt ends, because the ID of a change is stored before the change is."""
        delivery = await self._pending(key)
        if delivery is None:
            return None
        if delivery.attempt.change_id:
            await self._changes.cancel(delivery.attempt.change_id)
        return REPORT_INTERVAL_S
