from __future__ import annotations

from functools import partial

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.model.apps import APPLIANCE_META_KEY, AppStatus
from controller.model.formations import Formation
from controller.model.resources import Appliance, Inventory
from controller.server.status import AppStatusCache, app_statuses, process_state
from controller.state.fleet.hosts import HostTracker
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from router.tables import POLICIES, SLEEP_STATES
from router.types import AppPolicy, SleepState
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, tracking, web_job
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.controller.state.support import APP, RELEASE


async def all_statuses(store: ControllerStore, hosts: HostTracker, urls: dict[str, str]) -> list[AppStatus]:
    return await app_statuses(store, hosts, await store.apps(), urls)


@pytest.mark.parametrize(
    ("up_counts", "is_asleep", "state"),
    [
        ({"web": 2, "worker": 1}, False, "up"),
        ({"web": 3}, False, "degraded"),
        ({"": 1}, False, "down"),
        ({"worker": 1}, False, "down"),
        ({"worker": 1}, True, "asleep"),
        ({}, True, "degraded"),
    ],
)
def test_every_process_type_must_have_its_healthy_jobs(up_counts: dict[str, int], is_asleep: bool, state: str) -> None:
    assert process_state({"web": 2, "worker": 1}, up_counts, is_asleep=is_asleep) == state


async def test_state_follows_the_life_of_an_app(store: ControllerStore, host: FakeHost) -> None:
    deployed = replace(APP, release_id="r1")
    for release in (replace(RELEASE, id="settings"), replace(RELEASE, artifact_ids=("a",))):
        await store.raw.put(tables.RELEASES.key(f"{APP.id}/{release.id}"), encode(release))
    await report_jobs(host, web_job("a"))
    async with tracking(store, host) as (_, hosts):
        get = partial(AppStatusCache(store, hosts).get, None, partial(all_statuses, store, hosts, {APP.id: "url"}))
        for key, value, state in (
            (tables.APPS.key(APP.id), APP, "new"),
            (tables.APPS.key(APP.id), replace(APP, meta={APPLIANCE_META_KEY: "backups"}), "stopped"),
            (tables.APPS.key(APP.id), replace(APP, release_id="settings"), "new"),
            (tables.APPS.key(APP.id), deployed, "stopped"),
            (tables.FORMATIONS.key("x/r1"), Formation(app_id="x", release_id="r1", processes={"x": 1}), "stopped"),
            (
                tables.FORMATIONS.key(f"{APP.id}/r1"),
                Formation(app_id=APP.id, release_id="r1", processes={"web": 1}),
                "down",
            ),
            (SLEEP_STATES.key(APP.id), SleepState(phase="asleep"), "asleep"),
            (SLEEP_STATES.key(APP.id), SleepState(phase="failing"), "down"),
            (POLICIES.key(APP.id), AppPolicy(is_in_maintenance=True), "maintenance"),
            (POLICIES.key(APP.id), AppPolicy(), "down"),
            (tables.APPS.key(APP.id), replace(APP, meta={"appliance": "redis"}), "down"),
        ):
            await store.raw.put(key, encode(value))
            assert [(item.state, item.url) for item in await get()] == [(state, "url")], key
        await report_jobs(host, web_job("a", is_up=True))
        assert (await get())[0].state == "up"
        await store.raw.put(tables.DEPLOYMENT_LOCKS.key(APP.id), b"d")
        assert (await get())[0].state == "deploying"


@pytest.mark.parametrize(
    ("kind", "subject", "state"),
    [
        ("database-down", "server", "degraded"),
        ("database-lost", "server", "degraded"),
        ("database-down", "db", "degraded"),
        ("database-down", "db-of-another-app", "up"),
        ("database-degraded", "server", "up"),
    ],
)
async def test_app_whose_database_is_down_is_not_up(
    store: ControllerStore, host: FakeHost, kind: str, subject: str, state: str
) -> None:
    await tables.APPS.put(store.raw, APP.id, replace(APP, release_id="r1"))
    await store.raw.put(
        tables.FORMATIONS.key(f"{APP.id}/r1"), encode(Formation(app_id=APP.id, release_id="r1", processes={"web": 1}))
    )

    def add_database(inventory: Inventory) -> Appliance:
        server = add_appliance(inventory)
        add_resource(inventory, server, "db", attachments={APP.id: "DATABASE_URL"})
        return server

    server = await InventoryStore(store.raw).update(add_database)
    problem = Condition(kind, "message", subject=server.id if subject == "server" else subject)
    await publish_problems(store.raw, f"resources/{server.name}", [problem])
    await report_jobs(host, web_job("a", is_up=True))
    async with tracking(store, host) as (_, hosts):
        assert [item.state for item in await all_statuses(store, hosts, {})] == [state]
