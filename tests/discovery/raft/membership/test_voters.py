"""Who has a vote: the choice alone, and real members that come, die and are removed while somebody writes."""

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
from tests.discovery.members import DEADLINE_S, TIMING, Members, free_ports, members

LOST_S = 1.5


def membership(voters: str, learners: str = "", demoted: str = "") -> Membership:
    peers = [Peer(id, f"{id}:1", 1, id in voters, id not in demoted) for id in sorted(voters + learners + demoted)]
    return Membership(7, tuple(peers))


def changes(current: Membership, ready: str, lost: str = "", leader: str = "a") -> tuple[list[str], Membership]:
    """Make all changes that are due; return them as +ID and -ID, and the outcome."""
    made: list[str] = []
    while peer := next_change(current, leader, ready, lost):
        made.append(("-" if peer.is_voter else "+") + peer.id)
        current = current.with_vote(peer.id, is_voter=not peer.is_voter)
        assert len(made) < 20, made
    return made, current


@pytest.mark.parametrize(
    ("voters", "learners", "ready", "lost", "expected"),
    [
        ("a", "", "", "", ""),
        ("a", "b", "b", "", ""),  # two members, one vote
        ("a", "bc", "b", "", ""),  # c has not caught up
        ("a", "bc", "bc", "", "+b +c"),
        ("abc", "d", "bcd", "", ""),
        ("abc", "de", "bcde", "", "+d +e"),
        ("abcde", "fg", "bcdefg", "", ""),
        ("abc", "d", "bd", "", ""),  # c is away, but not for long
        ("abc", "d", "bd", "c", "-c +d"),
        ("abc", "", "b", "c", ""),  # nobody can take its place
        ("abcde", "", "bc", "de", "-e -d"),
        ("abcde", "f", "bcdf", "e", "-e +f"),
        ("abcde", "fg", "bcfg", "de", "-e -d +f +g"),
        ("ab", "", "b", "", "-b"),  # after a removal
        ("ab", "", "", "", "-b"),  # also if it has just died: the leader alone can decide it
        ("abcd", "", "bd", "", "-c"),  # rather one that does not answer
        ("abcdefg", "", "bcdefg", "", "-g -f"),  # from a time without a limit
    ],
)
def test_the_next_changes(voters: str, learners: str, ready: str, lost: str, expected: str) -> None:
    made, _ = changes(membership(voters, learners), ready, lost)
    assert " ".join(made) == expected


def test_who_was_demoted_by_hand_gets_no_vote_by_itself() -> None:
    assert changes(membership("a", "b", demoted="c"), "bc")[0] == []
    assert changes(membership("a", "b", demoted="c").with_promotable("c"), "bc")[0] == ["+b", "+c"]


@given(st.data())
def test_no_step_costs_the_majority_and_all_steps_come_to_an_end(data: st.DataObject) -> None:
    ids = "abcdefghi"[: data.draw(st.integers(1, 9))]
    leader = data.draw(st.sampled_from(ids))
    roles = {id: "voter" if id == leader else data.draw(st.sampled_from(["voter", "learner", "demoted"])) for id in ids}
    states = {id: "ready" if id == leader else data.draw(st.sampled_from(["ready", "silent", "lost"])) for id in ids}
    current = Membership(7, tuple(Peer(id, f"{id}:1", 1, roles[id] == "voter", roles[id] != "demoted") for id in ids))
    ready = {id for id in ids if states[id] == "ready"}
    lost = {id for id in ids if states[id] == "lost"}

    def has_majority() -> bool:
        voters = {peer.id for peer in current.voters()}
        return len(voters & ready) > len(voters) / 2

    if not has_majority():
        return  # then it does not lead
    for _ in range(20):
        peer = next_change(current, leader, ready - {leader}, lost)
        if peer is None:
            break
        assert peer.id != leader
        assert peer.is_voter or (peer.is_promotable and peer.id in ready)
        current = current.with_vote(peer.id, is_voter=not peer.is_voter)
        assert has_majority()
    else:
        raise AssertionError("the votes go round in circles")
    voters = {peer.id for peer in current.voters()}
    assert len(voters) in (1, 3, 5)
    assert len(voters & lost) <= 1
    spare = {peer.id for peer in current.peers if peer.is_promotable and not peer.is_voter} & ready
    assert len(voters) == 5 or len(spare) < 2, "two more could have votes"
    assert not (spare and voters & lost), "one could have the vote of a lost one"


