"""Convert a standalone member into a single-member cluster."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from discovery.daemon import Daemon
from discovery.raft import rebuild
from discovery.raft.leases import Leases
from discovery.raft.member import Member
from discovery.raft.membership.config import RaftTimeouts
from discovery.raft.snapshotter import SnapshotLimits
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import Conflict
from tests.discovery.members import InProcessCluster
from tests.support.ports import free_ports
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until

SLOW_RAFT_TIMEOUTS = RaftTimeouts(heartbeat_interval_s=1.0, election_timeout_s=20.0)
"""Timeouts long enough to reveal a member that waits for an election."""


async def _write_standalone(directory: Path, *, has_snapshot: bool) -> tuple[int, object]:
    """Write keys to a standalone member, one of them with a lease. Return the lease ID and the state."""
    member = Member(directory, "a")
    member.snapshotter.limits = SnapshotLimits(10 if has_snapshot else 10**6, 2**40, 0)
    daemon = Daemon.from_member(member)
    leases = daemon.leases
    async with asyncio.TaskGroup() as tasks:
        background_tasks = [tasks.create_task(member.run()), tasks.create_task(run_supervised(daemon.start))]
        await member.wait_ready()
        lease = await leases.grant(3600)
        for n in range(30):
            await member.propose(PutRequest(key=b"k%d" % n, value=b"%d" % n, lease=lease.id if n == 7 else 0))
        if has_snapshot:
            await async_wait_until("a snapshot is written", lambda: list(directory.glob("snapshot-*[0-9a-f]")))
        assert bool(list(directory.glob("snapshot-*[0-9a-f]"))) == has_snapshot
        for task in background_tasks:
            task.cancel()
    member.close()
    return lease.id, member.state.snapshot()


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_standalone_store_becomes_a_single_member_cluster(tmp_path: Path, *, has_snapshot: bool) -> None:
    lease, standalone_snapshot = await _write_standalone(tmp_path / "a", has_snapshot=has_snapshot)
    async with asyncio.TaskGroup() as tasks:
        cluster = InProcessCluster(tmp_path, tasks, {"a": f"127.0.0.1:{free_ports(1)[0]}"}, SLOW_RAFT_TIMEOUTS)
        for _ in range(2):  # The first start bootstraps the cluster, and the second is a restart.
            start_s = time.monotonic()
            member = cluster.start("a")
            await member.wait_ready()
            assert time.monotonic() - start_s < SLOW_RAFT_TIMEOUTS.election_timeout_s / 4, (
                "a sole voter must not wait for an election timeout"
            )
            assert member.state.snapshot() == standalone_snapshot
            assert await Leases(member).keep_alive(lease) == 3600
            await cluster.stop("a")
        with pytest.raises(Conflict, match="sole voter"):
            rebuild.quarantine(tmp_path / "a")
        member = cluster.start("a")
        await member.propose(PutRequest(key=b"new"))
        assert (await member.read(RangeRequest(key=b"k", range_end=b"l"))).count == 30
        assert [peer.is_voter for peer in member.status().members] == [True]
        await cluster.stop("a")
