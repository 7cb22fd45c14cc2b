"""End the Patroni lease of a failed member early, without risking an acknowledged commit.

Patroni's lease cannot be shorter than 20 s. Each member's agent has a heartbeat with a shorter lease, which the
controller also deletes as soon as the job exits. When a heartbeat ends, the other members revoke that member's Patroni
lease, and Patroni elects a new primary at once.

The old primary may still be running, because an expired heartbeat can also mean a partition or a stalled agent. Patroni
compares the standbys' WAL positions once, and promotes one of them up to two seconds later. It relies on the lease's
duration to ensure that the positions no longer change. An early revocation needs a replacement for that guarantee, so
every standby first *fences* the old primary: it stops its WAL receiver and prevents it from reconnecting.

1. A commit is acknowledged only once one of the standbys listed in Patroni's `sync` key has it on disk.
2. The primary's lease is revoked only after all other members have fenced it. It then gets no more acknowledgements.
3. A standby is promoted only if it is at least as far ahead as enough listed standbys that one of them must have every
   acknowledged commit (Patroni's `quorum.py` proves the invariant).
4. A standby lifts its fence only once it is promoted or follows another primary, or the old primary holds the leader
   key again. Winning the leader key is not enough, because the promotion comes later.

The members agree on step 2 by two-phase commit. Each one votes by writing a key, and the first member that sees all
votes records the decision to revoke. If a vote is missing for too long, the decision is to cancel, and the lease runs
its normal course.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.client import query, socket_env
from controller.appliances.providers.postgres.settings import patroni_name
from controller.model.errors import EngineFailed
from discovery import clock
from discovery.client import compare_exists, compare_missing
from discovery.errors import LeaseNotFound
from discovery.kit.files import write_private
from discovery.types import Put
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)
T = TypeVar("T")
VOTE_TIMEOUT_S = 5.0
_VOTE_TTL_S = 600
_POLL_INTERVAL_S = 0.05
_RETRY_DELAY_S = 0.2
_REVOKE, _CANCEL = b"revoke", b"cancel"
_UPSTREAM_SQL = "SELECT current_setting('primary_conninfo') WHERE pg_is_in_recovery()"
_WAL_RECEIVER_TITLE = re.compile(rb"postgres: \S+: walreceiver")


class LeaseRevoker:
    """One member's part in revoking the leases of failed members. It retries while the store is unavailable."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._store = member.store
        self._prefix = store_keys.patroni_prefix(member.config.id)

    async def prepare(self) -> None:
        """Allow replication, and revoke the lease of this member's previous job. Call it before Patroni starts.

        A member that finds its own name in the leader key is promoted without comparing WAL positions.
        """
        self._lift_fence()
        for lease in set(await _retry(partial(self._leases, self._member.number))):
            await _retry(partial(self._revoke, lease))

    async def run(self) -> None:
        """React to the end of other members' heartbeats until cancelled."""
        prefix = store_keys.heartbeat_key(self._member.config.id)
        async for event in self._store.watch(prefix):
            if event.is_current or event.value is not None or not event.key.removeprefix(prefix).isdecimal():
                continue
            if (number := int(event.key.removeprefix(prefix))) == self._member.number:
                continue
            log.info("the heartbeat of member %d has ended", number)
            leader_lease, member_lease = await _retry(partial(self._leases, number))
            if leader_lease:
                await self._depose(number, leader_lease, event.revision)
            elif member_lease:
                await _retry(partial(self._revoke, member_lease))

    async def _leases(self, number: int) -> tuple[int, int]:
        """Return the lease of the leader key if the member holds it, and that of its member key. 0 means none."""
        name = patroni_name(number)
        items = {item.key.removeprefix(self._prefix): item for item in (await self._store.range(self._prefix)).items}
        leader, own = items.get("leader"), items.get(f"members/{name}")
        return leader.lease if leader and leader.value == name.encode() else 0, own.lease if own else 0

    async def _revoke(self, lease: int) -> None:
        with contextlib.suppress(LeaseNotFound):
            if lease:
                await self._store.lease_revoke(lease)

    async def _depose(self, number: int, lease: int, heartbeat_revision: int) -> None:
        """Fence the primary, and revoke its lease if all other members have fenced it too."""
        host_ip = self._member.config.members.get(number, "")
        await self._fence()
        # Every member sees the heartbeat end at the same revision, so that revision identifies the vote.
        prefix = store_keys.fence_prefix(self._member.config.id, heartbeat_revision)
        deadline_s = clock.monotonic_s() + VOTE_TIMEOUT_S
        if await _retry(partial(self._vote, prefix, number, deadline_s)) == _REVOKE:
            log.info("all standbys have fenced member %d, so its lease is revoked", number)
            await _retry(partial(self._revoke, lease))
            await self._wait_for_new_leader(number, host_ip)
        else:
            log.warning("not all standbys have fenced member %d, so its lease is left to expire", number)
        self._lift_fence()

    async def _vote(self, prefix: str, primary_number: int, deadline_s: float) -> bytes:
        """Announce this member's fence, and return the decision."""
        store, decision_key = self._store, prefix + "decision"
        votes = [compare_exists(f"{prefix}{n}") for n in self._member.config.members if n != primary_number]
        lease = await store.lease_grant(_VOTE_TTL_S)
        await store.put(f"{prefix}{self._member.number}", b"", lease=lease)
        while True:
            conditions, decision = (votes, _REVOKE) if clock.monotonic_s() < deadline_s else ([], _CANCEL)
            write = Put(decision_key, decision, lease)
            if (await store.txn([compare_missing(decision_key), *conditions], [write])).succeeded:
                return decision
            if item := await store.get(decision_key):
                return item.value
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _wait_for_new_leader(self, old_number: int, old_host_ip: str) -> None:
        """Wait until this member no longer replicates from the old primary, or that one is the leader again."""
        member = self._member
        while not (leader := await _retry(partial(self._store.get, self._prefix + "leader"))):
            await asyncio.sleep(_POLL_INTERVAL_S)
        if leader.value == patroni_name(old_number).encode():
            return
        # A server that is not consistent yet refuses queries, and needs replication to become so. After the duration of
        # the lease, the old primary has demoted itself.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(settings.LEASE_TTL_S):
                while True:
                    with contextlib.suppress(EngineFailed):
                        source = await query(socket_env(member.run_dir, member.ports[0]), _UPSTREAM_SQL)
                        if f"host={old_host_ip}" not in source.split():
                            return
                    await asyncio.sleep(_POLL_INTERVAL_S)

    async def _fence(self) -> None:
        """Stop replication. Patroni would undo a changed setting, but it does not manage the CA file."""
        settings.replication_ca_file(self._member).unlink(missing_ok=True)
        for directory in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                while _WAL_RECEIVER_TITLE.match((directory / "cmdline").read_bytes()):
                    os.kill(int(directory.name), signal.SIGTERM)
                    await asyncio.sleep(_POLL_INTERVAL_S / 5)

    def _lift_fence(self) -> None:
        write_private(settings.replication_ca_file(self._member), self._member.config.secrets.trusted_pem)


async def _retry(request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a store request until it succeeds."""
    is_first_failure = True
    while True:
        try:
            return await request()
        except ServiceError as error:
            if is_first_failure:
                log.warning("waiting for the store: %s", error.message)
            is_first_failure = False
        await asyncio.sleep(_RETRY_DELAY_S)
