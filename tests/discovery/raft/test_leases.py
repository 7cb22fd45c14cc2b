"""Only a leader that a quorum has just confirmed may renew or expire a lease."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from discovery.daemon import Daemon
from discovery.raft.leases import Leases
from discovery.raft.member import Member
from discovery.store.operations import ApplyResult, Lease, LeaseRevoke, Operation, PutRequest
from discovery.wire.errors import ServiceError, Unavailable
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.discovery.members import InProcessCluster, members
from tests.support.memory_store import MemoryMember
from tests.support.supervised import run_supervised
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.waiting import async_wait_until


@asynccontextmanager
async def cluster_with_leases(directory: Path) -> AsyncIterator[tuple[InProcessCluster, dict[str, Leases]]]:
    async with members(directory) as cluster:
        daemons = {id: Daemon.from_member(member) for id, member in cluster.live.items()}
        leases = {id: daemon.leases for id, daemon in daemons.items()}
        tasks = [cluster.tasks.create_task(run_supervised(daemon.start)) for daemon in daemons.values()]
        try:
            yield cluster, leases
        finally:
            for task in tasks:
                task.cancel()


async def test_partitioned_leader_does_not_renew_leases(tmp_path: Path) -> None:
    """The next leader counts the TTL from its election, so it could expire the lease earlier than promised."""
    async with cluster_with_leases(tmp_path) as (cluster, leases):
        leader = await cluster.wait_all_voting()
        lease = await leases[leader.member_id].grant(5)
        assert await leases[leader.member_id].keep_alive(lease.id) == 5
        cluster.partition(leader.member_id)
        assert leader.is_leader, "the leader should not have noticed the partition yet"
        for request in (
            leases[leader.member_id].keep_alive(lease.id),
            leases[leader.member_id].remaining_s([lease.id]),
        ):
            with pytest.raises(ServiceError):
                await request


async def test_expiry_decided_by_a_deposed_leader_is_dropped(tmp_path: Path) -> None:
    """The lease's clients may have been renewing it at the new leader in the meantime."""
    async with cluster_with_leases(tmp_path) as (cluster, leases):
        old_leader = await cluster.wait_all_voting()
        lease = await leases[old_leader.member_id].grant(5)
        await old_leader.propose(PutRequest(key=b"held", lease=lease.id))
        cluster.partition(old_leader.member_id)
        leases[old_leader.member_id]._deadlines_s[lease.id] = 0.0
        leases[old_leader.member_id].on_new_deadline.notify(None)
        new_leader = await cluster.leader(exclude=(old_leader.member_id,))
        await cluster.wait_for_step_down(old_leader)
        assert await leases[new_leader.member_id].keep_alive(lease.id) == 5
        cluster.partition()
        await cluster.wait_all_voting()
        await old_leader.propose(PutRequest(key=b"later"))  # Takes the same path as a resubmitted revocation would.
        await asyncio.sleep(0.2)
        assert await leases[new_leader.member_id].keep_alive(lease.id) == 5
        assert new_leader.state.lease_keys(lease.id)


class _LaggingLeader:
    """A new leader that has not yet applied the entries that its predecessor committed."""

    def __init__(self, member: Member) -> None:
        self._member = member

    async def confirm_leadership(self) -> None:
        await self._member.propose(PutRequest(key=b"nothing"))
        self.is_applied = True

    is_applied = False

    class _LaggingState:
        def __init__(self, owner: _LaggingLeader) -> None:
            self._owner = owner

        def lease(self, id: int) -> Lease | None:
            return Lease(id, 7) if self._owner.is_applied else None

    def __getattr__(self, name: str) -> object:
        return _LaggingLeader._LaggingState(self) if name == "state" else getattr(self._member, name)


