"""Short-lived records that are found by a secret. The store holds only the secret's digest.

Each record has a lease, so it expires without a clock comparison and is not part of a backup.
"""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass
from typing import Generic, TypeVar

from controller.model.errors import SigninExpired
from discovery.client import Store
from discovery.kit.table import Table

T = TypeVar("T")


def digest(secret: str) -> str:
    """Return the SHA-256 digest of a random secret, in hex."""
    return hashlib.sha256(secret.encode()).hexdigest()


@dataclass(frozen=True)
class TicketKind(Generic[T]):
    """The tickets of one step. A ticket of one kind is never valid as another."""

    table: Table[T]
    lifetime_s: int
    expired_message: str = "this sign-in has expired or was already completed"
    expired_hint: str = "start again"

    async def issue(self, store: Store, value: T, ticket: str = "") -> str:
        """Store a value and return its ticket, which is random by default."""
        ticket = ticket or secrets.token_urlsafe(32)
        await self.table.put(store, digest(ticket), value, lease=await store.lease_grant(self.lifetime_s))
        return ticket

    async def find(self, store: Store, ticket: str) -> T | None:
        """Return a ticket's value, if it exists."""
        return await self.table.get(store, digest(ticket))

    async def read(self, store: Store, ticket: str) -> T:
        """Return a ticket's value. Raises `SigninExpired`."""
        if (value := await self.find(store, ticket)) is None:
            raise SigninExpired(self.expired_message, hint=self.expired_hint)
        return value

    async def consume(self, store: Store, ticket: str) -> T:
        """Delete a ticket and return its value. Only one caller succeeds. Raises `SigninExpired`."""
        value = await self.read(store, ticket)
        if not await self.table.delete(store, digest(ticket)):
            raise SigninExpired(self.expired_message, hint=self.expired_hint)
        return value
