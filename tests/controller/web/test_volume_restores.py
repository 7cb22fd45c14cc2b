"""The pages that restore a volume, and undo that."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.model.resources import format_time
from discovery import clock
from tests.controller.conftest import KEY
from tests.controller.loops.volume_backups.support import BackedUpShop
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.web.conftest import DASHBOARD_KEY
from tests.controller.web.support import confirmation_fields
from tests.support.dashboard import add_dashboard_route
from tests.support.dashboard_client import PageClient, running_dashboard

RESTORE = "/apps/shop/volumes/data/restore"


@pytest.fixture
async def web(shop: BackedUpShop, tmp_path: Path) -> AsyncIterator[PageClient]:
    origin = await add_dashboard_route(shop.store)
    async with running_dashboard(shop.url, DASHBOARD_KEY, tmp_path) as address:
        yield PageClient(origin, address, KEY)


async def test_volume_is_restored_from_the_plan_of_a_time_and_switched_back(
    web: PageClient, shop: BackedUpShop
) -> None:
    original = await shop.store.volumes(shop.app.id)
    (backup,) = (await shop.report()).backups
    await asyncio.sleep(5)
    plan = (await web.get(f"/apps/shop/history/restore?at={format_time(clock.now_s())}")).text
    (path,) = re.findall(rf'href="({RESTORE}[^"]+)"', plan)
    assert f'value="{backup.id}" selected' in (await web.get(html.unescape(path))).text

    for form in ({"backup": backup.id, "confirm": "data"}, {"confirm": "shop"}):
        assert (await web.post(RESTORE, form)).status == 400
    assert "restore" not in (await shop.report()).pending
    assert (await web.post(RESTORE, {"backup": backup.id, "confirm": "shop"})).status == 303
    await shop.finish("restore")
    assert await shop.store.volumes(shop.app.id) != original

    assert f"{RESTORE}?undo=1" in (await web.get("/apps/shop/volumes")).text
    undo = confirmation_fields((await web.get(f"{RESTORE}?undo=1")).text) | {"confirm": "shop"}
    assert [(await web.post(RESTORE, undo)).status for _ in range(2)] == [303, 412]
    assert await shop.store.volumes(shop.app.id) == original
