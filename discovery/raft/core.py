"""The Raft algorithm for one member: elections, log replication, membership changes and read indexes.

Sources: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (the paper), and Ongaro,
"Consensus: Bridging Theory and Practice" (the thesis).

Terms used in this package:

- A *voter* counts towards majorities. A *learner* receives the log but does not count.
- A *quorum* is a majority of the voters in the latest membership in the log, committed or not.
- An *incarnation* identifies one lifetime of a member's disk (see `membership.config`).

pysyncobj starts elections and advances the leader's commit index (see `pysyncobj_adapter`). `RaftCore` does no I/O
except through the WAL, and must be driven by a single task. Messages passed to `post` are sent immediately. Messages
added to `outbox` acknowledge log entries, so the caller must sync the WAL before it sends them.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable

from discovery import clock
from discovery.raft.membership import config as membership
from discovery.raft.membership.config import Membership, RaftTimeouts
from discovery.raft.pysyncobj_adapter import Consensus, Progress
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport import messages
from discovery.raft.transport.messages import (
    AppendEntries,
    AppendEntriesReply,
    RaftMessage,
    SnapshotChunk,
    SnapshotChunkReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

log = logging.getLogger(__name__)

ENTRY_REGULAR, ENTRY_NO_OP, ENTRY_MEMBERSHIP = 0, 1, 2
"""Entry types, stored in the first byte of a log entry."""
_IN_FLIGHT_MAX_BYTES = 4 * 1024 * 1024
"""Maximum size of the entries that have been sent to a follower but not acknowledged."""
_COMMIT_DELAY_S = 0.002
"""How long the leader delays announcing a new commit index, in case it can be sent along with an entry."""
_SOLE_MEMBER_STEP_INTERVAL_S = 60.0
_APPLY_BUDGET_S, _APPLY_BATCH_ENTRIES_MAX = 0.02, 16
"""Time budget for applying entries in one step, and the number of entries applied between clock checks."""
ReadIndexCallback = Callable[[int | None], None]


class LogConflict(Exception):
    """The leader contradicts a committed entry, which means that a member's disk has lost acknowledged data."""


