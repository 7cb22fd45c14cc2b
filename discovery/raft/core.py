"""One member's part in the consensus: it answers the others' messages, and feeds the followers while it leads.

`library` decides when to stand for election and what is committed. No I/O but the journal's: messages go to `post` (at
once) or `outbox` (once what they promise is on disk), and `member.Member` is the only caller, from one task.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable

from discovery.raft.membership import config as membership
from discovery.raft.membership.config import Membership, Timing
from discovery.raft.progress import Progress
from discovery.raft.pysyncobj_adapter import Consensus
from discovery.raft.storage.wal import Journal
from discovery.raft.transport import messages as peerwire
from discovery.raft.transport.messages import (
    Append,
    AppendReply,
    Chunk,
    ChunkReply,
    Raft,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from discovery.wire import clock

log = logging.getLogger(__name__)

REGULAR, NO_OP, MEMBERSHIP = 0, 1, 2
"""What an entry of the log is, by its first byte."""
_IN_FLIGHT_BYTES_MAX = 4 * 1024 * 1024
"""How much a follower is sent ahead of its confirmations."""
_COMMIT_DELAY_S = 0.002
"""How long a new commit index waits for an entry to be sent with."""
_APPLY_S, _APPLY_ENTRIES = 0.02, 16
"""How long one turn applies, and how many entries it applies between two looks at the clock."""
ReadAt = Callable[[int | None], None]


class Contradiction(Exception):
    """A leader contradicts what is committed here: some member's disk has lost acknowledged entries."""


