"""Send each channel one message when a problem starts and one when it ends. Runs in the controller leader.

For each channel and problem, the store holds one `Alert`, which advances from "started" to "started and delivered" to
"ended", and is deleted once that is delivered. An alert is stored before it is sent, so a new leader continues where
the last one stopped. If a leader stops between a delivery and its record, the message is repeated with the same ID.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter

import msgspec
from msgspec.structs import replace

from controller.alerts.channels import AlertChannels, alerts_prefix, failure_condition
from controller.alerts.debounce import ProblemDebouncer
from controller.alerts.problems import from_condition
from controller.model.alerts import Alert, AlertChannel
from controller.state import keyspace
from controller.state.store import encode, event_put, new_id
from discovery.types import Delete, Put
from discovery.wire import clock
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""The pause between messages to one channel. Slack accepts one message per second."""
RETRY_DELAYS_S = (5.0, 15.0, 30.0, 60.0, 120.0)
BACKLOG_MAX = 200
"""Above this number of alerts, a channel drops the undelivered starts of problems that have ended."""


class AlertDispatcher:
    """Runs one independent worker for each channel."""

    def __init__(self, channels: AlertChannels, debouncer: ProblemDebouncer) -> None:
        self._channels = channels
        self._debouncer = debouncer

    async def run(self) -> None:
        """Deliver alerts until cancelled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            async for event in self._channels.store.raw.watch(keyspace.ALERT_CHANNELS_PREFIX):
                if task := tasks.pop(event.key, None):
                    task.cancel()
                if event.value is not None:
                    channel = msgspec.json.decode(event.value, type=AlertChannel)
                    worker = _ChannelWorker(self._channels, self._debouncer, channel, event.revision)
                    tasks[event.key] = group.create_task(worker.run(), name=f"alert channel {channel.name}")


class _ChannelWorker:
    def __init__(
        self, channels: AlertChannels, debouncer: ProblemDebouncer, channel: AlertChannel, revision: int
    ) -> None:
        self._channels = channels
        self._debouncer = debouncer
        self._channel = channel
        self._revision = revision
        self._prefix = alerts_prefix(channel)
        self._own_problem_id = from_condition(failure_condition(channel.name, "")).id
        self._alerts: dict[str, Alert] = {}
        self._failure_counts: Counter[str] = Counter()
        self._retry_delays_s = iter(RETRY_DELAYS_S)
        self._next_attempt_s = 0.0
        self._last_delivered: Alert | None = None

    async def run(self) -> None:
        while True:
            try:
                self._alerts = {
                    item.problem.id: item for item in await self._channels.store.list_of(self._prefix, Alert)
                }
                if self._last_delivered and self._last_delivered in self._alerts.values():
                    await self._record_delivery(self._last_delivered)  # The store failed just after the delivery.
                while True:
                    await self._advance()
                    await self._deliver_next()
                    await asyncio.sleep(INTERVAL_S)
            except ServiceError as error:
                log.warning("failed to update the alerts of channel %s: %s", self._channel.name, error.message)
                await asyncio.sleep(INTERVAL_S)

    async def _advance(self) -> None:
        for id, problem in list(self._debouncer.started.items()):
            if id not in self._alerts and id != self._own_problem_id:
                await self._save(id, Alert(id=new_id(), event="started", problem=problem, created_at=clock.now_s()))
        for id, alert in list(self._alerts.items()):
            if alert.event == "started" and self._debouncer.has_ended(id):
                if alert.is_delivered:
                    await self._save(
                        id, Alert(id=new_id(), event="ended", problem=alert.problem, created_at=clock.now_s())
                    )
                elif len(self._alerts) > BACKLOG_MAX:
                    await self._save(id, None)

    async def _deliver_next(self) -> None:
        pending = [alert for alert in self._alerts.values() if not alert.is_delivered]
        if not pending or clock.monotonic_s() < self._next_attempt_s:
            return
        # A message that the receiver keeps refusing must not block the others.
        alert = min(
            pending, key=lambda item: (self._failure_counts[item.problem.id], item.problem.severity != "critical")
        )
        result = await self._channels.send(self._channel, alert)
        if result.is_delivered:
            self._last_delivered, self._retry_delays_s = alert, iter(RETRY_DELAYS_S)
            await self._record_delivery(alert)
        else:
            log.warning("delivery to alert channel %s failed: %s", self._channel.name, result.error)
            self._failure_counts[alert.problem.id] += 1
            self._next_attempt_s = clock.monotonic_s() + next(self._retry_delays_s, RETRY_DELAYS_S[-1])
        await self._channels.record_health(self._channel, self._revision, result.error)

    async def _record_delivery(self, alert: Alert) -> None:
        await self._save(alert.problem.id, replace(alert, is_delivered=True) if alert.event == "started" else None)

    async def _save(self, problem_id: str, alert: Alert | None) -> None:
        key, event = self._prefix + problem_id, event_put("alert_channel", "", self._channel.name)
        await self._channels.write(
            self._channel, self._revision, Put(key, encode(alert)) if alert else Delete(key), event
        )
        del self._failure_counts[problem_id]
        if alert:
            self._alerts[problem_id] = alert
        else:
            del self._alerts[problem_id]
