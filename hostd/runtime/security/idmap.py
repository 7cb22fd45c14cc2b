"""Whose ids the jobs have: each job's own range of 65536 unprivileged ids of the host, root of the job among them.

Pure: it hands out ranges and takes them back. Called by `launch` and `hostd.jobs.recovery`.

Source: user_namespaces(7); systemd's UIDS-GIDS.md for the range of containers.
"""

from __future__ import annotations

from hostd.admission import RANGE_IDS
from hostd.errors import HostFull

LOW, HIGH = 524288, 1879048191
_COUNT = (HIGH + 1 - LOW) // RANGE_IDS


class Ranges:
    """Who has which range. The lowest free one goes first: its user namespace is likely to be there already."""

    def __init__(self, start: int = 0) -> None:
        """Begin at range number `start` (any number), so that two nodes on one machine seldom meet."""
        self._start = start
        self._base_of: dict[str, int] = {}

    def take(self, job_id: str) -> int:
        """Return the first id of the job's range; the same one if it has a range already. Raises `HostFull`."""
        if (base := self._base_of.get(job_id)) is not None:
            return base
        taken = set(self._base_of.values())
        for index in range(_COUNT):
            base = LOW + (self._start + index) % _COUNT * RANGE_IDS
            if base not in taken:
                self.hold(job_id, base)
                return base
        raise HostFull("every range of user ids is in use", hint="stop jobs")

    def hold(self, job_id: str, base: int) -> None:
        """Note that a job has this range, from before a restart; 0 is no range."""
        if base:
            self._base_of[job_id] = base

    def give_back(self, job_id: str) -> None:
        """Free the job's range; none is fine. Nothing of the job may be left."""
        self._base_of.pop(job_id, None)
