"""The adapter to pysyncobj. No other module imports the library or uses its private names.

pysyncobj's public API runs a whole cluster, with its own ports, encoding and journal. The store needs mutual TLS, a
synced log, and message handlers that follow the rules in `tests/discovery/raft/test_core.py`.
`core.RaftCore` therefore handles messages, membership and applying entries. The library only starts elections, advances
the leader's commit index, and deposes a leader that has lost its quorum.

The public API offers no way to divide the work like this. Each private name below has a comment that states the
incorrect behaviour that it prevents. Review all of them before changing the pinned version.
"""

from __future__ import annotations

import math
import socket
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from discovery import clock
from discovery.raft.membership.config import RaftTimeouts
from discovery.raft.storage.wal import NO_OP_COMMAND, WriteAheadLog
from discovery.raft.transport.messages import VoteRequest

# Importing pysyncobj replaces `socket.inet_ntop` in the whole process with a version that works only on Windows.
_inet_ntop = socket.inet_ntop
try:
    import pysyncobj.syncobj
    from pysyncobj import SyncObjConf
    from pysyncobj.node import Node
    from pysyncobj.transport import Transport
finally:
    socket.inet_ntop = _inet_ntop

if TYPE_CHECKING:

    class SyncObj:
        """Type stubs for the parts of the untyped library that are used. The type checker rejects all others."""

        raftCurrentTerm: int

        def __init__(self, selfNode: Node, otherNodes: list[Node], conf: SyncObjConf, *, transport: Transport) -> None:
            pass

        def doTick(self, timeToWait: float) -> None: ...
        def _SyncObj__setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...
        def _SyncObj__setState(self, newState: int) -> None: ...
        def _SyncObj__onBecomeLeader(self) -> None: ...
else:
    from pysyncobj import SyncObj

_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2

# pysyncobj reads CLOCK_MONOTONIC_RAW, which drifts from CLOCK_MONOTONIC by a quarter of a second within hours. It
# compares that clock with times that `RaftCore` records, so a leader would step down and elections would start too
# early or too late. The library has no setting for its clock.
pysyncobj.syncobj.monotonicTime = lambda: clock.monotonic_s()


@dataclass(eq=False, slots=True)
class Progress:
    """The leader's view of one incarnation of a peer. It also serves as pysyncobj's node object.

    `match_index` and `next_index` are defined in the Raft paper. `in_flight` holds the last index and the size in bytes
    of each unacknowledged message. `last_contact_s` is the monotonic time of the peer's last response.
    """

    id: str
    incarnation: int
    next_index: int
    last_contact_s: float
    match_index: int = 0
    is_connected: bool = False
    is_probing: bool = True
    needs_snapshot: bool = False
    sent_commit: int = 0
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)

    def probe(self, next_index: int) -> None:
        """Send no entries until the peer has reported where its log matches the leader's."""
        self.next_index, self.is_probing, self.sent_commit = next_index, True, 0
        self.in_flight.clear()

    def acknowledge(self, index: int) -> None:
        """Record that the peer's log matches the leader's up to `index`."""
        self.is_probing = False
        self.match_index = max(self.match_index, index)
        self.next_index = max(self.next_index, index + 1)
        while self.in_flight and self.in_flight[0][0] <= index:
            self.in_flight.popleft()


class _JournalAdapter:
    """Presents the WAL through pysyncobj's journal interface."""

    def __init__(self, wal: WriteAheadLog) -> None:
        self._wal = wal
        self.add = wal.append
        self.setCurrentTerm = wal.set_term

    def __len__(self) -> int:
        return len(self._wal.entries)

    def __getitem__(self, item: Any) -> Any:
        return self._wal.entries[item]

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing. The commit index is volatile state, which a restarted member learns from the leader."""

    def onOneSecondTimer(self) -> None:
        """Do nothing. pysyncobj's own journal persists the commit index here."""


