"""Check the nodes as `hostd doctor` does, and describe them. The leader checks, and every controller reads."""

from __future__ import annotations

import asyncio
import logging
import math

from msgspec.structs import replace

from controller.model.alerts import NodeJob, NodeList, NodeSummary, NodeUsage
from controller.scheduler.hosts import HostTracker, TrackedHost
from controller.scheduler.translate import state_of
from controller.state import keyspace
from controller.state.store import ControllerStore, encode, event_put
from discovery.types import Put
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable
from hostd import diagnosis
from hostd.client import NodeRecords
from hostd.types import TERMINAL_JOB_STATUSES, ClusterReport, Condition, NodeReport

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 2.0
PROBE_TIMEOUT_S = 2.0
REPORT_INTERVAL_S = 30.0
RECHECK_INTERVAL_S = 5.0
"""The interval between reports while a finding is new, so that a brief one ends before it causes an alert."""
RECHECK_PERIOD_S = 60.0
REPORT_TIMEOUT_S = 15.0


def reachable_host(hosts: HostTracker, preferred_job_id: str = "") -> TrackedHost:
    """Return a connected host, if possible the one that runs the given job. Raises `Unavailable`."""
    if connected := [host for host in hosts.by_id.values() if host.is_current]:
        return max(connected, key=lambda host: preferred_job_id in host.jobs)
    raise Unavailable("the controller is not connected to any node", hint="run `hostd doctor` on a node")


class NodeChecker:
    """Keeps `findings` current: those of `hostd doctor` that are not in the store. It is `None` until the first check.

    A report reads every node's firewall, so it is requested rarely, unless a cheap probe shows a change.
    """

    def __init__(self, store: ControllerStore, hosts: HostTracker, controller_id: str) -> None:
        self._store = store
        self._hosts = hosts
        self._controller_id = controller_id
        self._last_success_s = clock.monotonic_s()
        self._recheck_until_s = 0.0
        self.findings: list[Condition] | None = None

    async def run(self) -> None:
        """Check the nodes until cancelled."""
        last_state: object = None
        due_s = -math.inf
        await self._hosts.notifier.wait_until(lambda: self._hosts.have_all_hosts_reported(math.inf), PROBE_TIMEOUT_S)
        while True:
            state = (await asyncio.gather(*map(_probe, self._hosts.by_id.values())), self._hosts.down_nodes())
            if state != last_state or clock.monotonic_s() >= due_s:
                is_stable = await self._check()
                last_state, due_s = (
                    state,
                    clock.monotonic_s() + (REPORT_INTERVAL_S if is_stable else RECHECK_INTERVAL_S),
                )
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def _check(self) -> bool:
        """Return whether the findings are stable. If the check fails, the previous findings remain."""
        try:
            host = reachable_host(self._hosts, self._controller_id)
            report = await host.client.cluster_report(timeout_s=REPORT_TIMEOUT_S)
            stored = set(report.store.problems if report.store else ())
            known = {(finding.kind, finding.node) for finding in self.findings or ()}
            self.findings = [finding for finding in diagnosis.diagnose(report) if finding not in stored]
            if any((item.kind, item.node) not in known or item.kind == "service" for item in self.findings):
                self._recheck_until_s = clock.monotonic_s() + RECHECK_PERIOD_S
            await self._publish(_summarize(report))
        except ServiceError as error:
            log.warning("failed to check the nodes: %s", error.message)
            if clock.monotonic_s() - self._last_success_s > 2 * REPORT_INTERVAL_S:
                message = f"The controller cannot check the nodes: {error.message}."
                others = [finding for finding in self.findings or () if finding.kind != "monitor"]
                self.findings = [*others, Condition("monitor", message, "Run `hostd doctor` on a node.")]
            return False
        self._last_success_s = clock.monotonic_s()
        return not self.findings or self._last_success_s > self._recheck_until_s

    async def _publish(self, after: NodeList) -> None:
        before, _ = await self._store.get(keyspace.NODE_LIST_KEY, NodeList) or (NodeList(), 0)
        if after != before:
            old, new = ([replace(node, usage=None) for node in listing.nodes] for listing in (before, after))
            events = [event_put("node")] if old != new else []
            await self._store.raw.txn([], [Put(keyspace.NODE_LIST_KEY, encode(after)), *events])


async def _probe(host: TrackedHost) -> list[tuple[str, bool]] | None:
    try:
        return [(item.kind, item.blocks_placement) for item in await host.client.conditions(timeout_s=PROBE_TIMEOUT_S)]
    except ServiceError:
        return None


def _summarize(report: ClusterReport) -> NodeList:
    nodes = (
        NodeSummary(
            id=row.id,
            address=row.address,
            state=row.state,
            is_draining=row.is_draining,
            is_controller_leader=row.is_controller_leader,
            store_role=row.raft_role,
            version=row.report.version if row.report else "",
            tags=row.tags,
            conditions=row.conditions,
            usage=_usage(row.report) if row.report else None,
        )
        for row in diagnosis.node_rows(report)
    )
    return NodeList(nodes=tuple(nodes), fault_tolerance=diagnosis.fault_tolerance(report))


def _usage(report: NodeReport) -> NodeUsage:
    return NodeUsage(
        disk_bytes=report.disk_bytes,
        disk_percent=round(100 - 100 * report.disk_free_bytes / max(1, report.disk_bytes)),
        memory_bytes=report.memory_bytes,
        memory_percent=round(100 - 100 * report.memory_available_bytes / max(1, report.memory_bytes)),
    )


async def describe_nodes(store: ControllerStore, hosts: HostTracker) -> NodeList:
    """Return the leader's last check with the current jobs and drain flags. No node is contacted."""
    listing, _ = await store.get(keyspace.NODE_LIST_KEY, NodeList) or (NodeList(), 0)
    draining_ids = {node.id for node in await NodeRecords(store.raw).list() if node.is_draining}
    nodes = []
    for node in listing.nodes:
        is_draining = node.id in draining_ids
        state = ("draining" if is_draining else "up") if node.state in ("up", "draining") else node.state
        jobs = _active_jobs(hosts.by_id[node.id]) if node.id in hosts.by_id else ()
        nodes.append(replace(node, is_draining=is_draining, state=state, jobs=jobs))
    return replace(listing, nodes=tuple(nodes))


def _active_jobs(host: TrackedHost) -> tuple[NodeJob, ...]:
    return tuple(
        NodeJob(
            id=id,
            app=job.spec.labels.get("app_name", ""),
            type=job.spec.labels.get("type", ""),
            state=state_of(job),
            started_at=job.started_at,
            pin_reason=diagnosis.pin_reason(job.spec),
        )
        for id, job in sorted(host.jobs.items())
        if job.status not in TERMINAL_JOB_STATUSES
    )


async def set_draining(store: ControllerStore, node_id: str, is_draining: bool) -> None:
    """Start or stop draining a node, without waiting for its jobs to move. Raises `NotFound`."""
    await NodeRecords(store.raw).change(node_id, lambda node: replace(node, is_draining=is_draining))
    await store.add_events([event_put("node", "", node_id, {"is_draining": is_draining})])
