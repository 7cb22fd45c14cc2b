"""The charts in a browser."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from controller.api import changes
from hostd.types import UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.browser import assert_accessible


@pytest.mark.slow
async def test_load_appears_without_a_reload_and_can_be_read_by_keyboard(
    page: Page, client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(changes.TOPIC_INTERVALS_S, "sample", 1)
    app = await running_app(client, host, 1)
    await page.goto("/apps/example/metrics")
    await expect(page.locator("#chart-requests")).to_contain_text("No data")
    for rate in (7, 42):  # The stream's first notice could explain one update.
        host.usage = {app.id: UsageSums(duration_ms=1000, request_count=rate)}
        await expect(page.locator("#chart-requests .latest")).to_have_text(f"{rate}/s")
    await page.locator("#plot-requests").press("End")
    await expect(page.locator("#plot-requests output")).to_contain_text("42/s")
    await expect(page.locator("#deploys")).to_contain_text("v1")
    await assert_accessible(page)

    await page.goto("/cluster/nodes/one/metrics")
    await page.get_by_role("link", name="30d").click()
    await expect(page.locator(".segmented [aria-current]")).to_have_text("30d")
    await expect(page.locator(".plot canvas")).to_have_count(5)
