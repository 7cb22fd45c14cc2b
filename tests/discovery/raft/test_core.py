"""`RaftCore` follows the rules of Raft.

The tests deliver messages by hand, with a fake clock and no network.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery import clock as clock_module
from discovery.raft import core as raft_core
from discovery.raft.core import LogConflict
from discovery.raft.membership import config as membership
from discovery.raft.membership.config import Membership, Peer
from discovery.raft.transport.messages import AppendEntries, AppendEntriesReply, TimeoutNow, VoteReply, VoteRequest
from tests.discovery.raft.harness import CoreNode, FakeClock


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    fake_clock = FakeClock()
    monkeypatch.setattr(clock_module, "monotonic_s", fake_clock)
    return fake_clock


@pytest.fixture
def node(tmp_path: Path, clock: FakeClock) -> Iterator[CoreNode]:
    node = CoreNode(tmp_path / "a", "a", ["b", "c"], clock)
    yield node
    node.wal.close()


def is_leader(member: CoreNode) -> bool:
    return member.core.is_leader


def is_membership_settled(member: CoreNode) -> bool:
    return member.core.is_membership_settled


def test_only_the_adapter_uses_private_names_of_pysyncobj() -> None:
    files = Path(raft_core.__file__).parents[1].rglob("*.py")
    assert [path.name for path in files if "_SyncObj__" in path.read_text()] == ["pysyncobj_adapter.py"]


# Votes


def test_each_voter_is_counted_once(tmp_path: Path, clock: FakeClock) -> None:
    member = CoreNode(tmp_path / "a", "a", ["b", "c", "d", "e"], clock)
    member.campaign()
    for _ in range(5):
        member.receive("b", VoteReply(member.core.term, True))
    assert not is_leader(member)
    member.receive("c", VoteReply(member.core.term, True))
    assert is_leader(member)
    member.wal.close()


def test_vote_is_repeated_for_the_same_candidate_only(node: CoreNode) -> None:
    for _ in range(2):
        node.receive("b", VoteRequest(5, 9, 4))
    node.receive("c", VoteRequest(5, 9, 4))
    assert [reply.is_granted for reply in node.take_sent(VoteReply)] == [True, True, False]
    assert node.wal.vote == "b"


def test_vote_survives_a_restart(node: CoreNode, clock: FakeClock) -> None:
    node.receive("b", VoteRequest(5, 9, 4))
    node.wal.close()
    reopened_node = CoreNode(node.directory, "a", ["b", "c"], clock)
    reopened_node.receive("c", VoteRequest(5, 9, 4))
    assert [reply.is_granted for reply in reopened_node.take_sent(VoteReply)] == [False]
    reopened_node.wal.close()


def test_vote_from_another_incarnation_is_ignored(node: CoreNode) -> None:
    node.campaign()
    node.receive("b", VoteReply(node.core.term, True), incarnation=2)
    assert not node.core.is_leader


def test_election_timeout_starts_a_pre_vote_without_changing_the_term(node: CoreNode, clock: FakeClock) -> None:
    node.append("b", 1, (1, 0))
    for _ in range(5):
        clock.now_s += 2.0
        node.step()
    assert node.core.term == 1
    assert all(request.is_pre_vote for request in node.take_sent(VoteRequest))


def test_pre_vote_is_not_skipped_if_the_timer_expires_during_a_step(
    node: CoreNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.append("b", 1, (1, 0))
    clock_readings_s = itertools.count(node.core.election_due_s - 0.0005, 0.001)
    monkeypatch.setattr(clock_module, "monotonic_s", lambda: next(clock_readings_s))
    for _ in range(2):
        node.step()
    assert node.core.term == 1
    assert [request.is_pre_vote for request in node.take_sent(VoteRequest)] == [True, True]


def test_pre_vote_is_refused_while_the_leader_is_active(node: CoreNode, clock: FakeClock) -> None:
    node.append("b", 1, (1, 0))
    node.take_sent(AppendEntriesReply)
    node.receive("c", VoteRequest(2, 9, 9, True))
    assert not node.take_sent(VoteReply)[0].is_granted
    clock.now_s += 0.6
    node.receive("c", VoteRequest(2, 9, 9, True))
    assert node.take_sent(VoteReply)[0].is_granted
    assert node.core.term == 1


# Leadership


def test_leader_without_quorum_steps_down_after_an_election_timeout(node: CoreNode, clock: FakeClock) -> None:
    node.become_leader()
    indexes: list[int | None] = []
    node.core.request_read_index(indexes.append)
    clock.now_s += 0.51
    node.step()
    assert not node.core.is_leader
    assert indexes == [None]
    assert "quorum" in node.core.leader_change_reason


def test_timeout_now_from_the_leader_starts_an_election(node: CoreNode) -> None:
    node.append("b", 1, (1, 0))
    node.receive("c", TimeoutNow(1))
    node.step()
    assert node.core.term == 1, "only the leader may send TimeoutNow"
    node.receive("b", TimeoutNow(1))
    node.step()
    assert node.core.term == 2
    assert not node.take_sent(VoteRequest)[-1].is_pre_vote


# Acknowledgements


def test_acknowledgement_from_an_earlier_term_is_ignored(node: CoreNode) -> None:
    node.become_leader()
    first_term = node.core.term
    node.core.proposals += [b"\x00x", b"\x00y", b"\x00z"]
    node.step()
    node.append("b", 9, (1, 0), b"other")
    node.step()
    node.become_leader()
    assert node.core.term > first_term
    node.core.proposals.append(b"\x00mine")
    node.step()
    node.receive("b", AppendEntriesReply(first_term, True, 5))
    node.step()
    assert node.core.commit_index == 1
    node.receive("b", AppendEntriesReply(node.core.term, True, node.core.last_index))
    node.step()
    assert node.core.commit_index == node.core.last_index


def test_entry_from_an_earlier_term_is_not_committed_by_counting_replicas(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"old")
    node.step()
    node.become_leader()
    node.receive("b", AppendEntriesReply(node.core.term, True, 2))
    node.receive("c", AppendEntriesReply(node.core.term, True, 2))
    node.step()
    assert node.core.commit_index == 1
    node.receive("c", AppendEntriesReply(node.core.term, True, 3))
    node.step()
    assert node.core.commit_index == 3


def test_entries_are_acknowledged_only_after_the_sync(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x")
    assert node.wal.is_dirty
    assert not node.take_sent(AppendEntriesReply), "the reply must stay in the outbox until the sync"
    node.step()
    assert node.take_sent(AppendEntriesReply)[0].index == 2


# The log


def test_matching_entries_are_not_truncated(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x", b"y", b"z", commit=4)
    node.step()
    assert node.applied_commands == [b"x", b"y", b"z"]
    node.append("b", 1, (1, 0), b"x", commit=2)
    node.append("b", 1, (2, 1), commit=2)
    node.step()
    assert node.log == [(1, b"x"), (1, b"y"), (1, b"z")]
    assert node.core.commit_index == 4
    assert [reply.index for reply in node.take_sent(AppendEntriesReply)] == [4, 2, 2]


def test_conflicting_uncommitted_entries_are_truncated(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x", b"y", b"z", commit=2)
    node.append("c", 3, (2, 1), b"other")
    node.step()
    assert node.log == [(1, b"x"), (3, b"other")]


def test_conflict_with_a_committed_entry_raises(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x", b"y", commit=3)
    with pytest.raises(LogConflict, match="entry 2 is committed"):
        node.append("c", 3, (1, 0), b"other")


def test_commit_index_does_not_pass_the_last_matched_entry(node: CoreNode) -> None:
    """Stale entries from an earlier leader must not be committed because the new leader's commit index is higher."""
    node.append("b", 1, (1, 0), b"x", b"stale", b"stale")
    node.append("c", 2, (2, 1), commit=4)
    assert node.core.commit_index == 2


