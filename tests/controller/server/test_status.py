from __future__ import annotations

from functools import partial

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.model.apps import APPLIANCE_META_KEY
from controller.model.formations import Formation
from controller.server.status import AppStatusCache, app_statuses, process_state
from controller.state.store import ControllerStore
from router.tables import POLICIES, SLEEP_STATES
from router.types import AppPolicy, SleepState
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.test_hosts import report_jobs, tracking, web_job
from tests.controller.state.test_store import APP, RELEASE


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
        get = partial(AppStatusCache(store, hosts).get, None, partial(app_statuses, store, hosts, {APP.id: "url"}))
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
