"""The page with the lines that install the client."""

from __future__ import annotations

from playwright.async_api import Page

from controller import tables
from controller.admin.bootstrap.secrets import tls_certificate
from controller.daemon import ControllerDaemon
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient


async def test_page_offers_a_line_for_each_shell(controller: ControllerDaemon, web: PageClient, page: Page) -> None:
    certificate = tls_certificate(["controller.flynn.test"])
    for step, output in {"cluster": {"domain": "flynn.test"}, "controller-cert": certificate}.items():
        await tables.BOOTSTRAP_OUTPUTS.put(controller.store.raw, step, output)
    await page.goto(f"{web.origin}/client")
    lines = await page.locator(".command code").all_inner_texts()
    assert [line.split()[0] for line in lines] == ["(curl", "curl.exe"]
    assert all(line.endswith(f"-p '{certificate['pin']}' --address 127.0.0.1 flynn.test") for line in lines)
    await assert_accessible(page)
