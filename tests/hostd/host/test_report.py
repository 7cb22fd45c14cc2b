"""The cluster report that `hostd doctor` and `hostd nodes` interpret."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from discovery.kit.health import TaskHealth
from discovery.types import Instance
from discovery.wire.errors import Unavailable
from hostd.conditions import Conditions
from hostd.host.report import cluster_report, node_report
from hostd.host.service import HostService
from hostd.runtime.cgroup.tree import MemoryCapacity
from hostd.tables import CONTROLLER_LEADER, PROBLEMS
from hostd.types.cluster import Node, NodeReport, Roster
from hostd.types.conditions import Condition
from hostd.types.images import LayerList
from tests.hostd.daemon_support import open_host, open_jobs
from tests.hostd.stand_in import StandInNode


def context_of(node: StandInNode, node_ids: str) -> Any:
    async def find_problems() -> tuple[str, ...]:
        return ()

    roster = Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in node_ids})
    return SimpleNamespace(
        config=node.config,
        checks=SimpleNamespace(memory=lambda: MemoryCapacity(8, 3)),
        records=SimpleNamespace(active=list),
        cgroups=SimpleNamespace(missing_controllers=()),
        conditions=Conditions("a"),
        network=SimpleNamespace(find_problems=find_problems),
        peer_prober=SimpleNamespace(clock_offsets_s=lambda: {"b": 2.0}),
        cluster=SimpleNamespace(membership=SimpleNamespace(roster=roster)),
    )


async def test_report_has_the_nodes_that_respond_under_their_own_name_and_the_store(stand_in: StandInNode) -> None:
    for node_id, response in (
        ("b", NodeReport(host_id="b", version="1")),
        ("c", NodeReport(host_id="x", version="1")),
        ("d", Unavailable("starting")),
    ):
        await stand_in.add_peer(node_id, {"GET /report": response})
    for node_id in "ab":
        meta = {"host_id": node_id, "job_id": f"job-{node_id}"}
        await stand_in.services.register(
            Instance(service="controller", id=f"job-{node_id}", host="192.0.2.1", port=1, meta=meta)
        )
    await stand_in.register("a")
    problem = Condition("app-failing", "web keeps failing")
    await stand_in.store.put(PROBLEMS.key("apps"), msgspec.json.encode([problem]))
    await stand_in.store.put(CONTROLLER_LEADER.key(), b"job-b")
    report = await cluster_report(context_of(stand_in, "dcba"))
    assert ([node.id for node in report.nodes], sorted(report.reports)) == (list("abcd"), ["a", "b"])
    local_report, store = report.local_report, report.local_report.store
    assert (local_report.memory_bytes, local_report.memory_available_bytes, local_report.clock_offsets_s) == (
        8,
        3,
        {"b": 2},
    )
    assert store is not None
    assert (store.controller_leader, store.problems, store.is_external) == ("b", (problem,), False)
    assert [store.services[name] for name in ("hostd", "controller", "router")] == [("a",), ("a", "b"), ()]


async def test_only_missing_controllers_that_limit_jobs_are_a_problem(stand_in: StandInNode) -> None:
    context = context_of(stand_in, "a")
    context.cgroups.missing_controllers = ("io", "memory.memsw (swap is discouraged but not limited)")
    assert (await node_report(context)).conditions == ()
    context.cgroups.missing_controllers = ("memory", "pids", "io")
    (condition,) = (await node_report(context)).conditions
    assert condition.message.endswith("their limits: memory, pids.")


async def test_cached_or_unreadable_store_is_reported_as_an_error(stand_in: StandInNode) -> None:
    context = context_of(stand_in, "a")
    stand_in.set_store_status("a", role="agent", is_connected=False, upstream_address="etcd")
    report = await node_report(context)
    assert (report.store, report.store_error) == (None, "the external store at etcd is not responding")
    stand_in.set_quorum(False)
    report = await node_report(context)
    assert (report.store, report.store_error) == (None, "no response in 3 s")


async def test_host_reports_nothing_until_it_is_ready(stand_in: StandInNode) -> None:
    stand_in.configure(has_discovery="false")
    context = await open_host(stand_in)
    host = HostService(context, await open_jobs(stand_in, context), TaskHealth())
    for request in (host.status, host.report, host.cluster_report):
        with pytest.raises(Unavailable, match="starting up"):
            await request()
    with pytest.raises(Unavailable, match="not in a cluster"):
        await host.enable_mesh()


async def test_full_node_leaves_optional_layers_to_the_start_of_their_job(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.configure(has_discovery="false")
    context = await open_host(stand_in)
    host = HostService(context, await open_jobs(stand_in, context), TaskHealth())
    unpack = AsyncMock()
    monkeypatch.setattr(host.images, "unpack", unpack)
    for available_mib, is_optional, is_unpacked in ((900, True, True), (100, True, False), (100, False, True)):
        memory = MemoryCapacity(size_bytes=2**30, available_bytes=available_mib * 2**20)
        monkeypatch.setattr(context.checks, "memory", Mock(return_value=memory))
        unpack.reset_mock()
        await host.unpack_layers(LayerList(layers=(), is_optional=is_optional))
        assert unpack.called == is_unpacked


async def test_report_counts_the_disk_like_df_and_recognizes_an_external_store(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 10, 110, 30, 20, 0, 0, 0, 0, 255)))
    stand_in.set_store_status("ab", role="agent")
    report = await node_report(context_of(stand_in, "a"))
    assert (report.disk_bytes, report.disk_free_bytes) == (1000, 200)
    assert report.store
    assert (report.store.is_external, len(report.store.members), report.store.controller_leader) == (True, 2, "")
