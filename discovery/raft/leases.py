"""Lease renewal and expiry.

Leases and their keys are replicated state. Their deadlines exist only in the leader's memory, so keepalives never enter
the log. Followers forward keepalives to the leader.

Invariant: a lease does not expire earlier than its TTL after an acknowledged keepalive. Three rules ensure this:

1. A new leader resets every lease to its full TTL.
2. A keepalive is acknowledged only after a quorum has confirmed the leader.
3. The revocation of an expired lease is never resubmitted to a later leader.
"""

from __future__ import annotations

import logging
import math
import secrets

from discovery import clock
from discovery.raft.member import Member
from discovery.raft.membership.config import MemberStatus
from discovery.raft.replica import Listeners
from discovery.raft.transport.messages import GetLeaseTtls, RenewLeases
from discovery.store.operations import NOT_FOUND, ApplyResult, Lease, LeaseGrant, LeaseRevoke, RequestRefused

log = logging.getLogger(__name__)


class Leases:
    """Grants, renews, revokes and expires leases."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._deadlines_s: dict[int, float] = {}
        self._revoking_ids: set[int] = set()
        self.on_new_deadline = Listeners[None]()
        """Notified when `revoke_expired` may be due earlier than it has said."""
        self._term = 0
        member.on_leader(self._on_leader_changed)
        member.on_grant(self._on_grant)
        member.set_lease_handler(RenewLeases, self._renew_all)
        member.set_lease_handler(GetLeaseTtls, self._all_remaining_s)

    @property
    def ttl_min_s(self) -> int:
        """The shortest TTL that a client may get."""
        return self._member.timeouts.lease_ttl_min_s

    async def grant(self, ttl_s: int, id: int = 0) -> Lease:
        """Create a lease. If `id` is 0, choose a random ID.

        Raises:
            RequestRefused: the ID is in use or the TTL is out of range.
        """
        lease_id = id or secrets.randbits(62) + 1
        await self._member.propose(LeaseGrant(id=lease_id, ttl_s=ttl_s))
        return Lease(lease_id, ttl_s)

    async def revoke(self, id: int) -> ApplyResult:
        """Revoke a lease and delete its keys. Raises `RequestRefused` if it does not exist."""
        return await self._revoke(id, 0)

    async def _revoke(self, id: int, term: int) -> ApplyResult:
        self._revoking_ids.add(id)  # Refuse keepalives from now on, because they could not be honoured.
        try:
            outcome = await self._member.propose(LeaseRevoke(id=id), leader_term=term)
        finally:
            self._revoking_ids.discard(id)
        self._deadlines_s.pop(id, None)
        return outcome

    async def keep_alive(self, id: int) -> int:
        """Renew a lease at the leader. Return its TTL in seconds, or 0 if it no longer exists.

        Raises:
            Unavailable: the leader did not respond. The lease may have been renewed.
        """
        if self._member.is_leader:
            return (await self._renew_all([id]))[0]
        return (await self._member.forward_to_leader(RenewLeases([id])))[0]

    async def remaining_s(self, ids: list[int]) -> list[int]:
        """Return the remaining TTL of each lease in whole seconds, or -1 for a lease that does not exist.

        Raises:
            Unavailable: the leader did not respond.
        """
        if self._member.is_leader:
            return await self._all_remaining_s(ids)
        return await self._member.forward_to_leader(GetLeaseTtls(ids))

    async def _renew_all(self, ids: list[int]) -> list[int]:
        """Renew leases on the leader.

        The first renewal prevents expiry while leadership is being confirmed. The second one uses the current state.
        """
        for id in ids:
            self._renew(id)
        await self._member.confirm_leadership()
        return [self._renew(id) for id in ids]

    async def _all_remaining_s(self, ids: list[int]) -> list[int]:
        await self._member.confirm_leadership()
        return [self._remaining_s(id) for id in ids]

    def _renew(self, id: int) -> int:
        lease = self._member.state.lease(id)
        if lease is None or id in self._revoking_ids:
            return 0
        self._deadlines_s[id] = clock.monotonic_s() + lease.ttl_s
        return lease.ttl_s

    def _remaining_s(self, id: int) -> int:
        lease = self._member.state.lease(id)
        if lease is None:
            return -1
        deadline_s = self._deadlines_s.get(id)
        return lease.ttl_s if deadline_s is None else max(0, int(deadline_s - clock.monotonic_s()))

    def _on_grant(self, grant: LeaseGrant) -> None:
        if self._member.is_leader:
            self._deadlines_s[grant.id] = clock.monotonic_s() + grant.ttl_s
            self.on_new_deadline.notify(None)

    def _on_leader_changed(self, status: MemberStatus) -> None:
        """Reset every lease to its full TTL when this member becomes the leader."""
        if not status.is_leader:
            self._term = 0
            self._deadlines_s.clear()
        elif status.term != self._term:
            self._term = status.term
            now_s = clock.monotonic_s()
            self._deadlines_s = {lease.id: now_s + lease.ttl_s for lease in self._member.state.leases()}
        self.on_new_deadline.notify(None)

    async def revoke_expired(self) -> float | None:
        """Revoke the expired leases. Return the seconds until the next check, or `None` if there are no leases."""
        now_s = clock.monotonic_s()
        for id in [id for id, deadline_s in self._deadlines_s.items() if deadline_s <= now_s]:
            if self._deadlines_s.get(id, math.inf) > now_s:
                continue  # This lease was renewed while another one was being revoked.
            try:
                await self._revoke(id, self._member.term)
                log.info("lease %d expired", id)
            except RequestRefused as refusal:
                if refusal.code != NOT_FOUND:
                    raise
                self._deadlines_s.pop(id, None)
        if not self._deadlines_s:
            return None
        return max(0.05, min(self._deadlines_s.values()) - clock.monotonic_s())
