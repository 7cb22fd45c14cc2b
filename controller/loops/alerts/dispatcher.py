"""Send each channel one message when a problem starts and one when it ends. Runs in the controller leader.

For each channel and problem, the store holds one `Alert`, which advances from "started" to "started and delivered" to
"ended", and is deleted once that is delivered. An alert is stored before it is sent, so a new leader continues where
the last one stopped. If a leader stops between a delivery and its record, the message is repeated with the same ID.

Tenants take turns, so that one with many problems delays the next message of another by only one of its own.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.loops.alerts.debounce import ProblemDebouncer
from controller.model.alerts import Alert, AlertChannel, Problem
from controller.state.alerts.channels import CHANNELS_MAX, AlertChannels, failure_condition
from controller.state.alerts.problems import OUTAGE_KINDS, from_condition
from controller.state.store import new_id
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""The pause between messages to one channel. Slack accepts one message per second."""
RETRY_DELAYS_S = (5.0, 15.0, 30.0, 60.0, 120.0)
BACKLOG_MAX = 200
"""Above this number of a tenant's alerts, a channel drops the undelivered starts of problems that have ended."""
TENANT_WRITES_MAX = 20
"""How many of a tenant's alerts are stored between two deliveries."""
INHERITED_RECHECK_S = 30.0
CONSEQUENCES_MAX = 20


