"""Keep the list of current problems in the store. The leader writes it, and every controller reads it."""

from __future__ import annotations

import asyncio
import logging

import msgspec
from msgspec.structs import replace

from controller.alerts import problems
from controller.alerts.debounce import ProblemDebouncer
from controller.alerts.nodes import NodeChecker
from controller.model.alerts import Problem
from controller.model.ci import Delivery, DeliveryQueue
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from controller.state.store import ControllerStore, encode, event_put
from discovery.types import Delete, Put
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.diagnosis import decode_conditions
from hostd.types import PROBLEMS_PREFIX, Condition

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
_NO_LEADER = Condition(
    "leader",
    "No controller is the leader, so no jobs are scheduled and this list is not updated.",
    "An election takes up to 15 s. If this persists, run `hostd doctor` on a node.",
)


async def current_problems(store: ControllerStore) -> list[Problem]:
    """Return all problems: the critical ones first, and then the newest. Raises `Unavailable` without a quorum."""
    found = await store.list_of(keyspace.CURRENT_PROBLEMS_PREFIX, Problem)
    if await store.raw.get(keyspace.LEADER_KEY) is None:
        found.append(replace(problems.from_condition(_NO_LEADER), started_at=clock.now_s()))
    return sorted(found, key=lambda problem: (problem.severity != "critical", -problem.started_at))


class ProblemMonitor:
    """Collects the problems during one leader term. It recomputes them only after one of their sources has changed."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, controller_id: str) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._nodes = NodeChecker(store, hosts, controller_id)
        self._conditions: dict[str, list[Condition]] = {}
        self._deliveries: dict[str, Delivery] = {}
        self._loading_prefixes = {PROBLEMS_PREFIX, keyspace.WEBHOOK_QUEUES_PREFIX}
        self._change_count = 0
        self.debouncer = ProblemDebouncer()

    async def run(self) -> None:
        """Publish every change until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._nodes.run(), name="node checks")
            for prefix in self._loading_prefixes:
                group.create_task(self._watch(prefix), name=f"watch {prefix}")
            published: dict[str, Problem] = {}
            published_sources: object = None
            while True:
                await asyncio.sleep(INTERVAL_S)
                if self._loading_prefixes or not self._desired.is_current or self._nodes.findings is None:
                    continue
                job_version = self._hosts.notifier.version if published else 0
                sources = (self._change_count, self._desired.notifier.version, job_version, self._nodes.findings)
                try:
                    if sources != published_sources:
                        published, published_sources = await self._publish(self._collect()), sources
                    self.debouncer.observe(published, clock.monotonic_s())
                except ServiceError as error:
                    log.warning("failed to publish the problems: %s", error.message)
                    published_sources = None

    async def _watch(self, prefix: str) -> None:
        async for event in self._store.raw.watch(prefix):
            self._change_count += 1
            if event.is_current:
                self._loading_prefixes.discard(prefix)
            elif prefix != PROBLEMS_PREFIX:
                self._track_deliveries(event.key.removeprefix(prefix), event.value or b"{}")
            elif event.value is None:
                self._conditions.pop(event.key, None)
            else:
                self._conditions[event.key] = decode_conditions(event.key, event.value)

    def _track_deliveries(self, app_id: str, value: bytes) -> None:
        self._deliveries.pop(app_id, None)
        for delivery in msgspec.json.decode(value, type=DeliveryQueue).deliveries:
            if delivery.action == "deploy" and delivery.state in ("deployed", "released", "failed"):
                self._deliveries[app_id] = delivery

    def _collect(self) -> dict[str, Problem]:
        desired = self._desired
        failed_jobs = [job for job in self._hosts.jobs() if job.status in ("crashed", "failed")]
        stored = [condition for key in sorted(self._conditions) for condition in self._conditions[key]]
        return problems.merge_by_id(
            [
                *problems.from_conditions([*(self._nodes.findings or ()), *stored], desired.apps, failed_jobs),
                *problems.failed_deploys(desired.apps, desired.deployments.values(), self._deliveries, failed_jobs),
                *problems.failed_runs(desired.apps, desired.schedules.values()),
            ]
        )

    async def _publish(self, found: dict[str, Problem]) -> dict[str, Problem]:
        """Store the differences with their events, and return the problems with their start times."""
        prefix, now_s = keyspace.CURRENT_PROBLEMS_PREFIX, clock.now_s()
        before = {problem.id: problem for problem in await self._store.list_of(prefix, Problem)}
        after = {
            id: replace(item, started_at=before[id].started_at if id in before else now_s) for id, item in found.items()
        }
        for id, problem in after.items():
            if problem != before.get(id):
                event = event_put("problem", problem.app_id, id, {"kind": problem.kind})
                await self._store.raw.txn([], [Put(prefix + id, encode(problem)), event])
        for id in before.keys() - after.keys():
            event = event_put("problem_deleted", before[id].app_id, id, {"kind": before[id].kind})
            await self._store.raw.txn([], [Delete(prefix + id), event])
        return after