class _ProgressField:
    """Presents one field of `Progress` as the dictionary by node that pysyncobj expects."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getitem__(self, peer: Progress) -> Any:
        return getattr(peer, self._name)

    def __setitem__(self, peer: Progress, value: Any) -> None:
        setattr(peer, self._name, value)

    def clear(self) -> None:
        """Do nothing. pysyncobj clears a dictionary only immediately before it sets every value again."""


def _private_property(name: str) -> Any:
    """Return a property that reads and writes a private attribute of `SyncObj`."""
    mangled_name = f"_SyncObj__{name}"
    return property(attrgetter(mangled_name), lambda self, value: setattr(self, mangled_name, value))


class Consensus(SyncObj):
    """One member's role, term and commit index, as maintained by pysyncobj. `core.RaftCore` is the subclass.

    pysyncobj's constructor reads every property of the object. A subclass must therefore set the attributes that its
    properties use before it calls this constructor.
    """

    # On a follower only pysyncobj's AppendEntries handler can set this, and it commits entries that it has not matched.
    commit_index: int = _private_property("raftCommitIndex")
    # The public API changes the voters through pickled log entries, and lets two changes overlap.
    voters: set[Progress] = _private_property("otherNodes")
    # pysyncobj has no pre-vote. Unless `RaftCore` controls this deadline, a reconnecting member deposes a healthy
    # leader.
    election_due_s: float = _private_property("raftElectionDeadline")
    # On a follower only pysyncobj's AppendEntries handler can set this, so the leader would never be known.
    _leader: Any = _private_property("raftLeader")

    def __init__(
        self, id: str, wal: WriteAheadLog, timeouts: RaftTimeouts, post: Callable[[str, VoteRequest], object]
    ) -> None:
        def send(node: Progress, message: dict[str, Any]) -> None:
            assert message["type"] == "request_vote", message["type"]
            post(node.id, VoteRequest(message["term"], message["last_log_index"], message["last_log_term"]))

        self.is_leader = self.is_candidate = False
        if not wal.entries:
            wal.append(NO_OP_COMMAND, 1, 0)  # pysyncobj requires a log that is never empty.
        configuration = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=timeouts.heartbeat_interval_s,
            raftMinTimeout=timeouts.election_timeout_s,
            raftMaxTimeout=2 * timeouts.election_timeout_s,
            connectionTimeout=10 * timeouts.election_timeout_s,
            leaderFallbackTimeout=timeouts.election_timeout_s,
            # Disable the library's log compaction. `Snapshotter` takes the snapshots.
            logCompactionMinEntries=sys.maxsize,
            logCompactionMinTime=math.inf,
            onStateChanged=self._state_changed,
        )
        transport = Transport(None, None, [])
        transport.send = send
        super().__init__(Node(id), [], configuration, transport=transport)
        # Restore the term while the library still has its in-memory journal, so that it is not written to disk again.
        self.set_term(max(wal.term, wal.entries[-1][2]), wal.vote)
        # pysyncobj's file journal has no checksums and does not sync entries before they are acknowledged.
        self._SyncObj__raftLog = _JournalAdapter(wal)
        self.commit_index = wal.entries[0][1]  # Only the snapshot is known to be committed.
        # Otherwise only pysyncobj's reply handler updates these two. Its replies have no term, so a delayed one could
        # commit an entry that the follower no longer has.
        self._SyncObj__raftMatchIndex = _ProgressField("match_index")
        self._SyncObj__lastResponseTime = _ProgressField("last_contact_s")

    @property
    def term(self) -> int:
        """Return the current term."""
        return self.raftCurrentTerm

    @property
    def leader_id(self) -> str:
        """Return the leader's ID, or "" if no leader is known."""
        return "" if self._leader is None else self._leader.id

    def tick(self) -> None:
        """Start an election if one is due. As the leader, advance the commit index or step down without a quorum."""
        self.doTick(0.0)

    def set_term(self, term: int, vote: str | None = None) -> None:
        """Set the current term and this member's vote in it. Both are durable when this returns."""
        # Only pysyncobj's message handlers call this, so a member would otherwise never adopt a higher term.
        self._SyncObj__setCurrentTerm(term, vote)

    def become_follower(self, leader_id: str) -> None:
        """Become a follower. `leader_id` is empty if no leader is known yet."""
        # Without this, a leader or candidate would keep its role after it has seen a higher term.
        self._SyncObj__setState(_FOLLOWER)
        if leader_id != self.leader_id:
            self._leader = Node(leader_id) if leader_id else None

    def become_leader(self) -> None:
        """Become the leader and append the term's first entry, a no-op."""
        # The public path is pysyncobj's vote handler, which counts a duplicated reply as a second vote.
        super()._SyncObj__onBecomeLeader()

    def on_step_down(self) -> None:
        """Handle the loss of leadership. The subclass overrides this."""

    # Callbacks and overrides

    def _state_changed(self, old_role: int, new_role: int) -> None:
        self.is_leader, self.is_candidate = new_role == _LEADER, new_role == _CANDIDATE
        if old_role == _LEADER:
            self.on_step_down()

    def _SyncObj__onBecomeLeader(self) -> None:
        # A sole voter is elected and commits within one tick. Without `RaftCore.become_leader`, it would commit its
        # first entry before that entry is synced.
        self.become_leader()

    def _SyncObj__connectedToAnyone(self) -> bool:
        # pysyncobj sees no connections, so it would never start an election. The pre-vote has already reached a quorum.
        return True

    def _SyncObj__sendAppendEntries(self) -> None:
        # The original would send entries a second time, in a format that peers reject and with no in-flight limit.
        pass

    def _SyncObj__applyLogEntries(self) -> None:
        # The original expects entries in its own encoding, and blocks forever on an entry that raises.
        pass
