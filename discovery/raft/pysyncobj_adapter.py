"""The fence around pysyncobj: the only file that knows the library and its private names, each with its reason.

Its public API runs a whole cluster by itself: it pickles commands, opens ports, trusts whoever connects, and shows what
it knows of other members without letting anybody correct it. Nearly each of its answers to a message has a defect that
`tests/discovery/raft/test_core.py` shows. So `core.Core` has the messages, the log, the membership and the applying.
The library decides when a member becomes a candidate and a leader, which entries a majority has confirmed, and when a
leader without a majority steps down.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NoReturn

from discovery.raft.membership.config import Timing
from discovery.raft.progress import Progress
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import VoteRequest
from discovery.wire import clock

# The library imports `cryptography` for a password scheme that we do not use: 7 MiB in every node. It can do without,
# so for the time of the import there is none. It also puts its own inet_pton and inet_ntop (for Windows, and wrong for
# bytes) into `socket`, for everybody.
_fernet = sys.modules.get("cryptography.fernet")
_inet = socket.inet_pton, socket.inet_ntop
sys.modules["cryptography.fernet"] = None  # type: ignore[assignment]
try:
    import pysyncobj.syncobj
    from pysyncobj import SyncObjConf
    from pysyncobj.node import Node
    from pysyncobj.transport import Transport
finally:
    socket.inet_pton, socket.inet_ntop = _inet
    del sys.modules["cryptography.fernet"]
    if _fernet is not None:
        sys.modules["cryptography.fernet"] = _fernet

if TYPE_CHECKING:

    class SyncObj:
        """What is called of the untyped library; the type checker rejects everything else."""

        def __init__(self, selfNode: Node, otherNodes: list[Node], conf: SyncObjConf, *, transport: Transport) -> None:
            pass

        def doTick(self, timeToWait: float) -> None: ...
        def _SyncObj__setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...
        def _SyncObj__setState(self, newState: int) -> None: ...
        def _SyncObj__onBecomeLeader(self) -> None: ...
else:
    from pysyncobj import SyncObj

_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2


class _NoPickle:
    """Stands where pysyncobj has pickle: nothing from the network or the disk is ever unpickled."""

    @staticmethod
    def refuse(*_: object, **__: object) -> NoReturn:
        raise AssertionError("pysyncobj tried to use pickle")

    dumps = loads = dump = load = refuse


class _Log:
    """Our journal under the names that the library calls."""

    def __init__(self, journal: WriteAheadLog) -> None:
        self._journal = journal
        self.add = journal.append
        self.setCurrentTerm = journal.set_term

    def __len__(self) -> int:
        return len(self._journal.entries)

    def __getitem__(self, item: Any) -> Any:
        return self._journal.entries[item]

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.vote

    def getRaftCommitIndex(self) -> int:
        """Return what is certainly committed: the snapshot before the log. A leader tells the rest."""
        return self._journal.entries[0][1]

    def setRaftCommitIndex(self, index: int) -> None:
        """Store nothing: see `getRaftCommitIndex`."""

    def onOneSecondTimer(self) -> None:
        """Do nothing: the library's own journal stores its commit index here."""


