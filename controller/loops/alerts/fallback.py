"""Send an alert about a failing task of this controller if the leader has not.

The failing task may be the election, the problem monitor, the dispatcher or one of their watches. This loop therefore
runs in every controller, uses no other task, and does not write to the store. The regular alerts report its own
failure. Its state is in memory, so it sends no end after a restart, and the leader may later repeat its messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from msgspec.structs import replace

from controller import tables
from controller.loops.alerts.dispatcher import INTERVAL_S
from controller.model.alerts import Alert, AlertChannel, Problem
from controller.state.alerts.channels import AlertChannels
from controller.state.alerts.problems import from_condition
from controller.state.store import new_id
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import Supervisor
from hostd.types.conditions import Condition

FALLBACK_DELAY_S = 120.0
CHECK_INTERVAL_S = 30.0


class FallbackAlerts:
    """`conditions` returns this controller's failing tasks. Without one, the loop does no work."""

    def __init__(self, channels: AlertChannels, conditions: Callable[[], list[Condition]]) -> None:
        self._channels = channels
        self._conditions = conditions
        self._first_seen_s: dict[str, float] = {}
        self._sent: dict[str, dict[str, Problem]] = {}
        """By channel ID and problem ID, the problems whose start this loop has delivered."""

    def start(self, supervisor: Supervisor) -> None:
        loop = supervisor.loop("fallback alerts", self._check)
        supervisor.health.subscribe(lambda: loop.add_after("", INTERVAL_S))

    async def _check(self) -> float | None:
        now_s = clock.monotonic_s()
        current = {problem.id: problem for problem in map(from_condition, self._conditions())}
        self._first_seen_s = {id: self._first_seen_s.get(id, now_s) for id in current}
        overdue = {
            id: replace(current[id], started_at=clock.now_s() - (now_s - seen_s))
            for id, seen_s in self._first_seen_s.items()
            if now_s - seen_s >= FALLBACK_DELAY_S
        }
        if overdue or any(self._sent.values()):
            channels = await tables.ALERT_CHANNELS.list(self._channels.store.raw)
            self._sent = {channel.id: self._sent.get(channel.id, {}) for channel in channels.readable.values()}
            async with asyncio.TaskGroup() as group:
                for channel in channels.readable.values():
                    group.create_task(self._serve(channel, overdue))
        return CHECK_INTERVAL_S if current or any(self._sent.values()) else None

    async def _serve(self, channel: AlertChannel, overdue: dict[str, Problem]) -> None:
        sent = self._sent[channel.id]
        for id, problem in list(sent.items()):
            if id not in self._first_seen_s and await self._send(channel, "ended", problem):
                del sent[id]
        for id, problem in overdue.items():
            is_reported = id in sent or await self._was_sent_by_leader(channel, id)
            if not is_reported and await self._send(channel, "started", problem):
                sent[id] = problem

    async def _was_sent_by_leader(self, channel: AlertChannel, problem_id: str) -> bool:
        with suppress(RecordUnreadable):
            alert = await tables.ALERTS.get(self._channels.store.raw, f"{channel.id}/{problem_id}")
            return alert is not None and alert.is_delivered
        return False

    async def _send(self, channel: AlertChannel, event: Literal["started", "ended"], problem: Problem) -> bool:
        await asyncio.sleep(INTERVAL_S)
        alert = Alert(id=new_id(), event=event, problem=problem, created_at=clock.now_s())
        return (await self._channels.send(channel, alert)).is_delivered
