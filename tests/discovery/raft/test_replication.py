"""Three members with real TLS and real disks preserve acknowledged writes across failures and membership changes."""

from __future__ import annotations

import asyncio
import shutil
import socket
from pathlib import Path

import pytest

from discovery.daemon import Daemon
from discovery.raft import rebuild
from discovery.raft.member import Member
from discovery.raft.snapshotter import SnapshotLimits
from discovery.raft.storage.disk import DiskIO
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.transport.messages import MembershipChange
from discovery.store.operations import PutRequest, RangeRequest, RequestRefused
from discovery.wire.errors import Conflict, DeadlineExceeded, NotLeader, Unavailable
from tests.discovery.members import TIMEOUT_S, InProcessCluster, members
from tests.discovery.raft.support import assert_converged, put, read_value
from tests.support.ports import free_ports
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until


def followers(cluster: InProcessCluster) -> list[Member]:
    return [member for member in cluster.live.values() if not member.core.is_leader]


async def test_write_through_any_member_is_immediately_readable_on_all(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        for number, writer in enumerate(cluster.live.values()):
            await writer.propose(put("key", b"%d" % number))
            for reader in cluster.live.values():
                assert await read_value(reader, "key") == b"%d" % number
        assert not any(len(member.rpc) for member in cluster.live.values()), "pending RPCs were leaked"
        with pytest.raises(RequestRefused, match="lease not found"):
            await followers(cluster)[0].propose(PutRequest(key=b"a", lease=99))
        await assert_converged(cluster)


async def test_port_in_use_is_not_reported_as_a_disk_error(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.stop("a")
        port = int(cluster.addresses["a"].rpartition(":")[2])
        with socket.create_server(("127.0.0.1", port)):
            cluster.start("a")
            await asyncio.wait_for(cluster.member_tasks["a"], TIMEOUT_S)
        failure = cluster.errors.pop("a")
        assert isinstance(failure, ExceptionGroup)
        (error,) = failure.exceptions
        assert isinstance(error, Unavailable)
        assert f"{port}" in error.message


async def test_data_survives_a_restart_of_all_members(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await asyncio.gather(*(cluster.live["b"].propose(put(f"k{n}", b"%d" % n)) for n in range(300)))
        for id in "abc":
            await cluster.stop(id)
        for id in "abc":
            cluster.start(id)
        await cluster.wait_all_voting()
        assert await read_value(cluster.live["c"], "k299") == b"299"
        await assert_converged(cluster)


async def test_new_leader_serves_after_the_leader_stops(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("before"))
        await cluster.stop(leader.member_id)
        other = await cluster.leader()
        await other.propose(put("after"))
        assert await read_value(followers(cluster)[0], "before") == b"v"
        cluster.start(leader.member_id)
        await cluster.wait_all_voting()
        assert await read_value(cluster.live[leader.member_id], "after") == b"v"
        await assert_converged(cluster)


async def test_only_serializable_reads_succeed_without_a_quorum(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("before"))
        for other in followers(cluster):
            await cluster.stop(other.member_id)
        await cluster.wait_for_step_down(leader)
        with pytest.raises(NotLeader, match="no leader"):
            await leader.propose(put("rejected"), timeout_s=0.5)
        with pytest.raises(Unavailable, match="quorum"):
            await leader.read(RangeRequest(key=b"before"), timeout_s=0.5)
        assert await read_value(leader, "before", serializable=True) == b"v"


async def test_write_on_an_isolated_leader_times_out_and_applies_at_most_once(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        stopped_followers = followers(cluster)
        for other in stopped_followers:
            await cluster.stop(other.member_id)
        with pytest.raises(DeadlineExceeded):
            await leader.propose(put("unknown"), timeout_s=0.2)
        for other in stopped_followers:
            cluster.start(other.member_id)
        await cluster.wait_all_voting()
        records = (await cluster.live[stopped_followers[0].member_id].read(RangeRequest(key=b"unknown"))).records
        assert not records or records[0].version == 1


async def test_forwarded_proposal_survives_a_leader_failure(tmp_path: Path) -> None:
    """The follower resubmits each proposal with the same ID, and it is applied exactly once."""
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        follower = followers(cluster)[0]
        writes = asyncio.gather(*(follower.propose(put(f"k{n}")) for n in range(50)))
        await asyncio.sleep(0)
        await cluster.stop(leader.member_id)
        async with asyncio.timeout(TIMEOUT_S):
            await writes
        await cluster.leader()
        for n in range(50):
            records = (await follower.read(RangeRequest(key=b"k%d" % n))).records
            assert records[0].version == 1


async def test_duplicate_entry_is_applied_once(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("a"))
        payloads = [entry[0] for entry in leader._wal.entries if entry[0][:1] == b"\x00"]
        leader.core.proposals += payloads * 3
        await leader.propose(put("b"))
        assert (await leader.read(RangeRequest(key=b"a"))).records[0].version == 1
        await assert_converged(cluster)


async def test_leadership_transfer_elects_another_member_in_the_next_term(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("a"))
        term = leader.term
        await leader.transfer_leadership()
        assert not leader.is_leader
        other = await cluster.leader()
        assert other.term == term + 1
        assert "leadership transfer" in other.core.leader_change_reason


async def test_wiped_member_rejoins_as_a_new_incarnation(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await asyncio.gather(*(leader.propose(put(f"k{n}")) for n in range(100)))
        wiped_id = followers(cluster)[0].member_id
        old_incarnation = cluster.live[wiped_id].identity.incarnation
        await cluster.stop(wiped_id)
        shutil.rmtree(tmp_path / wiped_id)
        cluster.start(wiped_id)
        assert cluster.live[wiped_id].identity.incarnation != old_incarnation
        await cluster.wait_all_voting()
        assert await read_value(cluster.live[wiped_id], "k99") == b"v"
        await assert_converged(cluster)


async def test_wiped_first_member_does_not_bootstrap_a_second_cluster(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("a"))
        cluster_id = leader.cluster_id
        await cluster.stop("a")
        shutil.rmtree(tmp_path / "a")
        cluster.start("a")
        await cluster.wait_all_voting()
        assert cluster.live["a"].cluster_id == cluster_id
        assert await read_value(cluster.live["a"], "a") == b"v"


async def test_lagging_follower_receives_a_snapshot(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        lagging_id = followers(cluster)[0].member_id
        await cluster.stop(lagging_id)
        for member in cluster.live.values():
            member.snapshotter.limits = SnapshotLimits(100, 2**40, 0)
        large_value = b"x" * 5000
        for round in range(5):
            await asyncio.gather(*(leader.propose(put(f"k{round}-{n}", large_value)) for n in range(100)))
        async with asyncio.timeout(TIMEOUT_S):
            while leader._wal.entries[0][1] < 300:
                await leader.propose(put("filler"))
        member = cluster.start(lagging_id)
        reset_revisions: list[int] = []
        member.on_reset(reset_revisions.append)
        await cluster.wait_all_voting()
        assert await read_value(member, "k4-99") == large_value
        assert len(reset_revisions) == 1
        await assert_converged(cluster)
        await cluster.stop(lagging_id)
        member = cluster.start(lagging_id)
        await member.wait_ready()
        assert await read_value(member, "k4-99") == large_value


async def test_members_are_added_and_removed_one_at_a_time(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        await leader.propose(put("a"))
        cluster.addresses["d"] = f"127.0.0.1:{free_ports(1)[0]}"
        await followers(cluster)[0].change_membership(MembershipChange("add", "d", cluster.addresses["d"]))
        cluster.start("d")
        assert await read_value(cluster.live["d"], "a") == b"v"
        await cluster.wait_for_voters("abc")
        await cluster.live["d"].change_membership(MembershipChange("remove", leader.member_id))
        assert leader.member_id not in {peer.id for peer in (await cluster.leader()).status().members}
        await cluster.stop(leader.member_id)
        await (await cluster.leader()).propose(put("b"))
        await cluster.wait_all_voting()


async def test_corrupt_member_fails_to_start_and_recovers_after_rebuild(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        for n in range(20):
            await leader.propose(put(f"k{n}", b"%d" % n))
        corrupt_id = followers(cluster)[0].member_id
        await cluster.stop(corrupt_id)
        path = min((tmp_path / corrupt_id).glob("journal-*"))
        raw = bytearray(path.read_bytes())
        raw[raw.find(b"k7")] ^= 1
        path.write_bytes(raw)
        with pytest.raises(CorruptFile, match="corrupt at byte"):
            cluster.start(corrupt_id)
        assert rebuild.main(["--state-dir", str(tmp_path / corrupt_id)]) == 0
        assert "will recover" in capsys.readouterr().out
        cluster.start(corrupt_id)
        await cluster.wait_all_voting()
        assert await read_value(cluster.live[corrupt_id], "k7") == b"7"
        await assert_converged(cluster)
        assert rebuild.main(["--state-dir", str(tmp_path / corrupt_id)]) == Conflict.exit_code, "the member is running"


def test_rebuild_of_a_standalone_member_requires_force(tmp_path: Path) -> None:
    Member(tmp_path / "m", "m").close()
    with pytest.raises(Conflict, match="standalone"):
        rebuild.quarantine(tmp_path / "m")
    assert (rebuild.quarantine(tmp_path / "m", force=True) / "reserve").exists()


async def test_member_reconnects_from_a_new_address(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        moved_id = followers(cluster)[0].member_id
        await cluster.stop(moved_id)
        cluster.addresses[moved_id] = f"127.0.0.1:{free_ports(1)[0]}"
        member = cluster.start(moved_id)
        await leader.propose(put("a"))
        await async_wait_until("the moved member has the key", lambda: read_value(member, "a", serializable=True))
        await cluster.wait_all_voting()
        await async_wait_until(
            "the leader lists the new address",
            lambda: {peer.id: peer.address for peer in leader.status().members} == cluster.addresses,
        )


async def test_leader_with_a_full_disk_transfers_leadership(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        id = leader.member_id
        await leader.propose(put("a"))
        full_disk = FullDisk()
        leader.proposals._disk = full_disk
        leader.proposals._disk_checked_s = 0.0
        other = await cluster.leader(exclude=(id,))
        await other.propose(put("b"))
        assert await read_value(leader, "b") == b"v"
        await leader.propose(put("c"))  # As a follower it forwards writes, so its node can still renew its lease.
        await assert_converged(cluster)


async def test_cluster_member_cannot_start_standalone(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.stop("a")
        with pytest.raises(Conflict, match="belongs to a cluster"):
            Member(tmp_path / "a", "a")


async def test_partitioned_leader_stops_serving_and_rejoins_without_an_election(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        old_leader = await cluster.wait_all_voting()
        await old_leader.propose(put("a", b"1"))
        cluster.partition(old_leader.member_id)
        read_task = asyncio.ensure_future(old_leader.read(RangeRequest(key=b"a"), timeout_s=TIMEOUT_S))
        new_leader = await cluster.leader(exclude=(old_leader.member_id,))
        await new_leader.propose(put("a", b"2"))
        await cluster.wait_for_step_down(old_leader)
        assert not read_task.done(), "the old leader must not return stale data"
        term = new_leader.term
        await asyncio.sleep(3 * cluster.timeouts.election_timeout_s)
        assert old_leader.term <= term, "a failed pre-vote must not increment the term"
        cluster.partition()
        assert (await read_task).records[0].value == b"2"
        assert new_leader.is_leader
        assert new_leader.term == term
        await assert_converged(cluster)


async def test_partitioned_follower_rejoins_without_an_election(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        follower = followers(cluster)[0]
        cluster.partition(follower.member_id)
        term = leader.term
        for n in range(50):
            await leader.propose(put(f"k{n}"))
        await asyncio.sleep(3 * cluster.timeouts.election_timeout_s)
        cluster.partition()
        assert await read_value(follower, "k49") == b"v"
        assert (leader.is_leader, leader.term) == (True, term)
        await assert_converged(cluster)


async def test_leases_are_renewed_through_followers_and_reset_by_a_new_leader(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        daemons = {id: Daemon.from_member(member) for id, member in cluster.live.items()}
        leases = {id: daemon.leases for id, daemon in daemons.items()}
        lease_tasks = [cluster.tasks.create_task(run_supervised(daemon.start)) for daemon in daemons.values()]
        leader = await cluster.wait_all_voting()
        follower = followers(cluster)[0].member_id
        short_lease, long_lease = await leases[follower].grant(1), await leases[follower].grant(3600)
        await cluster.live[follower].propose(PutRequest(key=b"short", lease=short_lease.id))
        await cluster.live[follower].propose(PutRequest(key=b"long", lease=long_lease.id))
        for _ in range(4):
            assert await leases[follower].keep_alive(short_lease.id) == 1
            await asyncio.sleep(0.4)
        assert await read_value(leader, "short") == b""
        assert (await leases[follower].remaining_s([long_lease.id, 5]))[1] == -1

        async def has_expired() -> bool:
            return await read_value(leader, "short") is None

        await async_wait_until("the short lease expires", has_expired)
        assert await leases[follower].keep_alive(short_lease.id) == 0
        await cluster.stop(leader.member_id)
        new_leader = await cluster.leader()
        assert (await leases[new_leader.member_id].remaining_s([long_lease.id]))[0] > 3500
        assert await read_value(new_leader, "long") == b""
        for task in lease_tasks:
            task.cancel()


class FullDisk(DiskIO):
    """A disk that reports almost no free space."""

    def free_bytes(self, directory: Path) -> int:
        return 1000


async def test_follower_with_a_full_disk_forwards_writes_to_the_leader(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        id = (await cluster.wait_all_voting()).member_id
        await cluster.stop(id)
        await cluster.leader()
        cluster.start(id, disk=FullDisk())
        leader = await cluster.wait_all_voting()
        await cluster.live[id].propose(put("a"))
        assert await read_value(leader, "a") == b"v"


class BreakableDisk(DiskIO):
    """A disk whose syncs fail once `is_broken` is set."""

    is_broken = False

    def fdatasync(self, fd: int) -> None:
        if self.is_broken:
            raise OSError(5, "Input/output error")
        super().fdatasync(fd)


async def test_leader_with_a_failed_disk_is_replaced(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        id = leader.member_id
        await cluster.stop(id)
        await cluster.leader()
        disk = BreakableDisk()
        cluster.start(id, disk=disk)
        current_leader = await cluster.wait_all_voting()
        while current_leader.member_id != id:
            await current_leader.transfer_leadership()
            current_leader = await cluster.leader()
        await current_leader.propose(put("a"))
        disk.is_broken = True
        with pytest.raises(DeadlineExceeded, match="disk error"):
            await current_leader.propose(put("b"))
        with pytest.raises(Unavailable, match="disk error"):
            await current_leader.propose(put("c"))
        other = await cluster.leader(exclude=(id,))
        assert await read_value(other, "a") == b"v"
        await other.propose(put("d"))
        failure = cluster.errors[id]
        if isinstance(failure, ExceptionGroup):  # Python before 3.11.4 wraps an exception raised in `except*`
            (failure,) = failure.exceptions
        assert isinstance(failure, OSError)