class _Column:
    """One of the library's tables by member, kept in the members' `Progress`, so that nothing of a former one stays."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getitem__(self, member: Progress) -> Any:
        return getattr(member, self._name)

    def __setitem__(self, member: Progress, value: Any) -> None:
        setattr(member, self._name, value)

    def clear(self) -> None:
        """Do nothing: the library clears a table only to fill it again."""


# Its own clock is CLOCK_MONOTONIC_RAW, which differs from ours by a quarter of a second after some hours, so their
# deadlines cannot be compared.
pysyncobj.syncobj.monotonicTime = lambda: clock.monotonic_s()
pysyncobj.syncobj.pickle = _NoPickle
# The constructor makes a journal from the name of a file; we pass our journal as the name.
pysyncobj.syncobj.createJournal = _Log


def _private(name: str) -> Any:
    """Return a property for a private attribute of the library."""
    mangled = f"_SyncObj__{name}"
    return property(attrgetter(mangled), lambda self, value: setattr(self, mangled, value))


def _nothing(_: object) -> None:
    pass


class Consensus(SyncObj):
    """Who leads and what is committed, as one member knows it; `core.Core` extends it."""

    # Read-only in the public API; `Core` sets it when it gets entries or a snapshot.
    commit: int = _private("raftCommitIndex")
    # Changed by `set_term` only; the public property costs a call, and this is read for every entry.
    term: int = _private("raftCurrentTerm")
    # The public API changes the voters by pickled log entries, and does not prevent two changes at once.
    voters: set[Progress] = _private("otherNodes")
    # Not in the public API: when this member stands for election unless it hears from a leader.
    election_due_s: float = _private("raftElectionDeadline")
    # `_getLeader` is read-only.
    _leader: Any = _private("raftLeader")

    def __init__(self, id: str, journal: WriteAheadLog, timing: Timing, post: Callable[[str, VoteRequest], object]) -> None:
        def send(node: Progress, message: dict[str, Any]) -> None:
            assert message["type"] == "request_vote", message["type"]
            post(node.id, VoteRequest(message["term"], message["last_log_index"], message["last_log_term"]))

        self.is_leader = self.is_candidate = False
        configuration = SyncObjConf(
            autoTick=False,
            journalFile=journal,
            appendEntriesPeriod=timing.heartbeat_s,
            raftMinTimeout=timing.election_s,
            raftMaxTimeout=2 * timing.election_s,
            connectionTimeout=10 * timing.election_s,
            leaderFallbackTimeout=timing.election_s,
            onStateChanged=self._state_changed,
        )
        transport = Transport(None, None, [])
        transport.send = send
        super().__init__(Node(id), [], configuration, transport=transport)
        # What followers have confirmed, and when they answered: read-only in the public API (`getStatus`).
        self._SyncObj__raftMatchIndex = _Column("match")
        self._SyncObj__raftNextIndex = _Column("next")
        self._SyncObj__lastResponseTime = _Column("heard_s")
        # Every tick would make a system call to poll the library's sockets, and it has none.
        self._poller = SimpleNamespace(poll=_nothing)

    def __dir__(self) -> list[str]:
        """Return nothing: the constructor would read every property too early, in search of replicated methods."""
        return []

    @property
    def leader_id(self) -> str:
        """Return the leader's id; empty: none is known."""
        return "" if self._leader is None else self._leader.id

    def tick(self) -> None:
        """Stand for election if that is due; as a leader, commit what a majority has, or step down without one."""
        self.doTick(0.0)

    def set_term(self, term: int, vote: str | None = None) -> None:
        """Begin a term, or vote in it; on disk when this returns. In public only the library's messages do it."""
        self._SyncObj__setCurrentTerm(term, vote)

    def become_follower(self, leader_id: str) -> None:
        """Follow a leader; empty: none is known yet. In public only the library's messages do it."""
        self._SyncObj__setState(_FOLLOWER)
        if leader_id != self.leader_id:
            self._leader = Node(leader_id) if leader_id else None

    def become_leader(self) -> None:
        """Become the leader, with a first entry in the log. In public only the library's count of votes does it."""
        super()._SyncObj__onBecomeLeader()

    def on_step_down(self) -> None:
        """Called when this member leads no longer."""

    # What the library calls by itself

    def _state_changed(self, old: int, new: int) -> None:
        self.is_leader, self.is_candidate = new == _LEADER, new == _CANDIDATE
        if old == _LEADER:
            self.on_step_down()

    def _SyncObj__onBecomeLeader(self) -> None:
        """Let `Core` prepare for it: the only voter is elected within the tick."""
        self.become_leader()

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Return true: `Core` has asked the others already."""
        return True

    # Switched off, for `Core` does it: this one sends pickles, without a limit on what is in flight.
    _SyncObj__sendAppendEntries = _nothing
    # This one unpickles commands, hangs for ever on one that raises, and applies a long log without a pause.
    _SyncObj__applyLogEntries = _nothing
    # This one drops everything from the log that is newer than its snapshot.
    _SyncObj__tryLogCompaction = _nothing
    # This one looks into the queue of the library's own commands, which is always empty.
    _checkCommandsToApply = _nothing
