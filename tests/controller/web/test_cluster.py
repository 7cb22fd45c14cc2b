"""The Cluster and Alerts pages in a browser."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.alerts import AlertChannel
from controller.server.cluster_status import current_problems
from controller.state.store import ControllerStore
from discovery.wire.tls.certificates import create_ca
from hostd.client import NodeRecords
from hostd.problems import publish_problems
from hostd.tables import DRILL, SILENCES
from hostd.types.cluster import Node
from hostd.types.conditions import Condition
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.alert_receivers import SMTP_PASSWORD, SMTP_USER, hook_receiver, mail_receiver
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient
from tests.support.waiting import async_wait_until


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
    await expect(page.locator("#totals .stat").filter(has_text="Jobs")).to_contain_text("no response")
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


async def test_forms_drain_a_node_and_manage_channels(
    web: PageClient, store: ControllerStore, controller: ControllerDaemon
) -> None:
    await NodeRecords(store.raw).add(Node(id="two", address="10.0.0.2"))
    for action in ("drain", "undrain"):
        await web.post(f"/cluster/nodes/two/{action}")
        assert (await NodeRecords(store.raw).list())[0].is_draining == (action == "drain")
    assert [(await web.get(f"/cluster/nodes/{name}")).status for name in ("one", "three")] == [200, 404]
    assert "whsec_" in (await web.post("/alerts", {"name": "chat", "url": "https://a.test", "skips_test": 1})).text
    mail = {
        "name": "ops",
        "scheme": "smtp",
        "server": "a.test",
        "recipients": "a@a.test,b@a.test",
        "sender": "c@a.test",
        "skips_test": 1,
    }
    assert (await web.post("/alerts", mail)).status == 303
    await web.post("/alerts/chat/remove")
    assert [channel.name for channel in await controller.backend.alert_channels.describe_all()] == ["ops"]


async def test_cluster_page_counts_jobs_and_the_only_node_is_not_drained(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 2)
    assert "one × 2" in (await web.get("/cluster")).text
    assert host.up_jobs()[0].spec.id in (await web.get("/cluster/nodes/one")).text
    assert (await web.post("/cluster/nodes/one/drain")).status == 412


async def test_mail_channel_keeps_every_field_of_its_form(web: PageClient, store: ControllerStore) -> None:
    fields = {
        "name": "ops",
        "sender": "c@a.test",
        "username": "bot",
        "password": " hunter2 ",
        "ca_pem": create_ca("CA").certificate_pem.decode().strip(),
    }
    await web.post(
        "/alerts",
        {**fields, "scheme": "smtps", "server": "a.test", "recipients": "a@a.test, b@a.test", "skips_test": 1},
    )
    (record,) = (item.value for item in (await store.raw.range("/controller/")).items if b"hunter2" in item.value)
    channel = msgspec.json.decode(record, type=AlertChannel)
    assert {name: getattr(channel, name) for name in fields} == fields
    assert (channel.url, channel.recipients) == ("smtps://a.test", ("a@a.test", "b@a.test"))
    assert 'id="channel-ops"' in (await web.get("/alerts")).text
    assert (await web.post("/alerts/other/test")).status == 404


async def test_silence_is_added_shown_and_removed(web: PageClient, store: ControllerStore) -> None:
    await publish_problems(store.raw, "test", [Condition("disk", "It is full.")])
    assert (await web.post("/silences", {"reason": "New disk", "duration": "1 hour", "kind": "disk"})).status == 303
    await async_wait_until("the problem is listed", lambda: current_problems(store))
    page = (await web.get("/alerts")).text
    assert all(text in page for text in ("New disk", "kind disk", "Silenced, ends"))
    (id,) = (await SILENCES.list(store.raw)).names()
    await web.post(f"/silences/{id}/remove")
    assert "Silenced" not in (await web.get("/alerts")).text


async def test_pages_say_that_the_cluster_is_a_drill(web: PageClient, store: ControllerStore) -> None:
    assert "is a drill" not in (await web.get("/alerts")).text
    await DRILL.put(store.raw, "", "backup")
    assert "is a drill" in (await web.get("/alerts")).text
