"""The leader warns about the limits of apps, databases and the cluster, under the app that may see each."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.loops import limits
from controller.model.apps import LEGACY_PARENT_META_KEY
from controller.model.cron import NewSchedule
from controller.model.jobs import NewJob
from controller.model.resources import SessionUsage
from controller.state.cron import build_schedule
from discovery import clock
from discovery.client import Store
from hostd.client import NodeRecords
from hostd.limits import LIMIT_CHECK_INTERVAL_S
from hostd.tables import PROBLEMS, VOLUMES
from hostd.types.cluster import Node
from hostd.types.volumes import VolumeRecord
from router.routes import Routes
from router.settings import update_settings
from tests.controller.conftest import running_app
from tests.controller.loops.alerts.support import add_server
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.router.helpers import port_route


async def next_warnings(store: Store) -> dict[str, str]:
    """Return the app of each warning, by its message."""
    await asyncio.sleep(LIMIT_CHECK_INTERVAL_S + 1)
    return {item.message: item.app for item in await PROBLEMS.get(store, "limits/cluster") or ()}


async def test_sessions_are_reported_for_their_database_and_for_the_shared_server(servers: ManagedServers) -> None:
    server, store = await add_server(servers, "blog", "shop", provider="postgres"), servers.store.raw
    await tables.APPLIANCES.put(store, server.name, replace(server, is_shared=True))
    database = (await servers.inventory.read()).resources["shop-db"].database.name
    usage = (SessionUsage(160, 200), SessionUsage(40, 50, database), SessionUsage(50, 50, "db_0"))
    await servers.report(server, 1, role="primary", session_usage=usage)
    assert await next_warnings(store) == {
        f"The shared server {server.name} uses 160 of 200 database sessions (80 %).": "",
        "Database shop-db uses 40 of 50 sessions of one login (80 %).": "shop",
    }
    await servers.report(server, 1, role="primary")
    assert not await next_warnings(store)


@pytest.mark.usefixtures("controller")
async def test_own_domain_ends_the_warning_about_sslip_names(raw_store: Store) -> None:
    for number in range(1, 9):
        await NodeRecords(raw_store).add(Node(id=f"n{number}", address=f"127.0.0.{number}"))
    assert await next_warnings(raw_store) == {"The cluster uses 8 of 9 nodes with sslip.io names (88 %).": ""}
    await update_settings(raw_store, lambda settings: replace(settings, domain="example.com"))
    assert not await next_warnings(raw_store)


async def test_every_budget_of_an_app_is_counted(servers: ManagedServers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "APP_MAXIMA", dict.fromkeys(limits.APP_MAXIMA, 1))
    app, store = await running_app(servers.client, servers.host), servers.store.raw
    await add_server(servers, "review")
    resource, review = (await servers.inventory.read()).resources["review-db"], await servers.store.app("review")
    await tables.RESOURCES.put(store, resource.name, replace(resource, attachments={app.id: "REDIS_URL"}))
    await tables.APPS.put(store, review.id, replace(review, meta={LEGACY_PARENT_META_KEY: app.id}))
    await servers.client.run_job(app.id, NewJob(args=("serve",)))
    await Routes(store).add(port_route("tcp", 3000, owner=app.id))
    await Routes(store).add(port_route("udp", 3000, owner=app.id))
    await VOLUMES.put(store, f"{app.id}.data", VolumeRecord(app_id=app.id, app_name=app.name, name="data", id="1" * 12))
    schedule = build_schedule(NewSchedule(name="tick", cron_expression="0 0 1 1 *", args=("exit",)), app, clock.now_s())
    await tables.SCHEDULES.put(store, f"{app.id}/tick", schedule)
    messages = [message for message, name in (await next_warnings(store)).items() if name == app.name]
    assert len(messages) == len(limits.APP_MAXIMA), messages
    for text in ("3 of 1 jobs (", "2 of 1 jobs of one process type", "1 of 1 one-off jobs"):
        assert text in "".join(messages)
