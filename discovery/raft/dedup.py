"""The ids of recent commands, so that one that is in the log twice is applied once.

A proposer that does not know what became of its command sends it again under the same id. No clock takes part: a
command has the log index that its proposer had applied (`after`), and an entry more than `WINDOW` behind that is void
on every member. Ids are kept for `WINDOW` entries, so a second entry with the same id is either recognised or void.
Pure, the same on all members, and part of the snapshot; `machine` is the caller.
"""

from __future__ import annotations

from collections import deque

DEDUP_WINDOW_ENTRIES = 50_000


class DedupWindow:
    """The IDs of the commands in the last `DEDUP_WINDOW_ENTRIES` log entries, used to apply each command only once.

    A proposer that does not know the outcome of a command resubmits it with the same ID, so the log can contain it
    twice. Each command carries the index that its proposer had applied when it created the command. An entry that is
    more than the window past that index is *expired* and is not applied.

    Invariant: a second entry with the same ID is either within the window of the first, and recognized as a duplicate,
    or expired. The decision depends only on the log, so all members agree. Snapshots include the window.
    """

    def __init__(self, entries: list[tuple[int, int]]) -> None:
        self._order = deque(entries)
        self._ids = {id for _, id in entries}

    def is_expired(self, proposer_index: int, index: int) -> bool:
        """Return whether the entry at `index` is too far past `proposer_index` to be applied."""
        return bool(proposer_index) and index - proposer_index > DEDUP_WINDOW_ENTRIES

    def is_duplicate(self, id: int) -> bool:
        return id in self._ids

    def add(self, id: int, index: int) -> None:
        """Record an applied command, and drop the IDs that have left the window."""
        self._ids.add(id)
        self._order.append((index, id))
        while self._order[0][0] < index - DEDUP_WINDOW_ENTRIES:
            self._ids.discard(self._order.popleft()[1])

    def entries(self) -> list[tuple[int, int]]:
        """Return the (index, ID) pairs, oldest first."""
        return list(self._order)
