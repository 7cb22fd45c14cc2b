"""The state of a member, derived from its report, jobs, node and volume."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from controller.model.resources import ApplianceStatus, Inventory, MemberReport
from controller.state.fleet.hosts import HostTracker
from controller.state.resources.observed import ObservedMember, observe_members
from discovery.client import Services, Store
from discovery.kit.supervisor import supervise
from hostd.client import NodeRecords
from hostd.errors import LaunchFailed, VolumeCorrupt
from hostd.types.cluster import Node
from hostd.types.jobs import Job, JobSpec
from hostd.types.volumes import VolumeRecord
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.state.resources.inventories import add_appliance

APPLIANCE = replace(add_appliance(Inventory()), id="db", members={1: "one"})
REPORT = MemberReport(job_id="job", role="standby", is_promotable=True, requires_standby=True, volume_used_percent=7)


@pytest.fixture
async def hosts(host: FakeHost, raw_store: Store) -> AsyncIterator[HostTracker]:
    nodes = NodeRecords(raw_store)
    await nodes.add(Node(id="one", address="192.0.2.1", is_draining=True))
    await nodes.add(Node(id="two", address="192.0.2.2"))
    async with Services(host.discoverd) as services:
        tracker = HostTracker(services, raw_store)
        async with supervise() as supervisor:
            tracker.watch(supervisor)
            await tracker.wait_reported()
            yield tracker
        await tracker.by_id["one"].client.close()


def observe(hosts: HostTracker, report: MemberReport | None = REPORT, **volume: Any) -> ObservedMember:
    volumes = {"db.member-1": VolumeRecord(app_id="db", app_name="db", name="member-1", id="v", **volume)}
    status = ApplianceStatus(members={1: report} if report else {})
    (member,) = observe_members(APPLIANCE, status, volumes if volume else {}, hosts)
    return member


async def test_member_is_where_its_data_is_and_is_promotable_only_on_a_reachable_node(hosts: HostTracker) -> None:
    assert observe(hosts, None) == ObservedMember(number=1, host_id="one", has_volume=False, is_draining=True)
    assert observe(hosts, host_id="two", state="new") == observe(hosts)
    assert observe(hosts, host_id="two", state="ready") == ObservedMember(
        number=1, host_id="two", node_state="down", role="standby", requires_standby=True, volume_used_percent=7
    )
    assert not observe(hosts, replace(REPORT, is_promotable=False)).is_promotable
    for host_id, state, is_lost in (("two", "ready", False), ("one", "missing", True), ("gone", "ready", True)):
        assert observe(hosts, host_id=host_id, state=state).is_lost == is_lost


async def test_member_is_down_once_its_job_stops_and_is_lost_only_after_its_own_last_failure(
    hosts: HostTracker, host: FakeHost
) -> None:
    async def state_after(id: str, app: str = "db", type: str = "member-1", **fields: Any) -> tuple[str, bool, bool]:
        spec = JobSpec(id=id, layers=LAYERS, args=("serve",), labels={"app": app, "type": type})
        host.emit("ended", Job(spec=spec, host_id="one", host_ip="", created_at=0, **fields))
        await asyncio.sleep(0.1)
        member = observe(hosts)
        return member.role, member.is_promotable, member.is_lost

    corrupt = VolumeCorrupt("bad superblock").to_body()
    healthy, down, lost = ("standby", True, False), ("down", False, False), ("down", False, True)
    assert await state_after("job", status="running") == healthy
    assert await state_after("a", status="failed", error=corrupt) == healthy
    assert await state_after("job", status="stopping") == lost
    assert await state_after("job", status="done") == down
    assert await state_after("b", app="other", status="failed", error=corrupt) == down
    assert await state_after("c", type="member-2", status="failed", error=corrupt) == down
    assert await state_after("d", status="failed", error=LaunchFailed("no layer").to_body()) == down