# Real members


@contextlib.asynccontextmanager
async def writing(made: Members) -> AsyncIterator[list[int]]:
    """Write one key after the other through whoever leads; yield what was acknowledged."""
    done: list[int] = []

    async def write() -> None:
        while True:
            with contextlib.suppress(ServiceError):  # the member that was asked has gone: another one is asked again
                await (await made.leader()).propose(PutRequest(key=b"w%d" % len(done)))
                done.append(len(done))
            await asyncio.sleep(0.005)

    task = asyncio.ensure_future(write())
    try:
        yield done
    finally:
        assert not task.done(), task
        task.cancel()


async def more(done: list[int]) -> None:
    """Wait until something more was written."""
    count = len(done)
    async with asyncio.timeout(DEADLINE_S):
        while len(done) <= count + 1:
            await asyncio.sleep(0.01)


async def join(made: Members, id: str) -> Member:
    """Let a member come as a node does: the leader is told where it will be, then it starts."""
    made.addresses[id] = f"127.0.0.1:{free_ports(1)[0]}"
    await (await made.leader()).change_membership(MembershipChange("add", id, made.addresses[id]))
    return made.start(id)


async def test_a_learner_takes_the_vote_of_a_member_that_stays_away(tmp_path: Path) -> None:
    async with members(tmp_path, timing=replace(TIMING, lost_s=LOST_S)) as made:
        await join(made, "d")
        leader = await made.voting("abc")
        async with asyncio.timeout(DEADLINE_S):
            while "d" not in leader.core.ready_peers(0):
                await asyncio.sleep(0.01)
        async with writing(made) as done:
            dead = next(id for id in "abc" if id != leader.member_id)
            await made.stop(dead)
            await more(done)
            await made.voting("abcd".replace(dead, ""))
            other = next(id for id in "abc" if id not in (dead, leader.member_id))
            await made.stop(other)  # so d's vote counts
            await more(done)
            made.start(dead)
            made.start(other)
            await more(done)
        async with asyncio.timeout(DEADLINE_S):
            while not all(member.core.leader_id for member in made.live.values()):
                await asyncio.sleep(0.01)
        await made.voting(3)
        for member in made.live.values():
            assert (await member.read(RangeRequest(key=b"w%d" % done[-1]))).count == 1


async def test_with_nobody_to_take_its_place_a_lost_member_keeps_its_vote(tmp_path: Path) -> None:
    async with members(tmp_path, timing=replace(TIMING, lost_s=0.6)) as made:
        leader = await made.all_voting()
        dead, other = (id for id in made.live if id != leader.member_id)
        await made.stop(dead)
        await asyncio.sleep(2.0)
        await made.voting("abc")
        with pytest.raises(Conflict, match="too few"):
            await leader.change_membership(MembershipChange("remove", other))
        await leader.change_membership(MembershipChange("remove", dead))
        await made.voting(leader.member_id)
        await made.stop(other)
        await leader.propose(PutRequest(key=b"alone"))


async def test_from_one_to_five_and_back_while_somebody_writes(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as made, writing(made) as done:
        await join(made, "b")
        async with asyncio.timeout(DEADLINE_S):
            while "b" not in made.live["a"].core.ready_peers(0):
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.5)
        await made.voting("a")  # either one's loss would stop a store of two votes
        await join(made, "c")
        await made.voting("abc")
        await join(made, "d")
        await join(made, "e")
        await made.voting("abcde")
        await more(done)
        for id, votes in zip("abcd", (3, 3, 1, 1), strict=True):  # the leader first, and in the end the only voter
            through = next(member for other, member in made.live.items() if other != id)
            await through.change_membership(MembershipChange("remove", id))
            await made.stop(id)
            await made.voting(votes)
            await more(done)
        last = made.live["e"]
        assert [peer.id for peer in last.status().members] == ["e"]
        assert (await last.read(RangeRequest(key=b"w", range_end=b"x"))).count >= len(done)
