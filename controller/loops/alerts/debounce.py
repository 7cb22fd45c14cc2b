"""Decide when a problem counts as started or ended for alerts. Performs no I/O. Durations are monotonic.

An *episode* begins when a problem appears, and ends when the problem has been absent for its end delay. It is reported
if the problem is present at least `START_DELAY_S` after it began. A short interruption therefore causes no message,
and a flapping problem causes one pair.

A problem is *muted* while a silence covers it, or one of its causes has an episode. Its start delay begins again when
that ends, so muting postpones an alert and never drops it. A database outage is not muted by its cause. It makes that
cause start at once, so that one message reports both. A node can stay down for days, so a cause does not mute an urgent
problem that appears much later.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from controller.model.alerts import Problem
from controller.state.alerts.problems import MOVE_CAUSE, OUTAGE_KINDS, PROCESS_KINDS, cause_name
from controller.state.alerts.silences import silenced_until
from discovery import clock
from discovery.kit.notifier import Subscribers
from hostd.types.conditions import Silence

START_DELAY_S = 30.0
END_DELAY_S = 60.0
SLOW_END_DELAY_S = 180.0
"""The end delay of problems that recur slowly, and of those that a new leader has yet to find again."""
DISRUPTED_RUN_DELAY_S = 150.0
"""The start delay of a cron run or backup that failed while a node was down or drained. The next one may succeed."""
MOVE_DELAY_S = 600.0
MUTED_RECHECK_S = 5.0
CONSEQUENCE_WINDOW_S = 600.0
"""An urgent problem that appears this long after its possible cause is a new incident."""
_REPEATED_RUN_KINDS = ("backup-failed", "cron-failed", "volume-backup-failed")
_SLOW_KINDS = (*PROCESS_KINDS, "cron-failed")


@dataclass
class _Episode:
    problem: Problem
    appeared_s: float
    began_s: float
    """When its start delay last began."""
    is_disrupted: bool = False
    end_delay_s: float = END_DELAY_S
    ends_s: float = math.inf

    @property
    def is_present(self) -> bool:
        return self.ends_s == math.inf

    @property
    def start_delay_s(self) -> float:
        kind, causes = self.problem.kind, self.problem.causes or ()
        if kind in (*OUTAGE_KINDS, "deploy-failed"):  # The resource manager has already waited for a failover.
            return 0.0
        if kind in _REPEATED_RUN_KINDS and self.is_disrupted:
            return DISRUPTED_RUN_DELAY_S
        if kind == "cron-failed":  # A run can fail before the outage of its database is known.
            return START_DELAY_S if causes else 0.0
        return MOVE_DELAY_S if MOVE_CAUSE in causes else START_DELAY_S

    def is_muted_by(self, cause: _Episode) -> bool:
        is_urgent = self.problem.severity == "critical" or self.problem.kind == "app-waiting"
        is_new_incident = is_urgent and self.appeared_s > cause.appeared_s + CONSEQUENCE_WINDOW_S
        return self.problem.kind not in OUTAGE_KINDS and not is_new_incident


class ProblemDebouncer:
    """The episodes of one leader term. `started` has the problems to report, by ID.

    Time advances only in `observe`, so no episode ends while its observer is failing.
    """

    def __init__(self, silences: Callable[[], Collection[Silence]] = tuple) -> None:
        self._silences = silences
        self._causes: dict[str, _Episode] = {}
        """By problem ID, the episodes that can explain other problems."""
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
        episode = self._episodes.setdefault(problem.id, _Episode(problem, appeared_s=now_s, began_s=now_s))
        episode.problem, episode.ends_s = problem, math.inf
        episode.end_delay_s = SLOW_END_DELAY_S if problem.kind in _SLOW_KINDS else END_DELAY_S
        if cause_name(problem):
            self._causes[problem.id] = episode
        if problem.id in self.started:
            self._start(problem)
            return math.inf
        causes = self._causes_of(problem)
        if self._is_silenced(problem) or any(map(episode.is_muted_by, causes)):
            # The end of a silence can be seen just before the end of the problem that it covered.
            episode.began_s, episode.is_disrupted = now_s + MUTED_RECHECK_S + 1, True
            return now_s + MUTED_RECHECK_S
        episode.is_disrupted |= self._is_node_away()
        if now_s < episode.began_s + episode.start_delay_s:
            return episode.began_s + episode.start_delay_s
        for cause in causes:
            if cause.is_present and not self._is_silenced(cause.problem):
                self._start(cause.problem)
        self._start(problem)
        return math.inf

    def _start(self, problem: Problem) -> None:
        before = self.started.get(problem.id)
        self.started[problem.id] = problem
        if before is None or before.started_at != problem.started_at:
            self.changes.notify()

    def _is_silenced(self, problem: Problem) -> bool:
        return bool(silenced_until(self._silences(), problem, clock.now_s()))

    def _is_node_away(self) -> bool:
        is_down = any(episode.problem.node for episode in self._causes.values())
        return is_down or any(silence.work == "drain" for silence in self._silences())

    def _causes_of(self, problem: Problem) -> list[_Episode]:
        names = set(problem.causes or ()) - {cause_name(problem)}
        return [episode for episode in self._causes.values() if cause_name(episode.problem) in names]

    def consequences(self, cause: Problem) -> list[Problem]:
        """Return the current problems that `cause` explains, beginning with database outages."""
        if not (name := cause_name(cause)):
            return []
        current = (episode.problem for episode in self._episodes.values() if episode.is_present)
        explained = [item for item in current if name in (item.causes or ()) and cause_name(item) != name]
        return sorted(explained, key=lambda problem: problem.kind not in OUTAGE_KINDS)

    def is_present(self, id: str) -> bool:
        """Return whether a problem was found when it was last observed."""
        return id in self._episodes and self._episodes[id].is_present

    def _absent(self, id: str, now_s: float) -> float:
        episode = self._episodes[id]
        episode.ends_s = min(episode.ends_s, now_s + episode.end_delay_s)
        if now_s < episode.ends_s:
            return episode.ends_s
        del self._episodes[id]
        self._causes.pop(id, None)
        if self.started.pop(id, None) and not self._is_settled:
            self._early_ids.add(id)
        self.changes.notify()
        return math.inf

    def has_ended(self, id: str) -> bool:
        """Return whether a problem that this or an earlier leader reported is over."""
        return id not in self._episodes and (self._is_settled or id in self._early_ids)
