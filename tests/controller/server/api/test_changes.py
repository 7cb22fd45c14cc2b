"""The change feed wakes the clients that a change concerns, and no others."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.jobs import NewJob
from controller.server.api import changes
from controller.state.fleet.hosts import HostTracker
from discovery.client import Services, Store
from discovery.kit.supervisor import supervise
from router.tables import LOAD_REPORTS
from tests.controller.appliances.support import in_background
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


async def test_change_of_an_app_reaches_only_its_clients(raw_store: Store, discovery: MemoryDiscovery) -> None:
    woken: list[str] = []

    async def follow(app_id: str) -> None:
        async for notice in feed.notices(app_id):
            woken.extend([app_id] if notice.topic == "state" else [])

    async def wakes_only_its_clients() -> bool:
        woken.clear()
        await raw_store.put(LOAD_REPORTS.key("one"), b"{}")
        await raw_store.put(tables.FORMATIONS.key("id-shop/r"), b"{}")
        await async_wait_until("the clients are woken", lambda: {"", "id-shop"} <= set(woken))
        return "id-blog" not in woken

    async with Services(discovery.address) as services, supervise() as supervisor, asyncio.TaskGroup() as group:
        feed = changes.ChangeFeed(raw_store, HostTracker(services, raw_store))
        feed.start(supervisor)
        tasks = [group.create_task(work) for work in (follow(""), follow("id-shop"), follow("id-blog"))]
        await async_wait_until("the initial notices, which reach all clients, are over", wakes_only_its_clients)
        for task in tasks:
            task.cancel()


async def test_feed_announces_jobs_shared_records_and_samples(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app, topics = await running_app(client, host, 1), list[str]()

    async def follow() -> None:
        async for notice in controller.backend.changes.notices(app.id):
            topics.append(notice.topic)

    async with in_background(follow()):
        await asyncio.sleep(changes.TOPIC_INTERVALS_S["sample"] + 2)
        assert topics.count("sample") in (1, 2)
        assert "usage" not in topics
        for change in (
            controller.backend.directory.add_team("a"),
            client.run_job(app.id, NewJob(args=("serve",))),
        ):
            topics.clear()
            await change
            await asyncio.sleep(2)
            assert "state" in topics