class Core(Consensus):
    """One member, with its log and what it knows of the others."""

    membership: Membership | None
    """The newest membership in the log; `None`: this member is alone, or has not joined yet."""

    def __init__(
        self,
        member_id: str,
        journal: Journal,
        apply: Callable[[bytes, int], object],
        post: Callable[[str, Raft], object],
        timing: Timing,
        *,
        applied_index: int = 0,
        base: Membership | None = None,
        incarnation: int = 0,
    ) -> None:
        super().__init__(member_id, journal, timing, post)
        self.member_id = member_id
        self.incarnation = incarnation
        self.journal = journal
        self.outbox: list[tuple[str, Raft]] = []
        self.proposals: list[bytes] = []
        self.cause = "start"
        self.is_voter = True
        self.is_hurried = self.is_handing_over = self.is_reluctant = False
        self._apply = apply
        self.post = post
        self._timing = timing
        self._may_stand = self._is_taking_over = False
        self._trial_term = 0
        self._trial_votes: set[Progress] = set()
        self._votes: set[Progress] = set()
        self._heard_s = 0.0
        self._leader_commit = math.inf
        self._incarnations: dict[str, int] = {}
        self._others: dict[str, Progress] = {}
        self._connected: list[Progress] = []
        self._heartbeat_due_s = self._commit_due_s = 0.0
        self._first_of_term = 0
        self._round = 0
        self._round_index: int | None = None
        self._round_acks: set[Progress] = set()
        self._round_reads: list[ReadAt] = []
        self._reads: list[ReadAt] = []
        # The journal begins with our snapshot, or with an empty entry of the library's: that counts as applied.
        self.applied = max(applied_index, 1)
        self._memberships = [] if base is None else [(0, base)]
        for command, index, _ in journal.entries:
            if command[0] == MEMBERSHIP and index > applied_index:
                self._memberships.append((index, membership.decode(command[1:])))
        self.election_due_s = 0.0
        self._adopt()

    # State

    @property
    def last_index(self) -> int:
        return self.journal.entries[-1][1]

    @property
    def is_caught_up(self) -> bool:
        """Return whether everything is applied that the leader has called committed."""
        return self.applied >= self._leader_commit

    @property
    def is_membership_settled(self) -> bool:
        """Return whether the next change may begin: the last one, and an entry of this term, are committed."""
        return self.is_leader and self.commit >= max(self._memberships[-1][0], self._first_of_term)

    @property
    def is_sole_voter(self) -> bool:
        return self.is_voter and not self.voters

    @property
    def needs_snapshot(self) -> set[str]:
        """Return the followers that need entries which the log has no longer."""
        return {each.id for each in self._connected if each.needs_snapshot}

    def membership_at(self, index: int) -> Membership | None:
        """Return the membership as of a log index."""
        return next((found for at, found in reversed(self._memberships) if at <= index), None)

    def term_at(self, index: int) -> int:
        """Return the term of an entry that the log still has."""
        return self.journal.entries[index - self.journal.entries[0][1]][2]

    def next_step_s(self) -> float:
        """Return when the next step is due, if no message comes before."""
        if self.applied < self.commit:
            return 0.0
        if self.is_leader and self._others:
            return min(self._heartbeat_due_s, self._commit_due_s or math.inf)
        if self.is_leader or not self.is_voter:
            return clock.monotonic_s() + 1.0
        return min(clock.monotonic_s() + 1.0, self.election_due_s)

    def ready(self, behind_max: int) -> set[str]:
        """Return the others that answer this leader, and lack at most `behind_max` committed entries."""
        least = max(1, self.commit - behind_max)
        return {other.id for other in self._connected if self._is_heard(other) and other.match >= least}

    def lost(self) -> set[str]:
        """Return the others that this leader has not heard for so long that their votes may go to somebody else."""
        since_s = clock.monotonic_s() - self._timing.lost_s
        return {id for id, other in self._others.items() if other.heard_s < since_s}

    def has_majority(self, wanted: Membership) -> bool:
        """Return whether enough of these voters answer this leader for it to go on leading."""
        voters = [peer.id for peer in wanted.voters()]
        heard = {other.id for other in self._others.values() if self._is_heard(other)} | {self.member_id}
        return len(heard & set(voters)) > len(voters) / 2

    def _is_heard(self, other: Progress) -> bool:
        return other.heard_s > clock.monotonic_s() - self._timing.election_s

    def _is_majority(self, others: set[Progress]) -> bool:
        """Return whether this member and the voters among `others` are a majority."""
        return len(others & self.voters) + 1 > (len(self.voters) + 1) / 2

    # Turns

    def step(self) -> None:
        """Do what is due: stand for election, commit, apply, append what was proposed, send what is new."""
        commit = self.commit
        self._take_second_vote_back()
        if self.is_leader or self._gate_election():
            self.tick()
        if self.applied < self.commit:
            self._apply_committed()
        if not self.is_leader:
            return
        self._leader_commit = self.commit
        if not self.is_handing_over:
            proposals, self.proposals = self.proposals, []
            for command in proposals:
                self._add(command, self.last_index + 1, self.term)
        self._go_on_reading()
        now = clock.monotonic_s()
        if self.commit > commit and self._others:
            self._commit_due_s = self._commit_due_s or now + _COMMIT_DELAY_S
        is_heartbeat_due = now >= self._heartbeat_due_s
        is_commit_due = bool(self._commit_due_s) and (self.is_hurried or now >= self._commit_due_s)
        is_commit_told = True
        for other in self._connected:
            self._feed(other, must=is_heartbeat_due or (is_commit_due and other.told_commit < self.commit))
            is_commit_told &= other.told_commit == self.commit
        if is_heartbeat_due:
            self._heartbeat_due_s = now + self._timing.heartbeat_s
        if is_commit_due:
            self.is_hurried = False
        if is_commit_due or is_commit_told:
            self._commit_due_s = 0.0

    def _apply_committed(self) -> None:
        """Apply for a moment, and continue in the next turn: a leader that is silent for long is deposed."""
        until_s = clock.monotonic_s() + _APPLY_S
        while self.applied < self.commit:
            at = self.applied + 1 - self.journal.entries[0][1]
            for command, index, _ in self.journal.entries[at : at + min(_APPLY_ENTRIES, self.commit - self.applied)]:
                if command[0] == REGULAR:
                    self._apply(command[1:], index)
                elif command[0] not in (NO_OP, MEMBERSHIP):
                    log.error("log entry of kind %d ignored", command[0])
                self.applied = index
            if clock.monotonic_s() >= until_s:
                return

    # Elections

    def _gate_election(self) -> bool:
        """Return whether the library may begin an election: only after this member has won a trial (pre-vote).

        Without it, a member that was cut off would raise its term, and depose a healthy leader on its return. The
        library reads the clock again, so it must not be ticked otherwise: the time may have run out meanwhile.
        """
        now = clock.monotonic_s()
        if self.election_due_s >= now:
            return False
        if self.is_sole_voter:
            self.cause = "the only member with a vote"
        if self.is_sole_voter or (self._may_stand and self.is_voter):
            self._may_stand = self._is_taking_over = False
            self._votes = set()
            return True
        self._put_off_election()
        if self.is_voter:
            self._begin_trial(now)
        return False

    def _begin_trial(self, now: float) -> None:
        if self.leader_id:
            log.info("nothing from the leader %s for %.2f s", self.leader_id, now - self._heard_s)
            self.follow("")
        self.cause = f"the leader was silent for {now - self._heard_s:.2f} s" if self._heard_s else "the first election"
        self._trial_term, self._trial_votes = self.term + 1, set()
        for other in self.voters:
            self.post(other.id, VoteRequest(self._trial_term, self.last_index, self.term_at(self.last_index), True))

    def _put_off_election(self) -> None:
        """Wait another election timeout; none if nobody else votes, and longer than others with a full disk."""
        timeout_s = self._timing.election_s * (random.uniform(1, 2) + 2 * self.is_reluctant)  # noqa: S311 — not secret
        self.election_due_s = 0.0 if self.is_sole_voter else clock.monotonic_s() + timeout_s

    def _stand(self) -> None:
        """Become a candidate in the next step."""
        self._may_stand = True
        self.election_due_s = 0.0

    def lead(self) -> None:
        """Become the leader; the first entry is on disk when this returns, because it may be committed at once."""
        for other in self._others.values():
            other.match, other.heard_s = 0, clock.monotonic_s()
            self._begin_again(other)
        self._first_of_term = self.last_index + 1
        self._heartbeat_due_s = 0.0
        super().lead()
        self.journal.sync_now()

    def deposed(self) -> None:
        """End all waiting reads: this member leads no longer."""
        if not self._is_majority({other for other in self.voters if self._is_heard(other)}):
            self.cause = "no majority answers"
        self._put_off_election()
        for other in self._others.values():
            other.needs_snapshot = False
        reads = [*self._round_reads, *self._reads]
        self._round_reads, self._reads, self._round_index = [], [], None
        for reply in reads:
            reply(None)

    def hand_over(self) -> str:
        """Ask a voter that has every entry to take over; return its id ("": there is none)."""
        ready = [
            other.id
            for other in self.voters
            if other.is_connected and other.match == self.last_index and self._is_heard(other)
        ]
        if not self.is_leader or not ready:
            return ""
        self.post(min(ready), TimeoutNow(self.term))
        return min(ready)

    # Membership

    def found(self, first: Membership) -> None:
        """Found a cluster with this member's data; the membership is on disk when this returns."""
        self.set_term(self.term + 1, self.member_id)
        self._add(bytes((MEMBERSHIP,)) + membership.encode(first), self.last_index + 1, self.term)
        self.journal.sync_now()

    def propose_membership(self, wanted: Membership) -> int:
        """Put the next membership into the log in the next step; return its index."""
        assert self.is_membership_settled, "one change at a time"
        assert not any(command[0] == MEMBERSHIP for command in self.proposals), "one change at a time"
        self.proposals.append(bytes((MEMBERSHIP,)) + membership.encode(wanted))
        return self.last_index + len(self.proposals)

    def _take_second_vote_back(self) -> None:
        """Be the only voter again if the second one falls silent before it has confirmed that it is one.

        Otherwise a learner that dies in the very moment in which it gets its vote would stop the store until it is
        back. The exception to "one change at a time" is safe if the change was proposed in this term: this member is
        part of every majority before, between and after, so nothing is committed and nobody elected without it. An
        older change is not taken back: its leader may have made another one since, which this member does not know.
        """
        if not self.is_leader or len(self.voters) != 1:
            return
        if not self._memberships[-1][0] > self.commit >= self._first_of_term:
            return
        former = self._memberships[-2][1]
        (second,) = self.voters
        is_silent = second.heard_s < clock.monotonic_s() - self._timing.election_s / 2
        if is_silent and [peer.id for peer in former.voters()] == [self.member_id]:
            log.info("%s fell silent before it had its vote: this member is the only voter again", second.id)
            self._add(bytes((MEMBERSHIP,)) + membership.encode(former), self.last_index + 1, self.term)

    def _add(self, command: bytes, index: int, term: int) -> None:
        """Add an entry to the log; a membership counts from then on."""
        self.journal.add(command, index, term)
        if command[0] == MEMBERSHIP:
            self._memberships.append((index, membership.decode(command[1:])))
            self._adopt()

    def _adopt(self) -> None:
        """Follow the newest membership in the log; confirmations of other incarnations do not count."""
        current = self.membership = self._memberships[-1][1] if self._memberships else None
        peers = {peer.id: peer for peer in current.peers} if current else {}
        me = peers.pop(self.member_id, None)
        is_alone = current is None and self.incarnation == 0
        self.is_voter = is_alone or (me is not None and me.is_voter and me.incarnation == self.incarnation)
        before, self._others = self._others, {}
        for id, peer in peers.items():
            known = before.get(id)
            if known is not None and known.incarnation == peer.incarnation:
                self._others[id] = known
            elif peer.incarnation:
                self._others[id] = Progress(id, peer.incarnation, self.last_index + 1, clock.monotonic_s())
        self.voters = {other for id, other in self._others.items() if peers[id].is_voter}
        if self.is_sole_voter and not self.is_leader:
            self.election_due_s = 0.0
        self._connect()

    def connected(self, id: str, incarnation: int) -> None:
        """Note that a member is connected, and its incarnation."""
        self._incarnations[id] = incarnation
        self._connect()

    def disconnected(self, id: str) -> None:
        """Note that a member is not connected: what it has not confirmed may be lost."""
        self._incarnations.pop(id, None)
        self._connect()

    def _connect(self) -> None:
        for id, other in self._others.items():
            was_connected, other.is_connected = other.is_connected, self._incarnations.get(id) == other.incarnation
            if other.is_connected and not was_connected:
                self._begin_again(other)
        self._connected = [other for other in self._others.values() if other.is_connected]

    def _begin_again(self, other: Progress) -> None:
        other.needs_snapshot = False
        other.probe(self.last_index + 1)

    # Sending

    def _feed(self, other: Progress, *, must: bool) -> None:
        """Send a follower new entries if it keeps up; with `must`, at least a message without any."""
        head, last = self.journal.entries[0][1], self.last_index
        if not other.needs_snapshot and other.next <= head:
            other.needs_snapshot = must = True
            other.in_flight.clear()
        if other.needs_snapshot:
            if must:
                self.post(other.id, Append(self.term, 0, 0, 0, []))
            return
        while (
            not other.is_probing
            and other.next <= last
            and sum(size for _, size in other.in_flight) < _IN_FLIGHT_BYTES_MAX
        ):
            entries, size = self.journal.batch_from(other.next, peerwire.APPEND_BYTES_MAX)
            self._send_entries(other, entries)
            other.next += len(entries)
            other.in_flight.append((other.next - 1, size))
            must = False
        if must:
            self._send_entries(other, [])

    def _send_entries(self, other: Progress, entries: list[tuple[int, bytes]]) -> None:
        other.told_commit = self.commit
        previous = other.next - 1
        message = Append(self.term, previous, self.term_at(previous), self.commit, entries, self._round)
        self.post(other.id, message)

    # Receiving

    def receive(self, id: str, incarnation: int, message: Raft) -> None:
        """Take a message from a member of this cluster.

        Raises:
            Contradiction: this member must not continue.
            OSError: the disk fails.
        """
        match message:
            case Append():
                self._on_append(id, message)
            case AppendReply():
                if other := self.counted(id, incarnation):
                    self._on_append_reply(other, message)
            case VoteRequest():
                self._on_vote_request(id, incarnation, message)
            case VoteReply():
                if other := self.counted(id, incarnation):
                    self._on_vote_reply(other, message)
            case TimeoutNow():
                if message.term == self.term and self.leader_id == id and self.is_voter:
                    self.cause = f"{id} handed over"
                    self._is_taking_over = True
                    self._stand()
            case Chunk() | ChunkReply():
                raise AssertionError("snapshots are Member's")

    def counted(self, id: str, incarnation: int) -> Progress | None:
        """Return a sender's progress; `None`: its incarnation is not in the membership, and does not count."""
        other = self._others.get(id)
        return other if other is not None and other.incarnation == incarnation else None

    def see_term(self, term: int, sender: str) -> None:
        """Follow a later term; this member neither leads nor stands any more."""
        if term > self.term:
            self.cause = f"{sender} is in a later term"
            self.set_term(term)
            self.follow("")

    def _on_vote_request(self, id: str, incarnation: int, message: VoteRequest) -> None:
        """Vote once a term, and repeat the answer if asked again; from the library a lost answer is a lost vote."""
        known = self.membership.find(id) if self.membership else None
        if known is not None and known.incarnation != incarnation:
            return
        own = (self.term_at(self.last_index), self.last_index)
        is_current = (message.last_term, message.last_index) >= own
        if message.is_trial:
            is_silent = clock.monotonic_s() - self._heard_s >= self._timing.election_s and not self.is_leader
            is_granted = message.term > self.term and is_current and is_silent
            self.post(id, VoteReply(message.term if is_granted else self.term, is_granted, True))
            return
        self.see_term(message.term, id)
        voted = self.journal.vote
        is_granted = message.term == self.term and not self.is_leader and is_current and voted in (None, id)
        if is_granted:
            if voted is None:
                self.set_term(self.term, id)
            self._put_off_election()
        self.post(id, VoteReply(self.term, is_granted))

    def _on_vote_reply(self, other: Progress, message: VoteReply) -> None:
        """Count each voter once; the library counts replies."""
        if not message.is_granted:
            self.see_term(message.term, other.id)
        elif message.is_trial:
            self._trial_votes.add(other)
            if message.term == self._trial_term == self.term + 1 and self._is_majority(self._trial_votes):
                self._trial_term = 0
                self._stand()
        elif self.is_candidate and message.term == self.term:
            self._votes.add(other)
            if self._is_majority(self._votes):
                self.lead()

    def _on_append(self, id: str, message: Append) -> None:
        """Take entries; cut the log only where it contradicts the leader's, and never what is committed.

        The library also cuts entries that agree, even applied ones, moves the commit index back, or forward beyond the
        entries of this message, and answers without a term before anything is stored.
        """
        if message.term < self.term:
            self.outbox.append((id, AppendReply(self.term, False, 0, message.round)))
            return
        self._heed(id, message)
        matched = self._match(message)
        self.commit = max(self.commit, min(message.commit, matched))
        self.outbox.append((id, AppendReply(self.term, matched >= 0, abs(matched), message.round)))

    def _heed(self, id: str, message: Append) -> None:
        """Accept the sender as the leader of its term."""
        self._heard_s = clock.monotonic_s()
        if self.is_leader and message.term == self.term:
            raise Contradiction(f"two leaders in term {self.term}: {self.member_id} and {id}")
        if message.term > self.term:
            self.cause = f"{id} was elected"
            self._is_taking_over = False
            self.set_term(message.term)
        if not self._is_taking_over:  # otherwise the leader that hands over would delay the election
            self._put_off_election()
            self._may_stand = False
        self.follow(id)
        if message.prev_index:
            self._leader_commit = message.commit

    def _match(self, message: Append) -> int:
        """Make the log agree with the leader's; return up to where it does, or minus the index to try next."""
        head, last, previous = self.journal.entries[0][1], self.last_index, message.prev_index
        entries = message.entries
        if previous > last:
            return -(last + 1)
        if previous < head:
            # what the snapshot holds is committed, so it agrees
            entries = entries[head - previous :]
            if previous + len(message.entries) <= head:
                return min(previous + len(message.entries), head)
            previous = head
        elif self.term_at(previous) != message.prev_term:
            first, conflicting = previous, self.term_at(previous)
            while first > head + 1 and self.term_at(first - 1) == conflicting:
                first -= 1
            return -max(first, self.commit + 1)
        index = previous
        for index, (term, command) in enumerate(entries, previous + 1):
            if index <= last:
                if self.term_at(index) == term:
                    continue
                self._cut(index)
                last = index - 1
            self._add(command, index, term)
        return index

    def _cut(self, index: int) -> None:
        if index <= max(self.commit, self.applied):
            raise Contradiction(f"entry {index} is committed here, and {self.leader_id} has a different one")
        log.info("entries from %d on were never committed: the leader's replace them", index)
        self.journal.cut(index)
        if self._memberships and self._memberships[-1][0] >= index:
            self._memberships = [(at, found) for at, found in self._memberships if at < index]
            self._adopt()

    def _on_append_reply(self, other: Progress, message: AppendReply) -> None:
        """Count confirmations of this term; the library's have no term, and a late one may confirm what is gone."""
        self.see_term(message.term, other.id)
        if not self.is_leader or message.term < self.term:
            return
        other.heard_s = clock.monotonic_s()
        if self._round_index is not None and message.round == self._round:
            self._round_acks.add(other)
        if message.is_ok:
            if not other.needs_snapshot:
                other.confirmed(message.index)
            return
        if message.index <= other.match:
            log.error("%s lacks entry %d, which it had confirmed: its disk has lost it", other.id, message.index)
            # what is committed stays so; otherwise it would be sent its last entry for ever
            other.match = max(0, message.index - 1)
        other.probe(max(other.match + 1, min(message.index, self.last_index + 1)))
        self._feed(other, must=True)

    # Snapshots, which `Member` sends and receives

    def installed(self, index: int, base: Membership | None) -> None:
        """Continue after a snapshot that has replaced the log (see `Journal.restart`)."""
        self.applied = self.commit = index
        self._memberships = [(0, base)] if base is not None else []
        self._adopt()

    def snapshot_confirmed(self, other: Progress, index: int) -> None:
        """Note that a follower has the snapshot at `index`, and send it the entries after that."""
        other.needs_snapshot = False
        if self.is_leader:
            other.next = index + 1
            other.confirmed(index)
            self._feed(other, must=True)

    # Reads

    def ask_read_index(self, reply: ReadAt) -> None:
        """Call `reply` with the log index that a read beginning now has to see; `None`: this member does not lead."""
        if not self.is_leader:
            reply(None)
        else:
            self._reads.append(reply)

    def _go_on_reading(self) -> None:
        """Confirm the lead once for all waiting reads, with a round of heartbeats sent after they began."""
        if self._round_index is not None and self._is_majority(self._round_acks):
            index, reads = self._round_index, self._round_reads
            self._round_index, self._round_reads = None, []
            for reply in reads:
                reply(index)
        if self._round_index is None and self._reads and self.commit >= self._first_of_term:
            self._round += 1
            self._round_index, self._round_reads, self._reads = self.commit, self._reads, []
            self._round_acks = set()
            self._heartbeat_due_s = 0.0  # sends the round
            if self.is_sole_voter:
                self._go_on_reading()
