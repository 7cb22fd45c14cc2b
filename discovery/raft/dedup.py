"""The ids of recent commands, so that one that is in the log twice is applied once.

A proposer that does not know what became of its command sends it again under the same id. No clock takes part: a
command has the log index that its proposer had applied (`after`), and an entry more than `WINDOW` behind that is void
on every member. Ids are kept for `WINDOW` entries, so a second entry with the same id is either recognised or void.
Pure, the same on all members, and part of the snapshot; `machine` is the caller.
"""

from __future__ import annotations

from collections import deque

WINDOW = 50_000


class Requests:
    """The ids of the last `WINDOW` entries, oldest first."""

    def __init__(self, done: list[tuple[int, int]]) -> None:
        self._order = deque(done)
        self._ids = {id for _, id in done}

    def is_void(self, after: int, index: int) -> bool:
        """Return whether an entry comes too late for its command to be applied."""
        return bool(after) and index - after > WINDOW

    def is_done(self, id: int) -> bool:
        return id in self._ids

    def add(self, id: int, index: int) -> None:
        """Remember a command, and drop those that no entry can repeat any more."""
        self._ids.add(id)
        self._order.append((index, id))
        while self._order[0][0] < index - WINDOW:
            self._ids.discard(self._order.popleft()[1])

    def image(self) -> list[tuple[int, int]]:
        """Return all as data, (index, id)."""
        return list(self._order)
