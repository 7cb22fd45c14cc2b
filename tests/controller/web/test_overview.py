"""The overview and the app finder in a browser."""

from __future__ import annotations

import msgspec
import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.routes import NewRoute
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.stats import UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.browser import assert_accessible
from tests.support.waiting import async_wait_until

SET_HIDDEN = """value => {
    Object.defineProperty(document, "hidden", {value, configurable: true});
    document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest.mark.slow
async def test_overview_follows_the_cluster(
    page: Page,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("controller.server.metrics.service.CACHE_TTL_S", 0)
    await page.goto("/")
    await expect(page.get_by_text("Deploy your first app")).to_be_visible()
    app = await running_app(client, host, 1, "shop")
    host.usage = {
        app.id: UsageSums(duration_ms=1000, request_count=20, error_count=1, cpu_us=250_000, memory_byte_s=2**26)
    }
    await expect(page.locator("#app-shop .state")).to_have_text("Up")

    streams = controller.application.unbounded_streams
    for stream in streams:
        stream.abort()
    await page.wait_for_function("() => !document.getElementById('connection').hidden")
    await expect(page.get_by_text("Reconnecting")).to_be_hidden()

    await page.evaluate(SET_HIDDEN, True)
    await async_wait_until("the hidden tab has disconnected", lambda: not streams)
    condition = Condition("app-failing", "<script>It</script> fails.", "See `flynn log`.", app="shop")
    await controller.store.raw.put(PROBLEMS.key("test"), msgspec.json.encode([condition]))
    await page.evaluate(SET_HIDDEN, False)
    await expect(page.locator("#problems")).to_contain_text("<script>It</script> fails. View logs See flynn log.")
    await expect(page.locator("#app-shop .num")).to_have_text(["1,200", "5%", "25%", "64 MiB"])
    await page.set_viewport_size({"width": 390, "height": 844})
    await assert_accessible(page)

    for domain in ("a.example.test", "b.example.test"):
        await client.add_route("shop", NewRoute(domain=domain))
    await page.keyboard.type("/https://b.example.test/cart\n")
    await expect(page).to_have_url("/apps/shop")