def test_entries_from_a_deposed_leader_are_rejected(node: CoreNode) -> None:
    node.append("b", 5, (1, 0), b"x")
    node.append("c", 4, (1, 0), b"late")
    node.step()
    assert node.log == [(5, b"x")]
    assert [(reply.is_ok, reply.term) for reply in node.take_sent(AppendEntriesReply)] == [(True, 5), (False, 5)]


def test_gap_is_rejected_with_the_next_expected_index(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x", b"y")
    node.append("b", 1, (9, 1), b"later")
    node.step()
    assert [(reply.is_ok, reply.index) for reply in node.take_sent(AppendEntriesReply)] == [(True, 3), (False, 4)]


# Commands


def test_entry_of_an_unused_kind_is_skipped_without_decoding(node: CoreNode) -> None:
    node.receive("b", AppendEntries(1, 1, 0, 2, [(1, b"\x03arbitrary bytes")]))
    node.step()
    assert node.core.applied_index == 2
    assert not node.applied_commands


def test_follower_does_not_append_proposals(node: CoreNode) -> None:
    """`Member` removes the proposals left in the queue and reports their outcome (see `test_replication`)."""
    node.core.proposals.append(b"\x00x")
    node.step()
    assert node.core.proposals == [b"\x00x"]
    assert node.log == []


# Membership changes


def test_membership_changes_do_not_overlap(node: CoreNode) -> None:
    node.become_leader()
    assert not is_membership_settled(node), "an entry of the current term must be committed first"
    node.receive("b", AppendEntriesReply(node.core.term, True, node.core.last_index))
    node.step()
    assert is_membership_settled(node)
    current_membership = node.core.membership
    assert isinstance(current_membership, Membership)
    node.core.propose_membership(current_membership.with_new_member("d", "d:1"))
    node.step()
    assert not is_membership_settled(node)
    with pytest.raises(AssertionError, match="previous membership change"):
        node.core.propose_membership(current_membership.with_new_member("e", "e:1"))
    node.receive("b", AppendEntriesReply(node.core.term, True, node.core.last_index))
    node.step()
    assert is_membership_settled(node)


def test_truncated_membership_change_is_undone(node: CoreNode) -> None:
    node.become_leader()
    node.receive("b", AppendEntriesReply(node.core.term, True, node.core.last_index))
    node.step()
    current_membership = node.core.membership
    assert current_membership is not None
    node.core.propose_membership(current_membership.without_member("c"))
    node.step()
    assert node.core.membership == current_membership.without_member("c")
    node.append("b", 9, (2, 1), b"other")
    assert node.core.membership == current_membership


# Reads


def test_concurrent_reads_share_one_heartbeat_round(node: CoreNode) -> None:
    node.become_leader()
    node.receive("b", AppendEntriesReply(node.core.term, True, node.core.last_index))
    node.step()
    node.take_sent(AppendEntries)
    indexes: list[int | None] = []
    for _ in range(100):
        node.core.request_read_index(indexes.append)
    node.step()
    heartbeats = node.take_sent(AppendEntries)
    assert len(heartbeats) == 2
    node.receive("b", AppendEntriesReply(node.core.term, True, 2, heartbeats[0].round - 1))
    node.step()
    assert indexes == [], "that reply belongs to an earlier round"
    node.receive("b", AppendEntriesReply(node.core.term, True, 2, heartbeats[0].round))
    node.step()
    assert indexes == [2] * 100


def test_new_leader_serves_reads_only_after_committing_in_its_term(node: CoreNode) -> None:
    node.append("b", 1, (1, 0), b"x")
    node.step()
    node.become_leader()
    indexes: list[int | None] = []
    node.core.request_read_index(indexes.append)
    node.step()
    node.receive("b", AppendEntriesReply(node.core.term, True, 0, node.core._round))
    node.step()
    assert indexes == []
    assert raft_core.ENTRY_NO_OP == node.wal.entries[-1][0][0]


# Promotion of a second voter


def start_promotion(directory: Path, clock: FakeClock) -> CoreNode:
    """Return a former sole voter that has just appended the promotion of `b`."""
    member = CoreNode(directory, "a", [], clock)
    member.step()
    current_membership = member.core.membership
    assert current_membership is not None
    membership_with_learner = current_membership.with_new_member("b", "b:1")
    membership_after_join = membership_with_learner.with_incarnation("b", "b:1", 1)
    for proposed_membership in (
        membership_with_learner,
        membership_after_join,
        membership_after_join.with_voter_status("b", is_voter=True),
    ):
        member.step()
        assert is_membership_settled(member)
        member.core.propose_membership(proposed_membership)
        member.step()
    member.core.on_peer_connected("b", 1)
    assert not is_membership_settled(member)
    return member


def test_unacknowledged_promotion_of_a_second_voter_is_reverted(tmp_path: Path, clock: FakeClock) -> None:
    member = start_promotion(tmp_path / "a", clock)
    member.core.proposals.append(b"\x00x")
    for _ in range(8):
        clock.now_s += 0.1
        member.step()
    assert is_leader(member)
    assert member.core.is_sole_voter
    assert member.applied_commands == [b"x"]
    member.wal.close()


def test_acknowledged_promotion_of_a_second_voter_is_not_reverted(tmp_path: Path, clock: FakeClock) -> None:
    """Once the promotion is committed, the second voter is required for a quorum."""
    member = start_promotion(tmp_path / "a", clock)
    member.receive("b", AppendEntriesReply(member.core.term, True, member.core.last_index))
    member.step()
    assert is_membership_settled(member)
    member.core.proposals.append(b"\x00x")
    for _ in range(8):
        clock.now_s += 0.1
        member.step()
    assert not is_leader(member)
    assert not member.core.is_sole_voter
    assert member.applied_commands == []
    member.wal.close()


def test_promotion_from_an_earlier_term_is_not_reverted(tmp_path: Path, clock: FakeClock) -> None:
    """The second voter may have been the leader since and promoted others, which could elect their own leader."""
    member = start_promotion(tmp_path / "a", clock)
    member.wal.close()
    reopened_node = CoreNode(member.directory, "a", ["b"], clock)
    reopened_node.become_leader()
    for _ in range(8):
        clock.now_s += 0.1
        reopened_node.step()
    assert not is_leader(reopened_node)
    assert not reopened_node.core.is_sole_voter
    reopened_node.wal.close()


# Rules of the paper and the thesis, case by case


def acknowledge_log(leader: CoreNode, *ids: str) -> None:
    for id in ids:
        leader.receive(id, AppendEntriesReply(leader.core.term, True, leader.core.last_index))
    leader.step()


def voters_of(ids: str) -> Membership:
    return Membership(7, tuple(Peer(id, f"{id}:1", 1, True) for id in ids))


@pytest.mark.parametrize(
    ("vote_request", "reply"),
    [
        (VoteRequest(4, 3, 3), VoteReply(4, True)),
        (VoteRequest(4, 2, 3), VoteReply(4, False)),
        (VoteRequest(4, 9, 2), VoteReply(4, False)),
        (VoteRequest(5, 2, 4), VoteReply(5, True)),
        (VoteRequest(2, 3, 3), VoteReply(3, False)),
        (VoteRequest(4, 3, 3, True), VoteReply(4, True, True)),
        (VoteRequest(4, 2, 3, True), VoteReply(3, False, True)),
        (VoteRequest(3, 3, 3, True), VoteReply(3, False, True)),
    ],
)
def test_vote_needs_a_current_term_and_log(node: CoreNode, vote_request: VoteRequest, reply: VoteReply) -> None:
    node.append("b", 3, (1, 0), b"x", b"y")
    node.clock.now_s += 2
    node.receive("c", vote_request, incarnation=2)
    node.receive("c", vote_request)
    assert node.take_sent(VoteReply) == [reply]
    node.step()
    has_voted = reply.is_granted and not reply.is_pre_vote
    assert bool(node.take_sent(VoteRequest)) != has_voted, "only a real vote postpones the voter's own campaign"


def test_leader_refuses_pre_votes_and_stops_at_a_second_leader_in_its_term(node: CoreNode) -> None:
    node.become_leader()
    node.receive("b", VoteRequest(2, 9, 9, True))
    assert node.take_sent(VoteReply) == [VoteReply(1, False, True)]
    with pytest.raises(LogConflict):
        node.append("b", 1, (1, 0))


@pytest.mark.parametrize("reply", [VoteReply(5, False), AppendEntriesReply(5, False, 0)])
def test_reply_with_a_higher_term_deposes_the_leader_and_fails_its_reads(node: CoreNode, reply: object) -> None:
    indexes: list[int | None] = []
    node.become_leader()
    acknowledge_log(node, "b")
    node.core.request_read_index(indexes.append)
    node.step()
    node.take_sent(AppendEntries)
    node.receive("c", reply)
    node.core.request_read_index(indexes.append)
    assert (node.core.is_leader, node.core.leader_id, node.wal.term, indexes) == (False, "", 5, [None, None])
    assert (node.core.transfer_leadership(), node.core.is_membership_settled, node.sent_messages) == ("", False, [])


def test_votes_count_only_within_one_campaign(tmp_path: Path, clock: FakeClock) -> None:
    member = CoreNode(tmp_path, "a", ["b", "c", "d"], clock)
    with closing(member.wal):
        member.campaign()
        member.receive("b", VoteReply(1, True))
        clock.now_s += 2
        member.step()
        for id, term in (("b", 1), ("c", 2)):
            member.receive(id, VoteReply(2, True, True))
            member.step()
            assert member.core.term == term
        member.receive("c", VoteReply(2, True))
        member.receive("d", VoteReply(1, True))
        assert not is_leader(member)
        member.append("b", 2, (1, 0))
        member.receive("d", VoteReply(2, True))
        assert member.core.leader_id == "b"


@pytest.mark.parametrize("local_peer", [Peer("a", "a:1", 1, False), Peer("a", "a:1", 2, True)])
def test_learner_or_replaced_incarnation_never_campaigns(node: CoreNode, local_peer: Peer) -> None:
    changed = voters_of("bc").with_peer(local_peer)
    node.receive("b", AppendEntries(1, 1, 0, 0, [(1, b"\x02" + membership.encode(changed))]))
    node.receive("b", TimeoutNow(1))
    node.clock.now_s += 5
    node.step()
    assert (node.core.term, node.take_sent(VoteRequest)) == (1, [])
    assert [node.core.membership_at(index) for index in (1, 2)] == [voters_of("abc"), changed]


@pytest.mark.parametrize(("sent_term", "heartbeat_term", "term"), [(2, 2, 3), (1, 2, 2), (2, 5, 5)])
def test_transfer_survives_heartbeats_but_not_a_change_of_term(
    node: CoreNode, sent_term: int, heartbeat_term: int, term: int
) -> None:
    node.append("b", 2, (1, 0))
    node.receive("b", TimeoutNow(sent_term))
    node.append("b", heartbeat_term, (1, 0))
    node.step()
    assert node.core.term == term


def test_member_with_a_full_disk_campaigns_after_all_others(node: CoreNode) -> None:
    node.core.is_low_on_disk = True
    node.append("b", 1, (1, 0))
    for request_count, leader_id in ((0, "b"), (2, "")):
        node.clock.now_s += 1.1
        node.step()
        assert (len(node.take_sent(VoteRequest)), node.core.leader_id) == (request_count, leader_id)


def test_successor_must_be_connected_responsive_and_up_to_date(node: CoreNode) -> None:
    core = node.core
    node.become_leader()
    assert (core.ready_peers(100), core.transfer_leadership()) == (set(), "")
    acknowledge_log(node, "b", "c")
    core.proposals.append(b"\x00x")
    node.step()
    core.is_transferring_leadership = True
    core.proposals.append(b"\x00held")
    acknowledge_log(node, "c")
    assert (core.ready_peers(0), core.ready_peers(1), core.transfer_leadership()) == ({"c"}, {"b", "c"}, "c")
    assert node.sent_messages[-1] == ("c", TimeoutNow(1))
    core.on_peer_disconnected("c")
    assert (core.ready_peers(1), core.transfer_leadership()) == ({"b"}, "")
    core.on_peer_connected("c", 2)
    assert core.ready_peers(1) == {"b"}
    core.on_peer_connected("c", 1)
    node.clock.now_s += 1
    assert (core.ready_peers(1), core.transfer_leadership(), core.lost_peers()) == (set(), "", set())
    node.clock.now_s += 30
    acknowledge_log(node, "b")
    assert core.lost_peers() == {"c"}
    assert [ids for ids in ("a", "ab", "ac", "bc", "abc") if core.has_quorum(voters_of(ids))] == ["a", "ab", "abc"]


def test_each_read_round_needs_new_acknowledgements_from_voters(node: CoreNode) -> None:
    node.become_leader()
    acknowledge_log(node, "b")
    assert node.core.propose_membership(voters_of("abc").with_demotion("c")) == 3
    node.step()
    acknowledge_log(node, "b")
    for _ in range(2):
        indexes: list[int | None] = []
        node.core.request_read_index(indexes.append)
        node.step()
        reply = AppendEntriesReply(1, True, 3, node.take_sent(AppendEntries)[-1].round)
        for id, count in (("c", 0), ("b", 1)):
            node.receive(id, reply)
            node.step()
            assert indexes == [3] * count


@pytest.mark.parametrize(("commit", "next_index"), [(0, 3), (3, 4)])
def test_mismatch_skips_back_over_the_uncommitted_part_of_a_term(node: CoreNode, commit: int, next_index: int) -> None:
    node.append("b", 1, (1, 0), b"w")
    node.append("b", 2, (2, 1), b"x", b"y", b"z", commit=commit)
    node.append("c", 4, (5, 3), b"new", commit=6)
    assert node.core.outbox[-1] == ("c", AppendEntriesReply(4, False, next_index))
    assert (node.core.last_index, node.core.commit_index) == (5, max(commit, 1))


def test_entries_that_overlap_the_snapshot_are_skipped(node: CoreNode) -> None:
    node.wal.reset(4, 1)
    node.core.on_snapshot_installed(4, voters_of("abc"))
    node.append("b", 1, (0, 0))
    node.append("b", 1, (2, 1), b"3", commit=5)
    assert not bool(node.core.is_caught_up)
    node.append("b", 1, (2, 1), b"3", b"4", b"5", b"6", commit=5)
    with pytest.raises(LogConflict):
        node.append("c", 2, (4, 1), b"other", commit=5)
    assert node.core.next_step_s() == 0
    node.step()
    assert node.take_sent(AppendEntriesReply) == [AppendEntriesReply(1, True, index) for index in (0, 3, 6)]
    assert (node.log, node.applied_commands, node.core.is_caught_up) == ([(1, b"5"), (1, b"6")], [b"5"], True)


def test_entry_that_a_follower_lost_is_sent_again_after_a_probe(
    node: CoreNode, caplog: pytest.LogCaptureFixture
) -> None:
    node.become_leader()
    acknowledge_log(node, "b")
    node.take_sent(AppendEntries)
    node.receive("b", AppendEntriesReply(1, False, 2))
    node.receive("b", AppendEntriesReply(1, True, 1))
    node.step()
    assert node.take_sent(AppendEntries) == [AppendEntries(1, 1, 0, 2, []), AppendEntries(1, 1, 0, 2, [(1, b"\x01")])]
    assert "b has lost entry 2" in caplog.text


def test_refusal_of_a_message_from_an_earlier_term_is_ignored(node: CoreNode, caplog: pytest.LogCaptureFixture) -> None:
    """The leader was elected again, and only then does a follower receive a message that it sent in its last term."""
    node.become_leader()
    acknowledge_log(node, "b")
    read_indexes: list[int | None] = []
    node.core.request_read_index(read_indexes.append)
    node.step()
    read_round = node.take_sent(AppendEntries)[-1].round

    node.receive("b", AppendEntriesReply(node.core.term, False, 0, read_round))
    node.step()

    assert "lost entry" not in caplog.text
    assert node.take_sent(AppendEntries) == [], "the leader still knows what the follower has"
    assert read_indexes == [], "the refusal does not answer the read's heartbeat"


@pytest.mark.parametrize("is_urgent", [False, True])
def test_commit_is_announced_once_and_before_the_next_heartbeat(node: CoreNode, is_urgent: bool) -> None:
    node.become_leader()
    heartbeat_s = node.clock.now_s + 0.1
    node.take_sent(AppendEntries)
    node.core.is_commit_urgent = is_urgent
    acknowledge_log(node, "b")
    if not is_urgent:
        assert not node.take_sent(AppendEntries)
        node.clock.now_s = node.core.next_step_s()
    node.step()
    assert [message.commit for message in node.take_sent(AppendEntries)] == [2, 2]
    assert (node.core.next_step_s(), node.core.is_commit_urgent) == (heartbeat_s, False)
