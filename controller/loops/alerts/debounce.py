"""Decide when a problem counts as started or ended for alerts. Performs no I/O. All times are monotonic.

An *episode* begins when a problem appears, and ends when the problem has been absent for its end delay. It is reported
if the problem is present at least `START_DELAY_S` after it began. A short interruption therefore causes no message,
and a flapping problem causes one pair.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from controller.model.alerts import Problem
from controller.state.alerts.problems import PROCESS_KINDS
from discovery.kit.notifier import Subscribers

START_DELAY_S = 30.0
END_DELAY_S = 60.0
SLOW_END_DELAY_S = 180.0
"""The end delay of problems that recur slowly, and of those that a new leader has yet to find again."""
_IMMEDIATE_KINDS = ("deploy-failed", "cron-failed")
_SLOW_KINDS = (*PROCESS_KINDS, "cron-failed")


@dataclass
class _Episode:
    began_s: float
    end_delay_s: float = END_DELAY_S
    ends_s: float = math.inf


class ProblemDebouncer:
    """The episodes of one leader term. `started` has the problems to report, by ID.

    Time advances only in `observe`, so no episode ends while its observer is failing.
    """

    def __init__(self) -> None:
        self.started: dict[str, Problem] = {}
        self.changes: Subscribers[[]] = Subscribers()
        self._episodes: dict[str, _Episode] = {}
        self._ids_by_app: dict[str, list[str]] = {}
        self._settles_s = math.inf
        self._is_settled = False
        self._early_ids: set[str] = set()

    def observe(self, problems: Mapping[str, Problem], now_s: float, app_id: str = "") -> float | None:
        """Record the current problems of an app or the cluster. Return the seconds until it must be observed again."""
        self._settles_s = min(self._settles_s, now_s + SLOW_END_DELAY_S)
        if not self._is_settled and now_s >= self._settles_s:
            self._is_settled = True
            self.changes.notify()
        due_s = math.inf if app_id or self._is_settled else self._settles_s
        for id in dict.fromkeys([*self._ids_by_app.pop(app_id, ()), *problems]):
            due_s = min(due_s, self._present(problems[id], now_s) if id in problems else self._absent(id, now_s))
            if id in self._episodes:
                self._ids_by_app.setdefault(app_id, []).append(id)
        return None if due_s == math.inf else due_s - now_s

    def _present(self, problem: Problem, now_s: float) -> float:
        episode = self._episodes.setdefault(problem.id, _Episode(now_s))
        episode.ends_s = math.inf
        episode.end_delay_s = SLOW_END_DELAY_S if problem.kind in _SLOW_KINDS else END_DELAY_S
        if problem.kind not in _IMMEDIATE_KINDS and now_s < episode.began_s + START_DELAY_S:
            return episode.began_s + START_DELAY_S
        is_new = problem.id not in self.started
        self.started[problem.id] = problem
        if is_new:
            self.changes.notify()
        return math.inf

    def _absent(self, id: str, now_s: float) -> float:
        episode = self._episodes[id]
        episode.ends_s = min(episode.ends_s, now_s + episode.end_delay_s)
        if now_s < episode.ends_s:
            return episode.ends_s
        del self._episodes[id]
        if self.started.pop(id, None) and not self._is_settled:
            self._early_ids.add(id)
        self.changes.notify()
        return math.inf

    def has_ended(self, id: str) -> bool:
        """Return whether a problem that this or an earlier leader reported is over."""
        return id not in self._episodes and (self._is_settled or id in self._early_ids)
