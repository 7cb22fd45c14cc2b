"""A harness that drives `RaftCore` one message at a time, with a fake clock."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from discovery.raft.core import RaftCore
from discovery.raft.membership.config import Membership, Peer, RaftTimeouts
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import AppendEntries, VoteReply

RAFT_TIMEOUTS = RaftTimeouts(heartbeat_interval_s=0.1, election_timeout_s=0.5)
CLUSTER_ID = 7


@dataclass
class FakeClock:
    now_s: float = 1000.0

    def __call__(self) -> float:
        return self.now_s


@dataclass
class CoreNode:
    """A `RaftCore` with a real WAL. Its messages are recorded instead of sent."""

    directory: Path
    id: str
    other_ids: list[str]
    clock: FakeClock
    sent_messages: list[tuple[str, Any]] = field(default_factory=list)
    applied_commands: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.directory.mkdir(exist_ok=True)
        self.wal = WriteAheadLog(self.directory)
        peers = tuple(Peer(id, f"{id}:1", 1, True, True) for id in sorted([self.id, *self.other_ids]))
        self.core = RaftCore(
            self.id,
            self.wal,
            lambda payload, _: self.applied_commands.append(payload),
            lambda id, message: self.sent_messages.append((id, message)),
            RAFT_TIMEOUTS,
            base_membership=Membership(CLUSTER_ID, peers),
            incarnation=1,
        )
        for id in self.other_ids:
            self.core.on_peer_connected(id, 1)

    def receive(self, sender: str, message: Any, *, incarnation: int = 1) -> None:
        self.core.receive(sender, incarnation, message)

    def step(self) -> None:
        """Run one loop iteration, as `Member` would."""
        self.core.step()
        self.wal.sync_now()
        self.sent_messages += self.core.outbox
        self.core.outbox.clear()

    def campaign(self) -> None:
        """Let the election timeout pass, and win the pre-vote."""
        self.clock.now_s += 2.0
        self.step()
        for id in self.other_ids[: (len(self.other_ids) + 1) // 2]:
            self.receive(id, VoteReply(self.core.term + 1, True, True))
        self.step()

    def become_leader(self) -> None:
        self.campaign()
        for id in self.other_ids:
            self.receive(id, VoteReply(self.core.term, True))
        assert self.core.is_leader
        self.step()

    def append(self, sender: str, term: int, previous: tuple[int, int], *commands: bytes, commit: int = 0) -> None:
        entries = [(term, b"\x00" + command) for command in commands]
        self.receive(sender, AppendEntries(term, *previous, commit, entries))

    def take_sent(self, kind: type) -> list[Any]:
        messages = [message for _, message in self.sent_messages if isinstance(message, kind)]
        self.sent_messages.clear()
        return messages

    @property
    def log(self) -> list[tuple[int, bytes]]:
        return [(term, command[1:]) for command, _, term in self.wal.entries[1:] if command[0] != 1]