async def test_unapplied_lease_is_not_reported_as_missing(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        for method in ("keep_alive", "remaining_s"):
            leases = Leases(_LaggingLeader(daemon.member))  # type: ignore[arg-type]
            if method == "remaining_s":
                assert await leases.remaining_s([3]) == [7]
            else:
                assert await leases.keep_alive(3) == 7


@contextmanager
def blocked_revocations(member: Member) -> Iterator[tuple[asyncio.Event, asyncio.Event]]:
    """Block lease revocations. Yield an event that is set when one is blocked, and an event that releases it."""
    blocked, released = asyncio.Event(), asyncio.Event()
    real_propose = member.propose

    async def propose(operation: object, *args: float, **kwargs: int) -> ApplyResult:
        if isinstance(operation, LeaseRevoke):
            blocked.set()
            await released.wait()
        return await real_propose(operation, *args, **kwargs)  # type: ignore[arg-type]

    member.propose = propose  # type: ignore[method-assign,assignment]
    yield blocked, released
    member.propose = real_propose  # type: ignore[method-assign]


async def test_lease_renewed_during_another_revocation_does_not_expire(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        leases = daemon.leases
        first_lease, second_lease = await leases.grant(60), await leases.grant(60)
        with blocked_revocations(daemon.member) as (blocked, released):
            leases._deadlines_s.update({first_lease.id: 0.0, second_lease.id: 0.0})
            leases.on_new_deadline.notify(None)
            async with asyncio.timeout(TIMEOUT_S):
                await blocked.wait()
            assert await leases.keep_alive(second_lease.id) == 60
            released.set()
            await async_wait_until(
                "the first lease is revoked", lambda: daemon.member.state.lease(first_lease.id) is None
            )
            await daemon.member.propose(PutRequest(key=b"after"))
            await asyncio.sleep(0.1)
        assert daemon.member.state.lease(second_lease.id) is not None


@pytest.mark.parametrize("cause", ["request", "expiry"])
async def test_keepalive_is_refused_while_the_revocation_is_being_committed(tmp_path: Path, cause: str) -> None:
    async with running_daemon(tmp_path) as daemon:
        leases = daemon.leases
        lease = await leases.grant(60)
        with blocked_revocations(daemon.member) as (blocked, released):
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
                if cause == "request":
                    group.create_task(leases.revoke(lease.id))
                else:
                    leases._deadlines_s[lease.id] = 0.0
                    leases.on_new_deadline.notify(None)
                await blocked.wait()
                ttl_s = await leases.keep_alive(lease.id)
                released.set()
            await async_wait_until("the lease is revoked", lambda: daemon.member.state.lease(lease.id) is None)
        assert ttl_s == 0


async def test_lease_can_be_renewed_after_an_abandoned_revocation(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        lease = await daemon.leases.grant(60)
        with blocked_revocations(daemon.member) as (blocked, _):
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
                revocation = group.create_task(daemon.leases.revoke(lease.id))
                await blocked.wait()
                revocation.cancel()
        assert await daemon.leases.keep_alive(lease.id) == 60


class UnreliableMember(MemoryMember):
    has_quorum = True
    confirmation_delay_s = 0

    async def confirm_leadership(self) -> None:
        await asyncio.sleep(self.confirmation_delay_s)

    async def propose(self, operation: Operation, *, leader_term: int = 0) -> ApplyResult:
        if not self.has_quorum:
            raise Unavailable("no quorum")
        return await super().propose(operation)


def test_ttl_restarts_with_each_term_and_expiry_is_retried() -> None:
    async def scenario() -> None:
        member = UnreliableMember([])
        daemon = Daemon.from_member(cast(Member, member))
        leases = daemon.leases
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(run_supervised(daemon.start))
            await leases.grant(10, 1)
            await leases.grant(100, 2)
            for term, remaining_s in ((1, 7), (1, 5), (2, 7)):
                member.on_leader.notify(replace(member.status(), term=term))
                await asyncio.sleep(2.2)
                assert await leases.remaining_s([1, 3]) == [remaining_s, -1]
            member.on_leader.notify(replace(member.status(), is_leader=False))
            await asyncio.sleep(30)
            member.on_leader.notify(replace(member.status(), term=3))
            await asyncio.sleep(9)
            member.confirmation_delay_s = 2
            assert await leases.keep_alive(1) == 10, "the lease must not expire while the leader is being confirmed"
            member.confirmation_delay_s, member.has_quorum = 0, False
            await asyncio.sleep(15)
            assert await leases.remaining_s([1]) == [0]
            member.has_quorum = True
            await asyncio.sleep(2)
            assert [lease.id for lease in member.state.leases()] == [2]
            task.cancel()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
