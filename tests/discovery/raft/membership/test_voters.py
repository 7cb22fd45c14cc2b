"""Voter selection, both as a pure function and in real clusters that change during writes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.raft.member import Member
from discovery.raft.membership.config import Membership, Peer
from discovery.raft.membership.voters import next_change
from discovery.raft.transport.messages import MembershipChange
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import Conflict, ServiceError
from tests.discovery.members import FAST_RAFT_TIMEOUTS, InProcessCluster, members
from tests.support.ports import free_ports
from tests.support.waiting import async_wait_until

LOST_TIMEOUT_S = 1.5


def membership(voters: str, learners: str = "", demoted: str = "") -> Membership:
    peers = [Peer(id, f"{id}:1", 1, id in voters, id not in demoted) for id in sorted(voters + learners + demoted)]
    return Membership(7, tuple(peers))


def apply_voter_changes(
    current_membership: Membership, ready_ids: str, lost_ids: str = "", leader: str = "a"
) -> tuple[list[str], Membership]:
    """Apply changes until none is due. Return them as +ID and -ID, and the final membership."""
    steps: list[str] = []
    while peer := next_change(current_membership, leader, ready_ids, lost_ids):
        steps.append(("-" if peer.is_voter else "+") + peer.id)
        current_membership = current_membership.with_voter_status(peer.id, is_voter=not peer.is_voter)
        assert len(steps) < 20, steps
    return steps, current_membership


@pytest.mark.parametrize(
    ("voters", "learners", "ready_ids", "lost_ids", "expected"),
    [
        ("a", "", "", "", ""),
        ("a", "b", "b", "", ""),  # two members have one voter
        ("a", "bc", "b", "", ""),  # c has not caught up
        ("a", "bc", "bc", "", "+b +c"),
        ("abc", "d", "bcd", "", ""),
        ("abc", "de", "bcde", "", "+d +e"),
        ("abcde", "fg", "bcdefg", "", ""),
        ("abc", "d", "bd", "", ""),  # c is unresponsive, but not yet lost
        ("abc", "d", "bd", "c", "-c +d"),
        ("abc", "", "b", "c", ""),  # no learner can replace c
        ("abcde", "", "bc", "de", "-e -d"),
        ("abcde", "f", "bcdf", "e", "-e +f"),
        ("abcde", "fg", "bcfg", "de", "-e -d +f +g"),
        ("ab", "", "b", "", "-b"),  # after a removal
        ("ab", "", "", "", "-b"),  # b has just failed, and the leader can commit this alone
        ("abcd", "", "bd", "", "-c"),  # prefer to demote an unresponsive voter
        ("abcdefg", "", "bcdefg", "", "-g -f"),  # more voters than the limit
    ],
)
def test_voter_changes_follow_the_expected_sequence(
    voters: str, learners: str, ready_ids: str, lost_ids: str, expected: str
) -> None:
    steps, _ = apply_voter_changes(membership(voters, learners), ready_ids, lost_ids)
    assert " ".join(steps) == expected


def test_manually_demoted_member_is_not_promoted_automatically() -> None:
    assert apply_voter_changes(membership("a", "b", demoted="c"), "bc")[0] == []
    assert apply_voter_changes(membership("a", "b", demoted="c").with_promotable("c"), "bc")[0] == ["+b", "+c"]


@given(st.data())
def test_changes_preserve_the_quorum_and_terminate(data: st.DataObject) -> None:
    ids = "abcdefghi"[: data.draw(st.integers(1, 9))]
    leader = data.draw(st.sampled_from(ids))
    roles = {id: "voter" if id == leader else data.draw(st.sampled_from(["voter", "learner", "demoted"])) for id in ids}
    states = {
        id: "ready" if id == leader else data.draw(st.sampled_from(["ready", "unresponsive", "lost"])) for id in ids
    }
    current_membership = Membership(
        7, tuple(Peer(id, f"{id}:1", 1, roles[id] == "voter", roles[id] != "demoted") for id in ids)
    )
    ready_ids = {id for id in ids if states[id] == "ready"}
    lost_ids = {id for id in ids if states[id] == "lost"}

    def has_quorum() -> bool:
        voters = {peer.id for peer in current_membership.voters()}
        return len(voters & ready_ids) > len(voters) / 2

    if not has_quorum():
        return  # Without a quorum there would be no leader.
    for _ in range(20):
        peer = next_change(current_membership, leader, ready_ids - {leader}, lost_ids)
        if peer is None:
            break
        assert peer.id != leader
        assert peer.is_voter or (peer.is_promotable and peer.id in ready_ids)
        current_membership = current_membership.with_voter_status(peer.id, is_voter=not peer.is_voter)
        assert has_quorum()
    else:
        raise AssertionError("the changes do not converge")
    voters = {peer.id for peer in current_membership.voters()}
    assert len(voters) in (1, 3, 5)
    assert len(voters & lost_ids) <= 1
    spare_learners = {
        peer.id for peer in current_membership.peers if peer.is_promotable and not peer.is_voter
    } & ready_ids
    assert len(voters) == 5 or len(spare_learners) < 2, "two more learners could have been promoted"
    assert not (spare_learners and voters & lost_ids), "a learner could have replaced a lost voter"


# Real members


@contextlib.asynccontextmanager
async def background_writes(cluster: InProcessCluster) -> AsyncIterator[list[int]]:
    """Write keys continuously through the current leader. Yield the list of acknowledged writes."""
    acknowledged_writes: list[int] = []

    async def write() -> None:
        while True:
            with contextlib.suppress(ServiceError):  # The leader failed, so retry on the next one.
                await (await cluster.leader()).propose(PutRequest(key=b"w%d" % len(acknowledged_writes)))
                acknowledged_writes.append(len(acknowledged_writes))
            await asyncio.sleep(0.005)

    task = asyncio.ensure_future(write())
    try:
        yield acknowledged_writes
    finally:
        assert not task.done(), task
        task.cancel()


async def wait_for_writes(acknowledged_writes: list[int]) -> None:
    """Wait until at least two more writes are acknowledged."""
    count = len(acknowledged_writes)
    await async_wait_until("two more writes are acknowledged", lambda: len(acknowledged_writes) > count + 1)


async def join_cluster(cluster: InProcessCluster, id: str) -> Member:
    """Add a member at the leader and then start it, as a joining node does."""
    cluster.addresses[id] = f"127.0.0.1:{free_ports(1)[0]}"
    await (await cluster.leader()).change_membership(MembershipChange("add", id, cluster.addresses[id]))
    return cluster.start(id)


async def test_learner_replaces_a_lost_voter(tmp_path: Path) -> None:
    async with members(tmp_path, timeouts=replace(FAST_RAFT_TIMEOUTS, lost_voter_timeout_s=LOST_TIMEOUT_S)) as cluster:
        await join_cluster(cluster, "d")
        await cluster.wait_for_voters("abc")
        await async_wait_until(  # On a busy machine, the leader can change meanwhile.
            "d has caught up",
            lambda: any(
                member.core.leader_id == member.member_id and "d" in member.core.ready_peers(0)
                for member in cluster.live.values()
            ),
        )
        leader = await cluster.wait_for_voters("abc")
        async with background_writes(cluster) as acknowledged_writes:
            stopped_id = next(id for id in "abc" if id != leader.member_id)
            await cluster.stop(stopped_id)
            await wait_for_writes(acknowledged_writes)
            await cluster.wait_for_voters("abcd".replace(stopped_id, ""))
            other = next(id for id in "abc" if id not in (stopped_id, leader.member_id))
            await cluster.stop(other)  # The quorum now depends on d.
            await wait_for_writes(acknowledged_writes)
            cluster.start(stopped_id)
            cluster.start(other)
            await wait_for_writes(acknowledged_writes)
        await async_wait_until(
            "all members know the leader", lambda: all(member.core.leader_id for member in cluster.live.values())
        )
        await cluster.wait_for_voters(3)
        for member in cluster.live.values():
            assert (await member.read(RangeRequest(key=b"w%d" % acknowledged_writes[-1]))).count == 1


async def test_lost_voter_is_not_demoted_without_a_replacement(tmp_path: Path) -> None:
    async with members(tmp_path, timeouts=replace(FAST_RAFT_TIMEOUTS, lost_voter_timeout_s=0.6)) as cluster:
        leader = await cluster.wait_all_voting()
        stopped_id, other = (id for id in cluster.live if id != leader.member_id)
        await cluster.stop(stopped_id)
        await asyncio.sleep(2.0)
        await cluster.wait_for_voters("abc")
        with pytest.raises(Conflict, match="too few"):
            await leader.change_membership(MembershipChange("remove", other))
        await leader.change_membership(MembershipChange("remove", stopped_id))
        await cluster.wait_for_voters(leader.member_id)
        await cluster.stop(other)
        await leader.propose(PutRequest(key=b"alone"))


async def test_cluster_grows_to_five_and_shrinks_to_one_during_writes(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as cluster, background_writes(cluster) as acknowledged_writes:
        await join_cluster(cluster, "b")
        await async_wait_until("b has caught up", lambda: "b" in cluster.live["a"].core.ready_peers(0))
        await asyncio.sleep(0.5)
        await cluster.wait_for_voters("a")  # With two voters, losing either one would stop the store.
        await join_cluster(cluster, "c")
        await cluster.wait_for_voters("abc")
        await join_cluster(cluster, "d")
        await join_cluster(cluster, "e")
        await cluster.wait_for_voters("abcde")
        await wait_for_writes(acknowledged_writes)
        # This removes the leader first and the sole voter last.
        for id, voter_count in zip("abcd", (3, 3, 1, 1), strict=True):
            other_member = next(member for other, member in cluster.live.items() if other != id)
            await other_member.change_membership(MembershipChange("remove", id))
            await cluster.stop(id)
            await cluster.wait_for_voters(voter_count)
            await wait_for_writes(acknowledged_writes)
        last_member = cluster.live["e"]
        assert [peer.id for peer in last_member.status().members] == ["e"]
        assert (await last_member.read(RangeRequest(key=b"w", range_end=b"x"))).count >= len(acknowledged_writes)
