"""The change feed wakes the clients that a change concerns, and no others."""

from __future__ import annotations

import asyncio

from controller.api import changes
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from discovery.client import Services, Store
from hostd.client import NodeRecords
from router.client import LOAD_PREFIX
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


async def test_change_of_an_app_reaches_only_its_clients(raw_store: Store, discovery: MemoryDiscovery) -> None:
    woken: list[str] = []

    async def follow(app_id: str) -> None:
        async for notice in feed.notices(app_id):
            woken.extend([app_id] if notice.topic == "state" else [])

    async def wakes_only_its_clients() -> bool:
        woken.clear()
        await raw_store.put(LOAD_PREFIX + "one", b"{}")
        await raw_store.put(keyspace.formation("id-shop", "r"), b"{}")
        await async_wait_until("the clients are woken", lambda: {"", "id-shop"} <= set(woken))
        return "id-blog" not in woken

    async with Services(discovery.address) as services, asyncio.TaskGroup() as group:
        feed = changes.ChangeFeed(raw_store, HostTracker(services, NodeRecords(raw_store)))
        tasks = [group.create_task(work) for work in (feed.run(), follow(""), follow("id-shop"), follow("id-blog"))]
        await async_wait_until("the initial notices, which reach all clients, are over", wakes_only_its_clients)
        for task in tasks:
            task.cancel()
