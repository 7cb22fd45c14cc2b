"""Check the nodes as `hostd doctor` does, and describe them. The leader checks, and every controller reads."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.model.alerts import NodeList, NodeSummary, NodeUsage
from controller.state.fleet.hosts import HostTracker, TrackedHost, reachable_host
from controller.state.store import ControllerStore, event_put
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import ServiceError
from hostd import diagnosis
from hostd.tables import SILENCES
from hostd.types.cluster import ClusterReport, NodeReport
from hostd.types.conditions import Condition, node_cause

CONNECT_WAIT_S = 2.0
PROBE_INTERVAL_S = 10.0
PROBE_TIMEOUT_S = 10.0
REPORT_INTERVAL_S = 60.0
RECHECK_INTERVAL_S = 5.0
"""The interval between reports while a finding is new, so that a brief one ends before it causes an alert."""
RECHECK_PERIOD_S = 60.0
REPORT_TIMEOUT_S = 15.0


class NodeChecker:
    """Keeps `findings` current: those of `hostd doctor` that are not in the store.

    A report reads every node's firewall, so it is requested rarely, unless a cheap probe shows a change.
    """

    def __init__(self, store: ControllerStore, hosts: HostTracker, controller_id: str) -> None:
        self._store = store
        self._hosts = hosts
        self._controller_id = controller_id
        self._probed_state: object = None
        self._due_s = self._recheck_until_s = -math.inf
        self._conditions_by_node: dict[str, list[Condition]] = {}
        self.findings: list[Condition] = []
        self.has_report = False
        self._checked_down_nodes: list[str] = []

    def start(self, supervisor: Supervisor, on_report: Callable[[], object]) -> None:
        """Check the nodes until the supervisor ends. While that fails, the previous findings remain."""
        loop = supervisor.loop("node checks", lambda: self._check(on_report))
        self._hosts.subscribe_hosts(supervisor, loop.wake)

    def unchecked_losses(self) -> list[Condition]:
        """Return the nodes that were lost since the last report, which must first wait for them to time out."""
        if not self._hosts.have_all_hosts_reported(0):
            return []
        known = {*self._checked_down_nodes, *(item.node for item in self.findings if item.kind.startswith("node-"))}
        lost = (name for name in self._hosts.down_nodes() if name not in known)
        return [diagnosis.node_down(name, self._hosts.node_address(name)) for name in lost]

    async def _check(self, on_report: Callable[[], object]) -> float:
        if not self.has_report:
            await self._hosts.notifier.wait_until(lambda: self._hosts.have_all_hosts_reported(math.inf), CONNECT_WAIT_S)
        probes = await asyncio.gather(*map(_probe, self._hosts.by_id.values()))
        down_nodes = self._hosts.down_nodes()
        state = (probes, down_nodes)
        if state != self._probed_state or clock.monotonic_s() >= self._due_s:
            host = reachable_host(self._hosts, self._controller_id)
            report = await host.client.cluster_report(timeout_s=REPORT_TIMEOUT_S)
            self._diagnose(report)
            self._checked_down_nodes = down_nodes
            on_report()
            await transact(self._store.raw, partial(_publish, _summarize(report)))
            await self._end_join_silences()
            is_stable = not self.findings or clock.monotonic_s() > self._recheck_until_s
            self._probed_state = state
            self._due_s = clock.monotonic_s() + (REPORT_INTERVAL_S if is_stable else RECHECK_INTERVAL_S)
        return min(PROBE_INTERVAL_S, self._due_s - clock.monotonic_s())

    async def _end_join_silences(self) -> None:
        causes = {node_cause(name) for name in self._hosts.by_id if self._hosts.node_state(name) == "up"}
        for id, silence in (await SILENCES.list(self._store.raw)).readable.items():
            if silence.work == "join" and silence.cause in causes:
                await SILENCES.delete(self._store.raw, id)

    def _diagnose(self, report: ClusterReport) -> None:
        stored = set(report.store.problems if report.store else ())
        findings = [finding for finding in diagnosis.diagnose(report) if finding not in stored]
        for node in report.nodes:
            if node_report := report.reports.get(node.id):
                self._conditions_by_node[node.id] = [replace(item, node=node.id) for item in node_report.conditions]
            else:  # Silence does not resolve what the node has reported.
                findings += self._conditions_by_node.get(node.id, [])
        known = {(finding.kind, finding.node) for finding in self.findings}
        if any((item.kind, item.node) not in known or item.kind == "service" for item in findings):
            self._recheck_until_s = clock.monotonic_s() + RECHECK_PERIOD_S
        self.findings, self.has_report = findings, True


async def _publish(after: NodeList, transaction: Transaction) -> None:
    before = NodeList()
    with suppress(RecordUnreadable):
        before = await transaction.get(tables.NODE_LIST) or before
    await transaction.put(tables.NODE_LIST, "", after)
    old, new = ([replace(node, usage=None) for node in listing.nodes] for listing in (before, after))
    if old != new:
        transaction.add(event_put("node"))


async def _probe(host: TrackedHost) -> list[tuple[str, str, bool]] | None:
    if not host.is_current:
        return None
    try:
        conditions = await host.client.conditions(timeout_s=PROBE_TIMEOUT_S)
    except ServiceError:
        return None
    return [(item.kind, item.subject, item.blocks_placement) for item in conditions]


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
        job_memory_bytes=report.job_memory_bytes,
    )
