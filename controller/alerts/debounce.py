"""Decide when a problem counts as started or ended for alerts. Performs no I/O. All times are monotonic.

An *episode* begins when a problem appears, and ends when the problem has been absent for its end delay. It is reported
if the problem is present at least `START_DELAY_S` after it began. A short interruption therefore causes no message,
and a flapping problem causes one pair.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from controller.alerts.problems import PROCESS_KINDS
from controller.model.alerts import Problem

START_DELAY_S = 30.0
END_DELAY_S = 60.0
SLOW_END_DELAY_S = 180.0
"""The end delay of problems that recur slowly, and of those that a new leader has yet to find again."""
_IMMEDIATE_KINDS = ("deploy-failed", "cron-failed")
_SLOW_KINDS = (*PROCESS_KINDS, "cron-failed")


@dataclass
class _Episode:
    began_s: float
    ends_s: float = 0.0


class ProblemDebouncer:
    """The episodes of one leader term. `started` has the problems to report, by ID."""

    def __init__(self) -> None:
        self.started: dict[str, Problem] = {}
        self._episodes: dict[str, _Episode] = {}
        self._first_observed_s: float | None = None
        self._is_settled = False
        self._early_ids: set[str] = set()

    def observe(self, problems: Mapping[str, Problem], now_s: float) -> None:
        """Record the problems that exist now. Call this regularly, because time advances only here."""
        if self._first_observed_s is None:
            self._first_observed_s = now_s
        self._is_settled = now_s - self._first_observed_s >= SLOW_END_DELAY_S
        for id, problem in problems.items():
            episode = self._episodes.setdefault(id, _Episode(now_s))
            episode.ends_s = now_s + (SLOW_END_DELAY_S if problem.kind in _SLOW_KINDS else END_DELAY_S)
            if problem.kind in _IMMEDIATE_KINDS or now_s - episode.began_s >= START_DELAY_S:
                self.started[id] = problem
        for id in [id for id, episode in self._episodes.items() if episode.ends_s < now_s]:
            del self._episodes[id]
            if self.started.pop(id, None) and not self._is_settled:
                self._early_ids.add(id)

    def has_ended(self, id: str) -> bool:
        """Return whether a problem that this or an earlier leader reported is over."""
        return id not in self._episodes and (self._is_settled or id in self._early_ids)
