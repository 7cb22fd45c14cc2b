"""A cluster of one member: it keeps the store of the time before, waits for nobody, and lets others come."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from discovery.raft import rebuild
from discovery.raft.leases import Leases
from discovery.raft.member import Member
from discovery.raft.membership.config import Timing
from discovery.raft.snapshotter import SnapshotLimits
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import Conflict
from tests.discovery.members import DEADLINE_S, Members, free_ports

SLOW = Timing(heartbeat_s=1.0, election_s=20.0)
"""With these, whoever waits for an election is found out."""


async def _write_alone(directory: Path, *, has_snapshot: bool) -> tuple[int, object]:
    """Write keys, one of them under a lease, as a member without a cluster; return the lease and everything."""
    member = Member(directory, "a")
    member.snapshotter.limits = SnapshotLimits(10 if has_snapshot else 10**6, 2**40, 0)
    leases = Leases(member)
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(member.run()), tasks.create_task(leases.run())]
        await member.wait_ready()
        lease = await leases.grant(3600)
        for n in range(30):
            await member.propose(PutRequest(key=b"k%d" % n, value=b"%d" % n, lease=lease.id if n == 7 else 0))
        async with asyncio.timeout(DEADLINE_S):
            while bool(list(directory.glob("snapshot-*[0-9a-f]"))) != has_snapshot:
                await asyncio.sleep(0.01)
        for task in running:
            task.cancel()
    member.close()
    return lease.id, member.state.snapshot()


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_store_without_a_cluster_becomes_a_cluster_of_one(tmp_path: Path, *, has_snapshot: bool) -> None:
    lease, before = await _write_alone(tmp_path / "a", has_snapshot=has_snapshot)
    async with asyncio.TaskGroup() as tasks:
        made = Members(tmp_path, tasks, {"a": f"127.0.0.1:{free_ports(1)[0]}"}, SLOW)
        for _ in range(2):  # as a cluster for the first time, and again
            began_s = time.monotonic()
            member = made.start("a")
            await member.wait_ready()
            assert time.monotonic() - began_s < SLOW.election_s / 4, "there is nobody to wait for"
            assert member.state.snapshot() == before
            assert await Leases(member).keep_alive(lease) == 3600
            await made.stop("a")
        with pytest.raises(Conflict, match="only vote"):
            rebuild.move_aside(tmp_path / "a")
        member = made.start("a")
        await member.propose(PutRequest(key=b"new"))
        assert (await member.read(RangeRequest(key=b"k", range_end=b"l"))).count == 30
        assert [peer.is_voter for peer in member.status().members] == [True]
        await made.stop("a")
