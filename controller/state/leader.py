"""Elect the one controller that schedules and deploys, and fence its writes and commands.

The leader holds `CONTROLLER_LEADER` under a lease. A leader that stops releases the key. If it was killed, another
controller takes the key as soon as the host reports that the leader's job has ended, or when the lease expires.

The lease ID is the fencing token of the term. Every task started inside `Leadership.lead` inherits the term through a
context variable, so no code path of the leader can omit it. Three checks use the term:

- `fencing_token` checks the lease on the monotonic clock. This is only an optimization, because the clock of a paused
  virtual machine may not advance.
- `FencedStore` guards each write with the leader key.
- Hosts check each command (see `hostd.fencing`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field

from discovery import clock
from discovery.client import Store, compare_exists, compare_lease
from discovery.errors import LeaseNotFound, TransactionFailed
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier
from discovery.types import Compare, Delete, Put, TransactionResult, WriteOperation
from discovery.wire.errors import ServiceError, Unavailable
from hostd.errors import StaleLeader
from hostd.tables import CONTROLLER_LEADER

log = logging.getLogger(__name__)
LEASE_TTL_S, LEASE_TTL_MAX_S = 10, 60
LEASE_ROUND_TRIPS = 6
"""If the store is slow during the election, the lease lasts this many of its response times."""
TERM_VALIDITY_FRACTION = 0.8
"""For how much of the lease the term stays valid after a successful renewal was sent. The rest is for clock drift."""
RENEW_INTERVAL_S = 3.0
RETRY_BACKOFF = Backoff(min_s=0.4, max_s=1.0)
RESYNC_INTERVAL_S = 60.0
DEFER_DELAY_S = 5.0
"""How long a controller on an unhealthy node waits for another controller to take the leader key."""
LAST_RESORT_TERM_S = 60.0
"""How long such a controller remains the leader before it steps down again, if no other controller took the key."""


@dataclass
class Term:
    """One period of leadership. `valid_until_s` is on the monotonic clock. `lost` is set when the term is over."""

    lease: int
    valid_until_s: float
    revision: int = 0
    """The revision at which the term last wrote the leader key."""
    has_failed_write: bool = False
    lost: asyncio.Event = field(default_factory=asyncio.Event)

    def end(self, reason: str) -> None:
        """End the term permanently. Only the first reason is logged."""
        if not self.lost.is_set():
            log.warning("stepping down as leader: %s", reason)
            self.lost.set()

    def is_valid(self) -> bool:
        """Return whether the leader may still act, and end the term if its lease may have expired."""
        if clock.monotonic_s() >= self.valid_until_s:
            self.end("the lease was not renewed in time")
        return not self.lost.is_set()


_term: ContextVar[Term | None] = ContextVar("term", default=None)


def fencing_token() -> int:
    """Return the token for a command of the current task, or 0 if the task does not act as the leader.

    Raises:
        StaleLeader: the task belongs to a term that is over.
    """
    term = _term.get()
    if term is None:
        return 0
    if not term.is_valid():
        raise StaleLeader("this controller is no longer the leader")
    return term.lease


class FencedStore(Store):
    """A store client that applies the leader's writes only during its term, and raises `StaleLeader` afterward."""

    async def txn(self, compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
        term = _term.get()
        if term is None:
            return await super().txn(compares, then)
        try:
            result = await super().txn([compare_lease(CONTROLLER_LEADER.key(), fencing_token()), *compares], then)
        except Unavailable:
            term.has_failed_write = True
            raise
        if not result.succeeded and not await _holds_key(self, term):
            term.end("it no longer holds the leader key")
            raise StaleLeader("this controller is no longer the leader")
        return result

    async def put(self, key: str, value: bytes, *, lease: int = 0) -> int:
        return (await self.txn([], [Put(key, value, lease)])).revision

    async def delete(self, key: str) -> bool:
        return (await self.txn([compare_exists(key)], [Delete(key)])).succeeded


async def _holds_key(store: Store, term: Term) -> bool:
    entry = await store.get(CONTROLLER_LEADER.key())
    return entry is not None and entry.lease == term.lease


class Leadership:
    """The candidacy of one controller.

    `holder` is its job ID, so that other controllers can detect its exit. `reason_to_defer` returns why another
    controller should lead instead, or an empty string. Call `wake` when its result or that of `has_ended` may differ.
    """

    def __init__(
        self,
        store: Store,
        informers: Informers,
        holder: str,
        *,
        has_ended: Callable[[str], bool],
        reason_to_defer: Callable[[], str],
    ) -> None:
        self._store = store
        self._holder = holder
        self._has_ended = has_ended
        self._reason_to_defer = reason_to_defer
        self._changes = ChangeNotifier()
        self._key_change_count = 0
        self._key = informers.of(CONTROLLER_LEADER)
        self._key.subscribe(self._key_changed)

    def wake(self, *_: object) -> None:
        self._changes.notify()

    def _key_changed(self, _: str) -> None:
        self._key_change_count += 1
        self.wake()

    @contextlib.asynccontextmanager
    async def lead(self) -> AsyncIterator[Term]:
        """Wait until elected and yield the term. Tasks started inside are fenced. The key is released on exit.

        The caller's supervisor retries after a `ServiceError`. The renewal is part of the caller's task, so that a bug
        in it is still reported after the term has ended.
        """
        term = await self._campaign()
        log.info("%s is now the leader", self._holder)
        try:
            async with asyncio.TaskGroup() as group:
                background_tasks = [
                    group.create_task(self._renew(term), name="leader lease"),
                    group.create_task(self._supervise(term), name="leader health"),
                ]
                context_token = _term.set(term)
                try:
                    yield term
                finally:
                    _term.reset(context_token)
                for task in background_tasks:
                    task.cancel()
        finally:
            term.lost.set()
            await self._release(term)

    async def _campaign(self) -> Term:
        """Campaign until elected. Winning requires a write, so a controller that cannot write never wins."""
        vacant_since_s = math.inf
        while True:
            change_count = self._key_change_count
            if (holder := await self._live_holder()) is not None:
                vacant_since_s = math.inf
                await self._wait_for_vacancy(holder, change_count)
                continue
            vacant_since_s = min(vacant_since_s, clock.monotonic_s())
            delay_s = vacant_since_s + DEFER_DELAY_S - clock.monotonic_s()
            if delay_s > 0 and self._reason_to_defer():
                await self._changes.wait_until(lambda: not self._reason_to_defer(), delay_s)
            elif term := await self._claim():
                return term

    async def _wait_for_vacancy(self, holder: str, change_count: int) -> None:
        # A watch that starts after the key was deleted reports nothing, so rely on it only once it has seen the key.
        is_watched = self._key.synced.is_set() and self._key.revisions
        await self._changes.wait_until(
            lambda: self._key_change_count != change_count or self._has_ended(holder),
            RESYNC_INTERVAL_S if is_watched else RENEW_INTERVAL_S,
        )

    async def _live_holder(self) -> str | None:
        """Return the leader. Remove a key that has no lease, or that an ended job or this controller left behind."""
        entry = await self._store.get(CONTROLLER_LEADER.key())
        if entry is None:
            return None
        holder = entry.value.decode(errors="replace")
        if entry.lease and holder != self._holder and not self._has_ended(holder):
            return holder
        with contextlib.suppress(TransactionFailed):  # If another controller has won, the claim fails too.
            await self._store.remove(CONTROLLER_LEADER.key(), mod_revision=entry.mod_revision)
        return None

    async def _claim(self) -> Term | None:
        sent_s, ttl_s = clock.monotonic_s(), LEASE_TTL_S
        lease = await self._store.lease_grant(ttl_s)
        needed_ttl_s = math.ceil(LEASE_ROUND_TRIPS * (clock.monotonic_s() - sent_s))
        if needed_ttl_s > ttl_s:
            sent_s, ttl_s = clock.monotonic_s(), min(needed_ttl_s, LEASE_TTL_MAX_S)
            lease = await self._store.lease_grant(ttl_s)
        try:
            revision = await self._store.create(CONTROLLER_LEADER.key(), self._holder.encode(), lease=lease)
        except TransactionFailed:
            return None  # The unused lease expires.
        return Term(lease, sent_s + TERM_VALIDITY_FRACTION * ttl_s, revision)

    async def _renew(self, term: Term) -> None:
        """Extend the term. After a failed write, renewal also requires a successful write."""
        failure_count = 0
        while True:
            sent_s = clock.monotonic_s()
            try:
                if term.has_failed_write:
                    probe = Put(CONTROLLER_LEADER.key(), self._holder.encode(), term.lease)
                    result = await self._store.txn([compare_lease(CONTROLLER_LEADER.key(), term.lease)], [probe])
                    term.revision = result.revision if result.succeeded else 0
                    term.has_failed_write = False
                term.valid_until_s = sent_s + TERM_VALIDITY_FRACTION * await self._store.lease_keep_alive(term.lease)
                if not self._watch_confirms(term) and not await _holds_key(self._store, term):
                    return term.end("it no longer holds the leader key")
                failure_count, delay_s = 0, sent_s + RENEW_INTERVAL_S - clock.monotonic_s()
            except LeaseNotFound:
                return term.end("the lease has expired")
            except ServiceError as error:
                log.warning("failed to renew the leader's lease: %s", error.message)
                failure_count += 1
                delay_s = RETRY_BACKOFF.delay_s(failure_count)
            await asyncio.sleep(delay_s)

    def _watch_confirms(self, term: Term) -> bool:
        """Return whether the key is unchanged since the term wrote it. Fencing does not rely on this."""
        return self._key.synced.is_set() and self._key.revisions.get("") == term.revision

    async def _supervise(self, term: Term) -> None:
        """End the term when it expires, even if a renewal hangs, or when a healthier controller can take over."""
        keep_until_s = clock.monotonic_s() + (LAST_RESORT_TERM_S if self._reason_to_defer() else 0.0)
        while term.is_valid():
            if clock.monotonic_s() >= keep_until_s and (reason := self._reason_to_defer()):
                return term.end(reason)
            await self._changes.wait(self._changes.version, term.valid_until_s - clock.monotonic_s())

    async def _release(self, term: Term) -> None:
        try:
            await self._store.lease_revoke(term.lease)
        except ServiceError as error:
            log.info("failed to release the leader's lease: %s", error.message)
