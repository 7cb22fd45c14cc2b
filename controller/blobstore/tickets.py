"""Tickets: random tokens that give a build job limited access to one blob store instance, without the key.

An instance holds its tickets in memory, so no other instance accepts them. A restart revokes them. Their lifetime is
measured on that instance's monotonic clock.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from controller.blobstore.errors import BlobTooLarge, TicketRefused
from controller.blobstore.types import NewTicket, part_name
from discovery import clock

TTL_MAX_S = 3600.0


@dataclass
class Ticket:
    """A registered ticket. It belongs to the temporary blob `name`, and is revoked when that is removed."""

    name: str
    spec: NewTicket
    deadline_s: float
    used_names: set[str] = field(default_factory=set)
    uploaded_bytes: int = 0
    active_transfer_count: int = 0

    def count_upload(self, size_bytes: int) -> None:
        """Count received bytes. Raises `BlobTooLarge` once the ticket's parts together exceed its limit."""
        self.uploaded_bytes += size_bytes
        if self.spec.part_count and self.uploaded_bytes > self.spec.max_bytes:
            raise BlobTooLarge(f"the uploads together exceed the limit of {self.spec.max_bytes} bytes")

    def check_valid(self) -> None:
        """Raise `TicketRefused` if the ticket has expired or was revoked."""
        if clock.monotonic_s() >= self.deadline_s:
            raise TicketRefused("the ticket has expired, or its build has ended", hint="push again")


class TicketRegistry:
    """The tickets of one instance, by token."""

    def __init__(self) -> None:
        self._tickets: dict[str, Ticket] = {}

    @property
    def last_deadline_s(self) -> float:
        """When the last ticket expires, on the monotonic clock."""
        return max((ticket.deadline_s for ticket in self._tickets.values()), default=0.0)

    def add(self, name: str, spec: NewTicket) -> None:
        """Register a ticket for at most `TTL_MAX_S`. Registering a token again changes nothing."""
        now_s = clock.monotonic_s()
        self._tickets = {token: ticket for token, ticket in self._tickets.items() if ticket.deadline_s > now_s}
        self._tickets.setdefault(spec.token, Ticket(name, spec, now_s + min(spec.ttl_s, TTL_MAX_S)))

    def revoke(self, name: str) -> None:
        """Revoke the tickets of a temporary blob, including those with a transfer in progress."""
        for ticket in self._tickets.values():
            if ticket.name == name:
                ticket.deadline_s = 0.0

    def redeem(self, token: str, method: str, name: str) -> Ticket:
        """Redeem a single-use ticket for `method` on the temporary blob `name`. Raises `TicketRefused`."""
        ticket = self._find(token)
        names = [part_name(ticket.name, index) for index in range(ticket.spec.part_count)] or [ticket.name]
        if ticket.spec.method != method or name not in names or ticket.spec.digests:
            raise TicketRefused(f"the ticket does not permit {method} of {name}")
        if name in ticket.used_names:
            raise TicketRefused(f"the ticket for {name} was already used", hint="push again")
        ticket.used_names.add(name)
        return ticket

    def authorize_read(self, token: str, digest: str) -> Ticket:
        """Return the ticket if it lists the stored blob `digest`. Raises `TicketRefused`."""
        ticket = self._find(token)
        if digest not in ticket.spec.digests:
            raise TicketRefused(f"the ticket does not permit reading {digest}")
        return ticket

    def _find(self, token: str) -> Ticket:
        if (ticket := self._tickets.get(token)) is None:
            raise TicketRefused("this instance of the blob store has no such ticket", hint="push again")
        ticket.check_valid()
        return ticket
