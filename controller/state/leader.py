"""Elect the one controller that schedules and deploys, and fence its writes and commands.

The leader holds `keyspace.LEADER_KEY` under a lease. A leader that stops releases the key. If it was killed, another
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

from controller.state import keyspace
from discovery.client import Store, compare_exists, compare_lease
from discovery.errors import LeaseNotFound, TransactionFailed
from discovery.types import Compare, Delete, Put, TransactionResult, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable
from hostd.errors import StaleLeader

log = logging.getLogger(__name__)
LEASE_TTL_S = 10
TERM_VALIDITY_S = 8.0
"""How long the term stays valid after a successful renewal was sent. The rest of the lease allows for clock drift."""
RENEW_INTERVAL_S = 3.0
RETRY_DELAY_S = 0.4
DEFER_DELAY_S = 5.0
"""How long a controller on an unhealthy node waits for another controller to take the leader key."""
LAST_RESORT_TERM_S = 60.0
"""How long such a controller remains the leader before it steps down again, if no other controller took the key."""


@dataclass
class Term:
    """One period of leadership. `valid_until_s` is on the monotonic clock. `lost` is set when the term is over."""

    lease: int
    valid_until_s: float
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
            result = await super().txn([compare_lease(keyspace.LEADER_KEY, fencing_token()), *compares], then)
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
    entry = await store.get(keyspace.LEADER_KEY)
    return entry is not None and entry.lease == term.lease


class Leadership:
    """The candidacy of one controller.

    `holder` is its job ID, so that other controllers can detect its exit. `reason_to_defer` returns why another
    controller should lead instead, or an empty string.
    """

    def __init__(
        self, store: Store, holder: str, *, has_ended: Callable[[str], bool], reason_to_defer: Callable[[], str]
    ) -> None:
        self._store = store
        self._holder = holder
        self._has_ended = has_ended
        self._reason_to_defer = reason_to_defer

    @contextlib.asynccontextmanager
    async def lead(self) -> AsyncIterator[Term]:
        """Wait until elected and yield the term. Tasks started inside are fenced. The key is released on exit."""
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
        vacant_since_s, last_error = math.inf, ""
        while True:
            try:
                is_vacant = await self._clear_stale_key()
                vacant_since_s = min(vacant_since_s, clock.monotonic_s()) if is_vacant else math.inf
                has_waited = clock.monotonic_s() - vacant_since_s >= DEFER_DELAY_S
                if is_vacant and (has_waited or not self._reason_to_defer()) and (term := await self._claim()):
                    return term
                last_error = ""
            except ServiceError as error:
                if error.message != last_error:
                    log.warning("cannot take part in the election: %s", error.message)
                last_error = error.message
            await asyncio.sleep(RETRY_DELAY_S)

    async def _clear_stale_key(self) -> bool:
        """Return whether the key is free, after removing one left by an ended job or by this controller's last term."""
        entry = await self._store.get(keyspace.LEADER_KEY)
        if entry is None:
            return True
        holder = entry.value.decode()
        if holder != self._holder and not self._has_ended(holder):
            return False
        try:
            await self._store.remove(keyspace.LEADER_KEY, mod_revision=entry.mod_revision)
        except TransactionFailed:
            return False
        return True

    async def _claim(self) -> Term | None:
        sent_s = clock.monotonic_s()
        lease = await self._store.lease_grant(LEASE_TTL_S)
        try:
            await self._store.create(keyspace.LEADER_KEY, self._holder.encode(), lease=lease)
        except TransactionFailed:
            await self._store.lease_revoke(lease)
            return None
        return Term(lease, sent_s + TERM_VALIDITY_S)

    async def _renew(self, term: Term) -> None:
        """Extend the term while it holds the key. After a failed write, renewal also requires a successful write."""
        delay_s = RENEW_INTERVAL_S
        while True:
            await asyncio.sleep(delay_s)
            sent_s = clock.monotonic_s()
            try:
                if term.has_failed_write:
                    probe = Put(keyspace.LEADER_KEY, self._holder.encode(), term.lease)
                    await self._store.txn([compare_lease(keyspace.LEADER_KEY, term.lease)], [probe])
                    term.has_failed_write = False
                await self._store.lease_keep_alive(term.lease)
                if not await _holds_key(self._store, term):
                    return term.end("it no longer holds the leader key")
                term.valid_until_s, delay_s = sent_s + TERM_VALIDITY_S, RENEW_INTERVAL_S
            except LeaseNotFound:
                return term.end("the lease has expired")
            except ServiceError as error:
                log.warning("failed to renew the leader's lease: %s", error.message)
                delay_s = RETRY_DELAY_S

    async def _supervise(self, term: Term) -> None:
        """End the term when it expires, even if a renewal hangs, or when a healthier controller can take over."""
        keep_until_s = clock.monotonic_s() + (LAST_RESORT_TERM_S if self._reason_to_defer() else 0.0)
        while term.is_valid():
            if clock.monotonic_s() >= keep_until_s and (reason := self._reason_to_defer()):
                term.end(reason)
            await asyncio.sleep(1.0)

    async def _release(self, term: Term) -> None:
        try:
            await self._store.lease_revoke(term.lease)
        except ServiceError as error:
            log.info("failed to release the leader's lease: %s", error.message)
