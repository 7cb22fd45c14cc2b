"""The charts in a browser."""

from __future__ import annotations

import html
import json
import re

import pytest
from playwright.async_api import Page, expect

from controller.server.api import changes
from hostd.types.stats import UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient
from tests.support.latencies import histogram_of


@pytest.mark.slow
async def test_load_appears_without_a_reload_and_can_be_read_by_keyboard(
    page: Page, client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(changes.TOPIC_INTERVALS_S, "sample", 1)
    app = await running_app(client, host, 1)
    await page.goto("/apps/example/metrics")
    await expect(page.locator("#chart-requests")).to_contain_text("No data")
    for rate in (7, 42):  # The stream's first notice could explain one update.
        counts = histogram_of([13] * 94 + [130] * 4 + [1300] * 2)
        host.usage = {app.id: UsageSums(duration_ms=1000, request_count=rate, latency_counts=counts)}
        await expect(page.locator("#chart-requests .latest")).to_have_text(f"{rate}/s")
    await page.locator("#plot-requests").press("End")
    await expect(page.locator("#plot-requests output")).to_contain_text("42/s")
    await expect(page.locator("#chart-latency .p99 dd")).to_have_text("1,300 ms")
    await page.locator("#plot-latency").press("End")
    await expect(page.locator("#plot-latency output")).to_contain_text("p95 122.5 ms · p99 1,250 ms")
    await expect(page.locator("#deploys")).to_contain_text("v1")
    await assert_accessible(page)

    await page.goto("/cluster/nodes/one/metrics")
    await page.get_by_role("link", name="30d").click()
    await expect(page.locator(".segmented [aria-current]")).to_have_text("30d")
    await expect(page.locator(".plot canvas")).to_have_count(5)


async def test_page_has_the_series_of_its_app_or_node_and_range(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    host.usage = {
        app.id: UsageSums(duration_ms=1000, request_count=7),
        "": UsageSums(duration_ms=1000, request_count=9),
    }
    for path, range_name, range_s, rate, deploy_count in (
        ("/apps/example/metrics", "1h", 3600, 7, 1),
        ("/cluster/nodes/one/metrics?range=24h", "24h", 86400, 9, 0),
    ):
        text = (await web.get(path)).text
        data = json.loads(html.unescape(re.findall(r'data-series="(.*?)"', text)[0]))
        values = data["charts"][0][0]["values"]
        assert (values[0], len(data["deploys"])) == (rate, deploy_count)
        assert len(values) * data["stepS"] == pytest.approx(range_s, rel=0.02)
        assert app.created_at - data["startAt"] == pytest.approx(range_s, rel=0.05)
        assert f'aria-current="true">{range_name}<' in text
    assert 'href="/cluster/nodes/one"' in text
