"""A node asks every router before it stops a job, and no router can hold the stop up for long."""

from __future__ import annotations

import asyncio
import json

import pytest

from discovery import clock
from discovery.types import Instance
from discovery.wire.errors import NotFound
from hostd.types.platform import WITHDRAWAL_TIMEOUT_S
from tests.hostd.daemon_support import open_host
from tests.hostd.host.support import router_job
from tests.hostd.stand_in import CannedApi, StandInNode


async def add_router_node(node: StandInNode, node_id: str, response: object) -> CannedApi:
    instance = Instance(service="router", id=node_id, host="192.0.2.1", port=80, meta={"host_id": node_id})
    await node.services.register(instance)
    return await node.add_peer(node_id, {"POST /router/withdrawals": response})


@pytest.mark.parametrize(("delay_s", "expected_s"), [(0, 0), (2, 2), (8, WITHDRAWAL_TIMEOUT_S)])
async def test_stop_waits_for_the_slowest_router_that_can_confirm(
    stand_in: StandInNode, delay_s: float, expected_s: float
) -> None:
    context = await open_host(stand_in)
    await context.records.add(router_job("without-socket", 1))
    await add_router_node(stand_in, "old", NotFound("no such endpoint"))
    await add_router_node(stand_in, "slow", lambda: asyncio.sleep(delay_s))
    node_without_router = await stand_in.add_peer("down", {})
    started_s = clock.monotonic_s()
    await context.routers.wait_withdrawn([5000])
    assert clock.monotonic_s() - started_s == pytest.approx(expected_s, abs=0.1)
    assert not node_without_router.requests


async def test_stops_that_begin_during_a_round_share_the_next_one(stand_in: StandInNode) -> None:
    routers = (await open_host(stand_in)).routers
    peer = await add_router_node(stand_in, "b", lambda: asyncio.sleep(1))
    async with asyncio.TaskGroup() as group:
        for port in (1, 2, 3):
            group.create_task(routers.wait_withdrawn([port]))
            await asyncio.sleep(0.2)
    assert [json.loads(request.split()[-1])["ports"] for request in peer.requests] == [[1], [2, 3]]