class RaftCore(Consensus):
    """The Raft state of one member: its log, its role and the progress of its peers."""

    membership: Membership | None
    """The latest membership in the log, or `None` if this member is standalone or has not joined yet."""

    def __init__(
        self,
        member_id: str,
        wal: WriteAheadLog,
        apply: Callable[[bytes, int], object],
        post: Callable[[str, RaftMessage], object],
        timeouts: RaftTimeouts,
        *,
        applied_index: int = 0,
        base_membership: Membership | None = None,
        incarnation: int = 0,
    ) -> None:
        self.member_id = member_id
        self.incarnation = incarnation
        self.wal = wal
        self.outbox: list[tuple[str, RaftMessage]] = []
        self.proposals: list[bytes] = []
        self.leader_change_reason = "start"
        self.is_voter = True
        self.is_commit_urgent = self.is_transferring_leadership = self.is_low_on_disk = False
        self._apply = apply
        self.post = post
        self._timeouts = timeouts
        self._may_campaign = self._is_transfer_target = False
        self._pre_vote_term = 0
        self._pre_votes: set[Progress] = set()
        self._votes: set[Progress] = set()
        self._leader_contact_s = 0.0
        self._leader_commit = math.inf
        self._incarnations: dict[str, int] = {}
        self._progress: dict[str, Progress] = {}
        self._connected_peers: list[Progress] = []
        self._heartbeat_due_s = self._commit_due_s = 0.0
        self._term_start_index = 0
        self._round = 0
        self._round_index: int | None = None
        self._round_acks: set[Progress] = set()
        self._round_reads: list[ReadIndexCallback] = []
        self._reads: list[ReadIndexCallback] = []
        # The first entry of the log stands for the snapshot, or is an initial no-op. It counts as applied.
        self.applied_index = max(applied_index, 1)
        self._memberships = [] if base_membership is None else [(0, base_membership)]
        for command, index, _ in wal.entries:
            if command[0] == ENTRY_MEMBERSHIP and index > applied_index:
                self._memberships.append((index, membership.decode(command[1:])))
        super().__init__(member_id, wal, timeouts, post)
        self.election_due_s = 0.0
        self._activate_membership()

    # State

    @property
    def last_index(self) -> int:
        return self.wal.entries[-1][1]

    @property
    def is_caught_up(self) -> bool:
        """Return whether this member has applied the log up to the leader's commit index."""
        return self.applied_index >= self._leader_commit

    @property
    def is_membership_settled(self) -> bool:
        """Return whether this member is the leader and may start a membership change.

        The previous change and an entry of the current term must both be committed.
        """
        return self.is_leader and self.commit_index >= max(self._memberships[-1][0], self._term_start_index)

    @property
    def is_sole_voter(self) -> bool:
        return self.is_voter and not self.voters

    @property
    def ids_needing_snapshot(self) -> set[str]:
        """Return the followers that need entries which have been compacted."""
        return {peer.id for peer in self._connected_peers if peer.needs_snapshot}

    def membership_at(self, index: int) -> Membership | None:
        """Return the membership as of a log index."""
        return next((config for start, config in reversed(self._memberships) if start <= index), None)

    def term_at(self, index: int) -> int:
        """Return the term of an entry. The entry must still be in the log."""
        return self.wal.entries[index - self.wal.entries[0][1]][2]

    def next_step_s(self) -> float:
        """Return the monotonic time at which `step` is next due if no message arrives first."""
        if self.applied_index < self.commit_index:
            return 0.0
        if self.is_leader and self._progress:
            return min(self._heartbeat_due_s, self._commit_due_s or math.inf)
        if self.is_leader and self.commit_index == self.last_index and not self.proposals:
            return clock.monotonic_s() + _SOLE_MEMBER_STEP_INTERVAL_S
        if self.is_leader or not self.is_voter:
            return clock.monotonic_s() + 1.0
        return min(clock.monotonic_s() + 1.0, self.election_due_s)

    def ready_peers(self, max_lag_entries: int) -> set[str]:
        """Return the responsive peers that lag at most `max_lag_entries` behind the commit index."""
        min_match_index = max(1, self.commit_index - max_lag_entries)
        return {
            peer.id
            for peer in self._connected_peers
            if self._is_responsive(peer) and peer.match_index >= min_match_index
        }

    def lost_peers(self) -> set[str]:
        """Return the peers that have not responded for `RaftTimeouts.lost_voter_timeout_s`."""
        cutoff_s = clock.monotonic_s() - self._timeouts.lost_voter_timeout_s
        return {id for id, peer in self._progress.items() if peer.last_contact_s < cutoff_s}

    def has_quorum(self, proposed_membership: Membership) -> bool:
        """Return whether a majority of the voters in `proposed_membership` have responded recently."""
        voters = [peer.id for peer in proposed_membership.voters()]
        responsive_ids = {peer.id for peer in self._progress.values() if self._is_responsive(peer)} | {self.member_id}
        return len(responsive_ids & set(voters)) > len(voters) / 2

    def _is_responsive(self, peer: Progress) -> bool:
        return peer.last_contact_s > clock.monotonic_s() - self._timeouts.election_timeout_s

    def _is_quorum(self, peers: set[Progress]) -> bool:
        """Return whether this member and the voters in `peers` form a quorum."""
        return len(peers & self.voters) + 1 > (len(self.voters) + 1) / 2

    # Stepping

    def step(self) -> None:
        """Run one step: campaign if due, commit, apply, append pending proposals and replicate."""
        previous_commit_index = self.commit_index
        self._revert_stalled_promotion()
        if self.is_leader or self._may_start_election():
            self.tick()
        if self.applied_index < self.commit_index:
            self._apply_committed()
        if not self.is_leader:
            return
        self._leader_commit = self.commit_index
        if not self.is_transferring_leadership:
            proposals, self.proposals = self.proposals, []
            for command in proposals:
                self._append_entry(command, self.last_index + 1, self.term)
        self._advance_reads()
        now_s = clock.monotonic_s()
        if self.commit_index > previous_commit_index and self._progress:
            self._commit_due_s = self._commit_due_s or now_s + _COMMIT_DELAY_S
        is_heartbeat_due = now_s >= self._heartbeat_due_s
        is_commit_due = bool(self._commit_due_s) and (self.is_commit_urgent or now_s >= self._commit_due_s)
        is_commit_sent = True
        for peer in self._connected_peers:
            self._replicate(peer, force=is_heartbeat_due or (is_commit_due and peer.sent_commit < self.commit_index))
            is_commit_sent &= peer.sent_commit == self.commit_index
        if is_heartbeat_due:
            self._heartbeat_due_s = now_s + self._timeouts.heartbeat_interval_s
        if is_commit_due:
            self.is_commit_urgent = False
        if is_commit_due or is_commit_sent:
            self._commit_due_s = 0.0

    def _apply_committed(self) -> None:
        """Apply committed entries until the time budget is spent, so that a backlog cannot delay heartbeats."""
        deadline_s = clock.monotonic_s() + _APPLY_BUDGET_S
        while self.applied_index < self.commit_index:
            first_position = self.applied_index + 1 - self.wal.entries[0][1]
            for command, index, _ in self.wal.entries[
                first_position : first_position + min(_APPLY_BATCH_ENTRIES_MAX, self.commit_index - self.applied_index)
            ]:
                if command[0] == ENTRY_REGULAR:
                    self._apply(command[1:], index)
                elif command[0] not in (ENTRY_NO_OP, ENTRY_MEMBERSHIP):
                    log.error("log entry of kind %d ignored", command[0])
                self.applied_index = index
            if clock.monotonic_s() >= deadline_s:
                return

    # Elections

    def _may_start_election(self) -> bool:
        """Return whether pysyncobj may start an election now. Start a pre-vote if the election timer has expired.

        A *pre-vote* (thesis §9.6) checks whether each voter would vote for this member in the next term. It changes no
        state on either side. A voter grants it only if this member's log is at least as up to date as its own. The
        voter must also have had no contact with a leader for an election timeout.

        Invariant: a member starts an election only after a quorum has granted its pre-vote, or the leader has sent it
        `TimeoutNow`, or it is the sole voter. A partitioned member therefore keeps its term, and cannot force a healthy
        leader to step down when it reconnects.

        A non-leader must call `tick` only if this returns true. pysyncobj reads the clock again, and would skip the
        pre-vote if the timer expired between the two reads.
        """
        now_s = clock.monotonic_s()
        if self.election_due_s >= now_s:
            return False
        if self.is_sole_voter:
            self.leader_change_reason = "sole voter"
        if self.is_sole_voter or (self._may_campaign and self.is_voter):
            self._may_campaign = self._is_transfer_target = False
            self._votes = set()
            return True
        self._reset_election_timer()
        if self.is_voter:
            self._start_pre_vote(now_s)
        return False

    def _start_pre_vote(self, now_s: float) -> None:
        if self.leader_id:
            log.info("no contact with leader %s for %.2f s", self.leader_id, now_s - self._leader_contact_s)
            self.become_follower("")
        self.leader_change_reason = (
            f"no leader contact for {now_s - self._leader_contact_s:.2f} s"
            if self._leader_contact_s
            else "first election"
        )
        self._pre_vote_term, self._pre_votes = self.term + 1, set()
        for peer in self.voters:
            self.post(peer.id, VoteRequest(self._pre_vote_term, self.last_index, self.term_at(self.last_index), True))

    def _reset_election_timer(self) -> None:
        """Restart the randomized election timer.

        The sole voter does not wait at all. A member that is low on disk space waits longer than the others, so that
        one of them is elected instead.
        """
        multiplier = random.uniform(1, 2) + 2 * self.is_low_on_disk  # noqa: S311 — not secret
        timeout_s = self._timeouts.election_timeout_s * multiplier
        self.election_due_s = 0.0 if self.is_sole_voter else clock.monotonic_s() + timeout_s

    def _campaign(self) -> None:
        """Become a candidate in the next step."""
        self._may_campaign = True
        self.election_due_s = 0.0

    def become_leader(self) -> None:
        """Become the leader, and sync the term's first entry because the sole voter commits it immediately."""
        for peer in self._progress.values():
            peer.match_index, peer.last_contact_s = 0, clock.monotonic_s()
            self._restart_replication(peer)
        self._term_start_index = self.last_index + 1
        self._heartbeat_due_s = 0.0
        super().become_leader()
        self.wal.sync_now()

    def on_step_down(self) -> None:
        """Reset the leader's state and fail all pending reads."""
        if not self._is_quorum({peer for peer in self.voters if self._is_responsive(peer)}):
            self.leader_change_reason = "quorum lost"
        self._reset_election_timer()
        for peer in self._progress.values():
            peer.needs_snapshot = False
        reads = [*self._round_reads, *self._reads]
        self._round_reads, self._reads, self._round_index = [], [], None
        for reply in reads:
            reply(None)

    def transfer_leadership(self) -> str:
        """Send `TimeoutNow` to a voter that has the whole log (thesis §3.10). Return its ID, or "" if there is none."""
        ready_ids = [
            peer.id
            for peer in self.voters
            if peer.is_connected and peer.match_index == self.last_index and self._is_responsive(peer)
        ]
        if not self.is_leader or not ready_ids:
            return ""
        self.post(min(ready_ids), TimeoutNow(self.term))
        return min(ready_ids)

    # Membership

    def bootstrap(self, initial_membership: Membership) -> None:
        """Create a cluster from this member's data. The initial membership is durable when this returns."""
        self.set_term(self.term + 1, self.member_id)
        self._append_entry(
            bytes((ENTRY_MEMBERSHIP,)) + membership.encode(initial_membership), self.last_index + 1, self.term
        )
        self.wal.sync_now()

    def propose_membership(self, proposed_membership: Membership) -> int:
        """Queue a membership change for the next step, and return the log index that it will have."""
        assert self.is_membership_settled, "the previous membership change is not committed"
        assert not any(command[0] == ENTRY_MEMBERSHIP for command in self.proposals), (
            "a membership change is already queued"
        )
        self.proposals.append(bytes((ENTRY_MEMBERSHIP,)) + membership.encode(proposed_membership))
        return self.last_index + len(self.proposals)

    def _revert_stalled_promotion(self) -> None:
        """Revert an uncommitted change from one voter to two if the new voter has stopped responding.

        A membership takes effect when it is appended. Suppose that the leader L promotes the learner F, and F crashes
        before it acknowledges that entry. The quorum is then {L, F}. Nothing can be committed until F returns, not even
        the demotion of F. So L appends the previous membership again. This is the only exception to the rule that a
        change must be committed before the next one starts (thesis §4.1).

        That rule exists to ensure that any two quorums in use overlap. Here they overlap anyway. The voters are {L},
        then {L, F}, then {L} again, and L belongs to every quorum of all three. No entry is committed and no leader is
        elected without L.

        The argument holds only if L proposed the promotion in its current term. If an earlier leader proposed it, that
        leader may have appended a further change that L has not seen. The check `promotion index > commit >= first
        index of this term` excludes that case.
        """
        if not self.is_leader or len(self.voters) != 1:
            return
        if not self._memberships[-1][0] > self.commit_index >= self._term_start_index:
            return
        previous_membership = self._memberships[-2][1]
        (new_voter,) = self.voters
        has_voter_timed_out = new_voter.last_contact_s < clock.monotonic_s() - self._timeouts.election_timeout_s / 2
        if has_voter_timed_out and [peer.id for peer in previous_membership.voters()] == [self.member_id]:
            log.info("%s did not acknowledge its promotion; this member is the sole voter again", new_voter.id)
            self._append_entry(
                bytes((ENTRY_MEMBERSHIP,)) + membership.encode(previous_membership), self.last_index + 1, self.term
            )

    def _append_entry(self, command: bytes, index: int, term: int) -> None:
        """Append an entry to the log. A membership entry takes effect immediately."""
        self.wal.append(command, index, term)
        if command[0] == ENTRY_MEMBERSHIP:
            self._memberships.append((index, membership.decode(command[1:])))
            self._activate_membership()

    def _activate_membership(self) -> None:
        """Switch to the latest membership in the log, discarding the progress of replaced incarnations."""
        current_membership = self.membership = self._memberships[-1][1] if self._memberships else None
        peers = {peer.id: peer for peer in current_membership.peers} if current_membership else {}
        local_peer = peers.pop(self.member_id, None)
        is_standalone = current_membership is None and self.incarnation == 0
        self.is_voter = is_standalone or (
            local_peer is not None and local_peer.is_voter and local_peer.incarnation == self.incarnation
        )
        old_progress, self._progress = self._progress, {}
        for id, peer in peers.items():
            progress = old_progress.get(id)
            if progress is not None and progress.incarnation == peer.incarnation:
                self._progress[id] = progress
            elif peer.incarnation:
                self._progress[id] = Progress(id, peer.incarnation, self.last_index + 1, clock.monotonic_s())
        self.voters = {peer for id, peer in self._progress.items() if peers[id].is_voter}
        if self.is_sole_voter and not self.is_leader:
            self.election_due_s = 0.0
        self._update_connected()

    def on_peer_connected(self, id: str, incarnation: int) -> None:
        """Record that a peer has connected with the given incarnation."""
        self._incarnations[id] = incarnation
        self._update_connected()

    def on_peer_disconnected(self, id: str) -> None:
        """Record that a peer has disconnected. Unacknowledged messages to it may have been lost."""
        self._incarnations.pop(id, None)
        self._update_connected()

    def _update_connected(self) -> None:
        for id, peer in self._progress.items():
            was_connected, peer.is_connected = peer.is_connected, self._incarnations.get(id) == peer.incarnation
            if peer.is_connected and not was_connected:
                self._restart_replication(peer)
        self._connected_peers = [peer for peer in self._progress.values() if peer.is_connected]

    def _restart_replication(self, peer: Progress) -> None:
        peer.needs_snapshot = False
        peer.probe(self.last_index + 1)

    # Sending

    def _replicate(self, peer: Progress, *, force: bool) -> None:
        """Send new entries to a follower, up to the in-flight limit. With `force`, send at least a heartbeat."""
        first_index, last_index = self.wal.entries[0][1], self.last_index
        if not peer.needs_snapshot and peer.next_index <= first_index:
            peer.needs_snapshot = force = True
            peer.in_flight.clear()
        if peer.needs_snapshot:
            if force:
                self.post(peer.id, AppendEntries(self.term, 0, 0, 0, []))
            return
        while (
            not peer.is_probing
            and peer.next_index <= last_index
            and sum(size_bytes for _, size_bytes in peer.in_flight) < _IN_FLIGHT_MAX_BYTES
        ):
            entries, size_bytes = self.wal.batch_from(peer.next_index, messages.APPEND_MAX_BYTES)
            self._send_entries(peer, entries)
            peer.next_index += len(entries)
            peer.in_flight.append((peer.next_index - 1, size_bytes))
            force = False
        if force:
            self._send_entries(peer, [])

    def _send_entries(self, peer: Progress, entries: list[tuple[int, bytes]]) -> None:
        peer.sent_commit = self.commit_index
        previous_index = peer.next_index - 1
        message = AppendEntries(
            self.term, previous_index, self.term_at(previous_index), self.commit_index, entries, self._round
        )
        self.post(peer.id, message)

    # Receiving

    def receive(self, id: str, incarnation: int, message: RaftMessage) -> None:
        """Handle a Raft message from a member of this cluster.

        Raises:
            LogConflict: the message contradicts committed state, so this member must stop.
            OSError: the WAL could not be written.
        """
        match message:
            case AppendEntries():
                self._on_append(id, message)
            case AppendEntriesReply():
                if peer := self.progress_of(id, incarnation):
                    self._on_append_reply(peer, message)
            case VoteRequest():
                self._on_vote_request(id, incarnation, message)
            case VoteReply():
                if peer := self.progress_of(id, incarnation):
                    self._on_vote_reply(peer, message)
            case TimeoutNow():
                if message.term == self.term and self.leader_id == id and self.is_voter:
                    self.leader_change_reason = f"leadership transfer from {id}"
                    self._is_transfer_target = True
                    self._campaign()
            case SnapshotChunk() | SnapshotChunkReply():
                raise AssertionError("snapshot messages must be handled by Snapshotter")

    def progress_of(self, id: str, incarnation: int) -> Progress | None:
        """Return a sender's progress, or `None` if this incarnation of it is not in the membership."""
        peer = self._progress.get(id)
        return peer if peer is not None and peer.incarnation == incarnation else None

    def observe_term(self, term: int, sender: str) -> None:
        """Become a follower in `term` if it is higher than the current term (paper §5.1)."""
        if term > self.term:
            self.leader_change_reason = f"{sender} has a higher term"
            self.set_term(term)
            self.become_follower("")

    def _on_vote_request(self, id: str, incarnation: int, message: VoteRequest) -> None:
        """Grant at most one vote per term (paper §5.2 and §5.4.1), or respond to a pre-vote.

        Unlike pysyncobj, grant the vote again if the same candidate retries, because the first reply may have been
        lost.
        """
        candidate = self.membership.find(id) if self.membership else None
        if candidate is not None and candidate.incarnation != incarnation:
            return
        last_entry = (self.term_at(self.last_index), self.last_index)
        is_up_to_date = (message.last_term, message.last_index) >= last_entry
        if message.is_pre_vote:
            has_leader_timed_out = (
                clock.monotonic_s() - self._leader_contact_s >= self._timeouts.election_timeout_s and not self.is_leader
            )
            is_granted = message.term > self.term and is_up_to_date and has_leader_timed_out
            self.post(id, VoteReply(message.term if is_granted else self.term, is_granted, True))
            return
        self.observe_term(message.term, id)
        voted_for = self.wal.vote
        is_granted = message.term == self.term and not self.is_leader and is_up_to_date and voted_for in (None, id)
        if is_granted:
            if voted_for is None:
                self.set_term(self.term, id)
            self._reset_election_timer()
        self.post(id, VoteReply(self.term, is_granted))

    def _on_vote_reply(self, peer: Progress, message: VoteReply) -> None:
        """Count each voter once. pysyncobj counts replies, so it would count a duplicate as a second vote."""
        if not message.is_granted:
            self.observe_term(message.term, peer.id)
        elif message.is_pre_vote:
            self._pre_votes.add(peer)
            if message.term == self._pre_vote_term == self.term + 1 and self._is_quorum(self._pre_votes):
                self._pre_vote_term = 0
                self._campaign()
        elif self.is_candidate and message.term == self.term:
            self._votes.add(peer)
            if self._is_quorum(self._votes):
                self.become_leader()

    def _on_append(self, id: str, message: AppendEntries) -> None:
        """Handle AppendEntries (paper §5.3), truncating the log only at an uncommitted entry that conflicts.

        pysyncobj's handler is unsafe. It truncates matching entries, even applied ones. It can move the commit index
        backwards, or past the entries in the message. It replies before the entries are durable, and without a term.
        """
        if message.term < self.term:
            self.outbox.append((id, AppendEntriesReply(self.term, False, 0, message.round)))
            return
        self._accept_leader(id, message)
        match_index = self._merge_entries(message)
        self.commit_index = max(self.commit_index, min(message.commit, match_index))
        self.outbox.append((id, AppendEntriesReply(self.term, match_index >= 0, abs(match_index), message.round)))

    def _accept_leader(self, id: str, message: AppendEntries) -> None:
        """Accept the sender as the leader of its term."""
        self._leader_contact_s = clock.monotonic_s()
        if self.is_leader and message.term == self.term:
            raise LogConflict(f"two leaders in term {self.term}: {self.member_id} and {id}")
        if message.term > self.term:
            self.leader_change_reason = f"{id} was elected"
            self._is_transfer_target = False
            self.set_term(message.term)
        if not self._is_transfer_target:  # Otherwise heartbeats from the outgoing leader would delay the election.
            self._reset_election_timer()
            self._may_campaign = False
        self.become_follower(id)
        if message.prev_index:
            self._leader_commit = message.commit

    def _merge_entries(self, message: AppendEntries) -> int:
        """Append the leader's entries if the log matches at `prev_index`.

        Return the last index known to match. On a mismatch, return the negated index that the leader should try next.
        """
        first_index, last_index, previous_index = self.wal.entries[0][1], self.last_index, message.prev_index
        entries = message.entries
        if previous_index > last_index:
            return -(last_index + 1)
        if previous_index < first_index:
            # Entries in the snapshot are committed, so they match the leader's.
            entries = entries[first_index - previous_index :]
            if previous_index + len(message.entries) <= first_index:
                return min(previous_index + len(message.entries), first_index)
            previous_index = first_index
        elif self.term_at(previous_index) != message.prev_term:
            conflict_index, conflict_term = previous_index, self.term_at(previous_index)
            while conflict_index > first_index + 1 and self.term_at(conflict_index - 1) == conflict_term:
                conflict_index -= 1
            return -max(conflict_index, self.commit_index + 1)
        index = previous_index
        for index, (term, command) in enumerate(entries, previous_index + 1):
            if index <= last_index:
                if self.term_at(index) == term:
                    continue
                self._truncate_log(index)
                last_index = index - 1
            self._append_entry(command, index, term)
        return index

    def _truncate_log(self, index: int) -> None:
        if index <= max(self.commit_index, self.applied_index):
            raise LogConflict(
                f"entry {index} is committed on this member, but leader {self.leader_id} has a different one"
            )
        log.info("replacing uncommitted entries from index %d with those of the leader", index)
        self.wal.truncate_from(index)
        if self._memberships and self._memberships[-1][0] >= index:
            self._memberships = [(start, config) for start, config in self._memberships if start < index]
            self._activate_membership()

    def _on_append_reply(self, peer: Progress, message: AppendEntriesReply) -> None:
        """Update a follower's progress, ignoring replies from earlier terms.

        pysyncobj's replies carry no term, so a delayed one could acknowledge an entry that has since been replaced.
        """
        self.observe_term(message.term, peer.id)
        if not self.is_leader or message.term < self.term:
            return
        if message.refuses_earlier_term:
            return  # This member sent the refused request before it was elected again. That says nothing about the log.
        peer.last_contact_s = clock.monotonic_s()
        if self._round_index is not None and message.round == self._round:
            self._round_acks.add(peer)
        if message.is_ok:
            if not peer.needs_snapshot:
                peer.acknowledge(message.index)
            return
        if message.index <= peer.match_index:
            log.error("%s has lost entry %d from its disk after acknowledging it", peer.id, message.index)
            # Lower the match index, or the leader would retry the same entry forever. Keep the commit index.
            peer.match_index = max(0, message.index - 1)
        peer.probe(max(peer.match_index + 1, min(message.index, self.last_index + 1)))
        self._replicate(peer, force=True)

    # Snapshots

    def on_snapshot_installed(self, index: int, base_membership: Membership | None) -> None:
        """Reset the state after a snapshot has replaced the log (see `WriteAheadLog.reset`)."""
        self.applied_index = self.commit_index = index
        self._memberships = [(0, base_membership)] if base_membership is not None else []
        self._activate_membership()

    def on_snapshot_acknowledged(self, peer: Progress, index: int) -> None:
        """Resume replication to a follower that has installed the snapshot at `index`."""
        peer.needs_snapshot = False
        if self.is_leader:
            peer.next_index = index + 1
            peer.acknowledge(index)
            self._replicate(peer, force=True)

    # Reads

    def request_read_index(self, reply: ReadIndexCallback) -> None:
        """Call `reply` with the read index for a read that starts now, or with `None` if this member is not the leader.

        The *read index* (thesis §6.4) is an index such that a state machine that has applied it reflects every write
        that completed before the read started. The leader's commit index qualifies under two conditions:

        1. The leader has committed an entry of its own term. Until then its commit index may be lower than that of its
        predecessor.
        2. No newer leader existed when the read started. The leader proves this with a *round*. It sends heartbeats
        with a new round number and waits until a quorum has echoed that number in the current term.

        Invariant: a read is served only by a round that started after the read did. Reads that arrive during a round
        therefore wait for the next one, which they all share. Safety does not depend on clocks.
        """
        if not self.is_leader:
            reply(None)
        else:
            self._reads.append(reply)

    def _advance_reads(self) -> None:
        """Complete the current round if a quorum has acknowledged it, and start the next one if reads are waiting."""
        if self._round_index is not None and self._is_quorum(self._round_acks):
            index, reads = self._round_index, self._round_reads
            self._round_index, self._round_reads = None, []
            for reply in reads:
                reply(index)
        if self._round_index is None and self._reads and self.commit_index >= self._term_start_index:
            self._round += 1
            self._round_index, self._round_reads, self._reads = self.commit_index, self._reads, []
            self._round_acks = set()
            self._heartbeat_due_s = 0.0  # Send the round's heartbeats in this step.
            if self.is_sole_voter:
                self._advance_reads()
