"""Collect the node and cluster reports for `hostd doctor` and `hostd nodes`.

Timeouts are short and all nodes are queried in parallel, so a frozen node or a store without quorum delays the result
by a few seconds at most.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter

import msgspec

from discovery.client import Services, Store
from discovery.types import StoreStatus
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient
from hostd.client import HostClient
from hostd.config import HostdConfig
from hostd.diagnosis import decode_conditions
from hostd.host.paths import find_path_problems
from hostd.jobs.context import HostContext
from hostd.node import self_update
from hostd.suspension import suspension_conditions
from hostd.tables import CONTROLLER_LEADER, DRILL, PROBLEMS
from hostd.types.cluster import ClusterReport, Node, NodeReport, StoreView
from hostd.types.conditions import Condition
from hostd.types.platform import PLATFORM_SERVICES

STORE_TIMEOUT_S = 3.0
NODE_TIMEOUT_S = 5.0
LARGEST_JOBS_MAX = 30


async def node_report(context: HostContext) -> NodeReport:
    """Describe this node, and the store as it appears from here."""
    config = context.config
    (store, store_error), path_problems = await asyncio.gather(_try_store_view(config), find_path_problems(context))
    disk, memory = os.statvfs(config.state_dir), context.checks.memory()
    return NodeReport(
        host_id=config.host_id,
        version=self_update.full_version(),
        running_job_count=len(context.records.active()),
        disk_bytes=(disk.f_blocks - disk.f_bfree + disk.f_bavail) * disk.f_frsize,
        disk_free_bytes=disk.f_bavail * disk.f_frsize,
        memory_bytes=memory.size_bytes,
        memory_available_bytes=memory.available_bytes,
        job_memory_bytes=_largest_jobs(context),
        conditions=(*context.conditions.current(), *_cgroup_conditions(context)),
        network_problems=(*await context.network.find_problems(), *path_problems),
        clock_offsets_s=context.peer_prober.clock_offsets_s() if context.peer_prober else {},
        store=store,
        store_error=store_error,
    )


async def _try_store_view(config: HostdConfig) -> tuple[StoreView | None, str]:
    """Return the store's view, or the reason that there is none."""
    if not config.has_discovery:
        return None, ""
    try:
        async with asyncio.timeout(STORE_TIMEOUT_S):
            return await _store_view(f"unix://{config.discovery_socket}"), ""
    except TimeoutError:
        return None, f"no response in {STORE_TIMEOUT_S:g} s"
    except ServiceError as error:
        return None, error.message


def _cgroup_conditions(context: HostContext) -> list[Condition]:
    node = context.config.host_id
    missing = ", ".join(name for name in ("cpu", "memory", "pids") if name in context.cgroups.missing_controllers)
    message = f"Node {node} lacks these cgroup controllers, and does not enforce their limits: {missing}."
    hint = "Remove `cgroup_disable` from the kernel's command line and reboot. In a container, have them delegated."
    return [Condition("limit", message, hint, node=node, subject="cgroup controllers")] if missing else []


def _largest_jobs(context: HostContext) -> dict[str, int]:
    job_ids = (record.job.spec.id for record in context.records.active() if record.job.status == "running")
    return dict(Counter({id: context.cgroups.memory(id).anon_bytes for id in job_ids}).most_common(LARGEST_JOBS_MAX))


async def _store_view(address: str) -> StoreView:
    """Read the store. Raises `Unavailable` if this node cannot reach a quorum."""
    async with Store(address) as store, Services(address) as services, HttpClient(address) as client:
        leader = await store.get(CONTROLLER_LEADER.key())  # linearizable, so the following reads are current
        status = await client.request("GET", "/status", into=StoreStatus)
        if not status.is_connected:  # An agent serves reads from its cache.
            raise ServiceError(f"the external store at {status.upstream_address} is not responding")
        instances = {name: await services.instances(name) for name in ("hostd", *PLATFORM_SERVICES)}
        problems = [
            entry
            for item in (await store.range(PROBLEMS.prefix)).items
            for entry in decode_conditions(item.key, item.value)
        ]
        problems += await suspension_conditions(store)
        is_drill = await store.get(DRILL.key()) is not None
    leader_job_id = leader.value.decode(errors="replace") if leader else None
    return StoreView(
        is_external=status.role == "agent",
        members=tuple(status.members),
        services={
            name: tuple(entry.meta.get("host_id", entry.id) for entry in service_instances)
            for name, service_instances in instances.items()
        },
        controller_leader=next(
            (
                entry.meta.get("host_id", "")
                for entry in instances["controller"]
                if entry.meta.get("job_id") == leader_job_id
            ),
            "",
        ),
        problems=tuple(problems),
        is_drill=is_drill or msgspec.UNSET,
    )


async def cluster_report(context: HostContext) -> ClusterReport:
    """Request a report from every known node. Nodes that do not respond are left out of `reports`."""
    config = context.config
    nodes = {config.host_id: Node(id=config.host_id, address=config.host_ip)}
    nodes |= context.cluster.membership.roster.nodes if context.cluster else {}
    reports: dict[str, NodeReport] = {}

    async def fetch_report(name: str) -> None:
        if name == config.host_id:
            reports[name] = await node_report(context)
            return
        async with HostClient(f"unix://{config.api_socket.parent}/nodes/{name}.sock") as client:
            try:
                report = await client.report(timeout_s=NODE_TIMEOUT_S)
            except ServiceError:
                return
        if report.host_id == name:  # another node may have taken over the address
            reports[name] = report

    async with asyncio.TaskGroup() as group:
        for name in nodes:
            group.create_task(fetch_report(name))
    return ClusterReport(host_id=config.host_id, nodes=tuple(nodes[name] for name in sorted(nodes)), reports=reports)
