"""The Cluster and Alerts pages in a browser."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from controller.state.store import ControllerStore
from hostd.client import NodeRecords
from hostd.types import Condition, Node
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.alert_receivers import SMTP_PASSWORD, SMTP_USER, hook_receiver, mail_receiver
from tests.support.browser import assert_accessible


@pytest.mark.slow
async def test_lost_node_appears_without_a_reload_and_can_be_drained(
    page: Page, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    await running_app(client, host)
    await page.goto("/cluster")
    await expect(page.locator("#placement")).to_contain_text("one × 2")
    host.lost_nodes = (Node(id="two", address="10.0.0.2"),)
    host.conditions = (Condition("disk", "The <b>disk</b> is full.", "Run `hostd gc`."),)
    await NodeRecords(store.raw).add(host.lost_nodes[0])
    await expect(page.locator("#node-two")).to_contain_text("Unreachable")
    await expect(page.locator("#problems")).to_contain_text("<b>disk</b>")
    await assert_accessible(page)

    await page.get_by_role("link", name="two").click()
    await page.wait_for_load_state()
    await page.get_by_role("button", name="Drain").click()
    await page.locator("dialog[open] button").last.click()
    await expect(page.get_by_role("button", name="Undrain")).to_be_visible()
    assert (await NodeRecords(store.raw).list())[0].is_draining
    await assert_accessible(page)


@pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")  # aiosmtpd sets it itself
@pytest.mark.slow
async def test_channels_are_added_and_tested(page: Page, tmp_path: Path) -> None:
    async with mail_receiver(tmp_path) as mail, hook_receiver() as hook:
        await page.goto("/alerts")
        dialog = page.locator("dialog[open]")
        await page.get_by_role("button", name="Add e-mail").click()
        fields = {
            "Name": "ops",
            "Recipients": "a@example.test, b@example.test",
            "Sender": SMTP_USER,
            "Mail server": mail.url.removeprefix("smtp://"),
            "Login": SMTP_USER,
            "Password": SMTP_PASSWORD,
        }
        for label, value in fields.items():
            await dialog.get_by_label(label, exact=True).fill(value)
        await dialog.get_by_role("button", name="Add channel").click()
        await expect(dialog).to_contain_text("certificate is not trusted")
        await assert_accessible(page)
        await dialog.get_by_text("More options").click()
        await dialog.get_by_label("CA certificate").fill(mail.ca_pem)
        async with page.expect_navigation():
            await dialog.get_by_role("button", name="Add channel").click()
        assert mail.messages[0]["To"] == fields["Recipients"]

        await page.get_by_role("button", name="Add webhook").click()
        await dialog.get_by_label("Name").fill("chat")
        await dialog.get_by_label("URL").fill(hook.url)
        await dialog.get_by_role("button", name="Add channel").click()
        await expect(dialog).to_contain_text("whsec_")
        async with page.expect_navigation():
            await dialog.get_by_role("link", name="Done").click()
        hook.status = 500
        await page.locator("#channel-chat").get_by_role("button", name="Test").click()
        await expect(page.locator("#channel-chat")).to_contain_text("Failing")
        await assert_accessible(page)
        content = await page.content()
        assert not [secret for secret in ("whsec_", "secret-path", SMTP_PASSWORD) if secret in content]
