"""Decide when the problems of appliances are published, and silence those of their planned restarts.

An outage must be a delivered alert within 30 s, and an ordinary failover must not be one. A failed write probe, the end
of a single member's heartbeat and the election of a controller each take up to about 12 s, so the grace period after
them is short. The loss of a replicated primary is known after 3 s, which leaves more time for its failover.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from controller.model.resources import Appliance, ApplianceStatus
from controller.state.desired import DesiredState
from controller.state.resources.observed import ObservedMember
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from hostd.problems import publish_problems
from hostd.silences import put_silence
from hostd.tables import PROBLEMS, SILENCES
from hostd.types.conditions import Condition, Silence, restart_cause

OUTAGE_GRACE_S, FAILOVER_OUTAGE_GRACE_S = 9.0, 19.0
PROBLEM_GRACE_S = 30.0
"""How long any other problem that a failover or a restart can cause must last before it is reported."""
RECOVERY_S = 7.0
"""An outage that returns within this time gets no new grace period, so that a crash loop is reported."""
ALIGNMENT_S = 4.0
"""Outages that begin within this time are published together, so that one alert can list them."""
RESTART_SILENCE_S, CREATION_SILENCE_S = 180.0, 900.0
_TRANSIENT_KINDS = (
    "database-degraded",
    "database-change-failed",
    "backup-failed",
    "backup-single-copy",
    "backup-store-down",
    "backup-test-blocked",
)


@dataclass
class _Outage:
    due_s: float
    ends_s: float = math.inf


@dataclass
class _ServerHistory:
    outages: dict[str, _Outage] = field(default_factory=dict)
    """By the subject of their condition."""
    ages: clock.AgeTracker = field(default_factory=clock.AgeTracker)
    placement: object = None
    may_be_silenced: bool = True


class ApplianceProblems:
    """The problems of all appliances during one leader term."""

    def __init__(self, store: Store, desired: DesiredState) -> None:
        self._store = store
        self._desired = desired
        self._histories: dict[str, _ServerHistory] = {}

    async def withdraw(self, name: str) -> None:
        """Remove the problems of an appliance that is deleted or unreadable."""
        self._histories.pop(name, None)
        await publish_problems(self._store, f"resources/{name}", [])

    async def publish(
        self, appliance: Appliance, members: Sequence[ObservedMember], status: ApplianceStatus, found: list[Condition]
    ) -> float:
        """Publish the problems whose grace period is over. Return the seconds until an outage is due, or infinity."""
        source, is_new = f"resources/{appliance.name}", not status.databases and not status.has_primary
        grace_s = PROBLEM_GRACE_S if is_new else OUTAGE_GRACE_S
        if appliance.name not in self._histories:
            self._histories[appliance.name] = await self._inherit(source)
        elif len(members) > 1 and all(member.role != "primary" for member in members):
            grace_s = max(grace_s, FAILOVER_OUTAGE_GRACE_S)
        history = self._histories[appliance.name]
        await self._silence_restart(history, appliance, members, is_new=is_new)
        waits_s = self._outage_waits_s(history, {item.subject for item in found if _is_outage(item)}, grace_s)
        persistent = history.ages.older_than(PROBLEM_GRACE_S, [item.kind for item in found])

        def is_due(item: Condition) -> bool:
            if _is_outage(item):
                return item.subject not in waits_s
            return item.kind in persistent or item.kind not in _TRANSIENT_KINDS

        await publish_problems(self._store, source, list(filter(is_due, found)))
        return min(waits_s.values(), default=math.inf)

    async def _inherit(self, source: str) -> _ServerHistory:
        """Continue the outages that an earlier leader has published."""
        history = _ServerHistory()
        with suppress(RecordUnreadable):
            published = await PROBLEMS.get(self._store, source) or ()
            history.outages = {item.subject: _Outage(-math.inf) for item in published if _is_outage(item)}
        return history

    def _outage_waits_s(self, history: _ServerHistory, subjects: set[str], grace_s: float) -> dict[str, float]:
        """Record the current outages, and return the rest of each grace period that is not over."""
        now_s = clock.monotonic_s()
        history.outages = outages = {key: item for key, item in history.outages.items() if item.ends_s > now_s}
        for subject in subjects - outages.keys():
            due_s = now_s + grace_s
            others_s = (item.due_s for other in self._histories.values() for item in other.outages.values())
            outages[subject] = _Outage(min([due_s, *(time_s for time_s in others_s if time_s > due_s - ALIGNMENT_S)]))
        for subject, outage in outages.items():
            outage.ends_s = math.inf if subject in subjects else min(outage.ends_s, now_s + RECOVERY_S)
        return {subject: outages[subject].due_s - now_s for subject in subjects if outages[subject].due_s > now_s}

    async def _silence_restart(
        self, history: _ServerHistory, appliance: Appliance, members: Sequence[ObservedMember], *, is_new: bool
    ) -> None:
        """Hold a silence from each deliberate start, stop, move or drain of a member until the server has recovered.

        The scheduler replaces a failed job without a change to its formation, so a crash starts no silence.
        """
        groups = {group for group, count in self._desired.counts(appliance.id).items() if count}
        move_ids = {volume.move.id for volume in self._desired.volumes_of(appliance.id).values() if volume.move}
        drained = [member for member in members if member.is_draining and len(members) > 1]
        id = f"restart-{appliance.id}"
        # A server starts when its seed has been restored, which can take longer than the first silence.
        placement = (groups, move_ids, [member.number for member in drained], appliance.seed)
        is_handing_over = any(member.role == "primary" for member in drained)
        is_changing = is_handing_over or bool(move_ids) or len(groups) != len(members) or not members
        if placement != history.placement and (history.placement is not None or (is_changing and (groups or is_new))):
            reason = f"A {appliance.provider} server is {'being created' if is_new else 'restarting'}"
            silence = Silence(id=id, reason=reason, work="restart", cause=restart_cause(appliance.id))
            await put_silence(self._store, silence, CREATION_SILENCE_S if is_new else RESTART_SILENCE_S)
            history.may_be_silenced = True
        history.placement = placement
        if history.may_be_silenced and not is_changing and all(member.is_healthy for member in members):
            await SILENCES.delete(self._store, id)
            history.may_be_silenced = False


def _is_outage(condition: Condition) -> bool:
    return condition.kind == "database-down"
