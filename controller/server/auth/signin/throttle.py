"""Limit sign-in attempts across all controllers, with counters in the store that expire with their leases.

An attempt is counted before it is checked, so parallel guesses cannot exceed a limit. A success is subtracted again.
A refused attempt writes nothing and does not extend the wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary

from controller import tables
from controller.model.client_limits import network_of
from controller.model.errors import TooManyAttempts
from controller.server.auth.signin.tickets import digest
from discovery import clock
from discovery.client import Store
from discovery.kit.table import Transaction, transact


class AttemptLimit(NamedTuple):
    name: str
    description: str
    attempts_max: int
    window_s: int


PER_ADDRESS = AttemptLimit("address", "sign-in attempts from your address", 60, 600)
PER_ACCOUNT = AttemptLimit("account", "wrong passwords for this account", 10, 900)
PER_SECOND_FACTOR = AttemptLimit("code", "wrong codes", 10, 3600)
ADMISSIONS_PER_MINUTE_MAX = 300
"""The limit of one controller for all addresses together. It bounds the number of counters and tickets."""


class SigninThrottle:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._admitted_s: deque[float] = deque(maxlen=ADMISSIONS_PER_MINUTE_MAX)

    async def admit(self, address: str) -> None:
        """Count a request that may write to the store or use much CPU time. Raises `TooManyAttempts`."""
        if len(self._admitted_s) == self._admitted_s.maxlen and clock.monotonic_s() - self._admitted_s[0] < 60:
            raise TooManyAttempts("the cluster is receiving too many sign-in attempts", hint="try again in a minute")
        await self._add(PER_ADDRESS, network_of(address), 1)
        self._admitted_s.append(clock.monotonic_s())

    @asynccontextmanager
    async def guess(self, limit: AttemptLimit, subject: str) -> AsyncIterator[None]:
        """Count a failure if the block raises an exception. Raises `TooManyAttempts`."""
        await self._add(limit, subject, 1)
        yield
        await self._add(limit, subject, -1)

    async def _add(self, limit: AttemptLimit, subject: str, change: int) -> None:
        name, new_lease = f"{limit.name}/{digest(subject)}", 0

        async def add(transaction: Transaction) -> None:
            nonlocal new_lease
            count = max(0, (await transaction.get(tables.SIGNIN_ATTEMPTS, name) or 0) + change)
            if count > limit.attempts_max:
                raise TooManyAttempts(
                    f"too many {limit.description}", hint=f"try again in {limit.window_s // 60} minutes"
                )
            lease = await transaction.lease_of(tables.SIGNIN_ATTEMPTS, name)
            if not lease:
                lease = new_lease = new_lease or await self._store.lease_grant(limit.window_s)
            await transaction.put(tables.SIGNIN_ATTEMPTS, name, count, lease=lease)

        async with self._locks.setdefault(name, asyncio.Lock()):  # A burst would otherwise exhaust the retries.
            await transact(self._store, add)
