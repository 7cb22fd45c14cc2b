"""How far another member is, as the leader knows it."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field


@dataclass(eq=False, slots=True)
class Progress:
    """The leader's view of one incarnation of a peer. It also serves as pysyncobj's node object.

    `match` and `next` are the paper's matchIndex and nextIndex. `in_flight` holds the last index and the size in bytes
    of each unacknowledged message. `last_contact_s` is the monotonic time of the peer's last response.
    """

    id: str
    incarnation: int
    next: int
    last_contact_s: float
    match: int = 0
    is_connected: bool = False
    is_probing: bool = True
    needs_snapshot: bool = False
    sent_commit: int = 0
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)

    def probe(self, next: int) -> None:
        """Send no entries until the peer has reported where its log matches the leader's."""
        self.next, self.is_probing, self.sent_commit = next, True, 0
        self.in_flight.clear()

    def acknowledge(self, index: int) -> None:
        """Record that the peer's log matches the leader's up to `index`."""
        self.is_probing = False
        self.match = max(self.match, index)
        self.next = max(self.next, index + 1)
        while self.in_flight and self.in_flight[0][0] <= index:
            self.in_flight.popleft()