class AlertDispatcher:
    """Serves each channel independently."""

    def __init__(
        self, channels: AlertChannels, debouncer: ProblemDebouncer, tenant_of: Callable[[Problem], str]
    ) -> None:
        self._channels = channels
        self._debouncer = debouncer
        self._tenant_of = tenant_of
        self._outboxes: dict[str, _Outbox] = {}

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Deliver alerts until the supervisor ends."""
        stored = informers.of(tables.ALERT_CHANNELS)
        queue = supervisor.queue("alerts", lambda name: self._serve(name, stored.get(name)), concurrency=CHANNELS_MAX)

        def wake_all() -> None:
            for name in stored.readable:
                queue.add_after(name, INTERVAL_S)

        stored.subscribe(queue.add)
        self._debouncer.changes.add(supervisor, wake_all)

    async def _serve(self, name: str, channel: AlertChannel | None) -> float | None:
        if channel is None:
            self._outboxes.pop(name, None)
            return None
        if name not in self._outboxes or self._outboxes[name].channel != channel:
            outbox = _Outbox(self._channels, self._debouncer, self._tenant_of, channel)
            await outbox.load()
            self._outboxes[name] = outbox
        return await self._outboxes[name].serve()


class _Outbox:
    """The alerts of one channel by problem ID. Only the leader writes them, so they are read once per term."""

    def __init__(
        self,
        channels: AlertChannels,
        debouncer: ProblemDebouncer,
        tenant_of: Callable[[Problem], str],
        channel: AlertChannel,
    ) -> None:
        self.channel = channel
        self._channels = channels
        self._debouncer = debouncer
        self._tenant_of = tenant_of
        self._own_problem_id = from_condition(failure_condition(channel.name, "")).id
        self._alerts: dict[str, Alert] = {}
        self._listed_outages: dict[str, float] = {}
        """By problem ID, the start time of each outage that was reported in the alert of its cause."""
        self._unsaved_ids: set[str] = set()
        self._unsaved_error: str | None = None
        self._failure_counts: Counter[str] = Counter()
        self._last_turns_s: dict[str, float] = {}
        self._retry_delays_s = iter(RETRY_DELAYS_S)
        self._next_attempt_s = 0.0

    async def load(self) -> None:
        """Read the alerts. An unreadable one is replaced, and its start is sent again, if its problem is current."""
        stored = await tables.ALERTS.list(self._channels.store.raw, f"{self.channel.id}/")
        self._alerts = {alert.problem.id: alert for alert in stored.readable.values()}

    async def serve(self) -> float | None:
        """Store new alerts and attempt at most one delivery. Return the seconds until there is more to do."""
        delay_s = await self._advance()
        await self._save()
        pending = [alert for alert in self._alerts.values() if not alert.is_delivered]
        if not pending:
            return delay_s
        if clock.monotonic_s() >= self._next_attempt_s:
            await self._deliver(min(pending, key=self._rank))
            await self._save()
        return min(delay_s or RETRY_DELAYS_S[-1], self._next_attempt_s - clock.monotonic_s())

    async def _advance(self) -> float | None:
        backlogs = Counter(self._tenant_of(alert.problem) for alert in self._alerts.values())
        write_counts: Counter[str] = Counter()
        delay_s = None
        starts = [item for id, item in self._debouncer.started.items() if id not in self._alerts]
        starts.sort(key=lambda item: (not item.node, item.kind not in OUTAGE_KINDS))  # A cause lists its consequences.
        ends = [
            alert.problem
            for id, alert in self._alerts.items()
            if alert.event == "started" and self._debouncer.has_ended(id)
        ]
        for problem in (*starts, *ends):
            tenant, alert = self._tenant_of(problem), self._alerts.get(problem.id)
            if problem.id == self._own_problem_id or write_counts[tenant] == TENANT_WRITES_MAX:
                continue
            if alert is None:
                if self._is_reported_as_consequence(problem):
                    continue
                self._set(problem.id, self._start_alert(problem))
            elif not alert.is_delivered:
                if backlogs[tenant] <= BACKLOG_MAX:
                    continue
                backlogs[tenant] -= 1
                self._set(problem.id, None)
            elif await self._channels.store.raw.get(tables.CURRENT_PROBLEMS.key(problem.id)):
                delay_s = INHERITED_RECHECK_S  # An earlier leader found it, and its source is still unknown.
                continue
            else:
                self._set(problem.id, Alert(id=new_id(), event="ended", problem=problem, created_at=clock.now_s()))
            write_counts[tenant] += 1
        return INTERVAL_S if write_counts else delay_s

    def _start_alert(self, problem: Problem) -> Alert:
        consequences = tuple(self._debouncer.consequences(problem)[:CONSEQUENCES_MAX]) or msgspec.UNSET
        return Alert(id=new_id(), event="started", problem=problem, consequences=consequences, created_at=clock.now_s())

    def _is_reported_as_consequence(self, problem: Problem) -> bool:
        """Return whether a cause's alert lists this outage. One that outlasts its cause needs its own alert."""
        if problem.kind not in OUTAGE_KINDS:
            return False
        listed = (item for alert in self._alerts.values() for item in alert.consequences or ())
        if any((item.id, item.started_at) == (problem.id, problem.started_at) for item in listed):
            self._listed_outages[problem.id] = problem.started_at
            return True
        was_listed = self._listed_outages.get(problem.id) == problem.started_at
        return was_listed and not self._debouncer.is_present(problem.id)

    def _rank(self, alert: Alert) -> tuple[float, int, bool, bool]:
        # A message that the receiver keeps refusing must not block the others.
        last_turn_s = self._last_turns_s.get(self._tenant_of(alert.problem), 0.0)
        is_outage, is_critical = alert.problem.kind in OUTAGE_KINDS, alert.problem.severity == "critical"
        return last_turn_s, self._failure_counts[alert.problem.id], not is_outage, not is_critical

    async def _deliver(self, alert: Alert) -> None:
        self._last_turns_s[self._tenant_of(alert.problem)] = clock.monotonic_s()
        self._failure_counts[alert.problem.id] += 1  # A delivery resets this.
        result = await self._channels.send(self.channel, alert)
        if result.is_delivered:
            self._set(alert.problem.id, replace(alert, is_delivered=True) if alert.event == "started" else None)
            self._retry_delays_s, delay_s = iter(RETRY_DELAYS_S), INTERVAL_S
        else:
            log.warning("delivery to alert channel %s failed: %s", self.channel.name, result.error)
            delay_s = next(self._retry_delays_s, RETRY_DELAYS_S[-1])
        self._next_attempt_s, self._unsaved_error = clock.monotonic_s() + delay_s, result.error

    def _set(self, problem_id: str, alert: Alert | None) -> None:
        self._unsaved_ids.add(problem_id)
        del self._failure_counts[problem_id]
        if alert:
            self._alerts[problem_id] = alert
        else:
            del self._alerts[problem_id]

    async def _save(self) -> None:
        for id in sorted(self._unsaved_ids):
            await self._channels.write(self.channel, tables.ALERTS, f"{self.channel.id}/{id}", self._alerts.get(id))
            self._unsaved_ids.remove(id)
        if self._unsaved_error is not None:
            await self._channels.record_health(self.channel, self._unsaved_error)
            self._unsaved_error = None
