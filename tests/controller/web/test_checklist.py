"""The overview shows what production still lacks, until the cluster has it."""

from __future__ import annotations

import asyncio
import html
import re
from dataclasses import replace
from pathlib import Path

from playwright.async_api import Page, expect

from controller import tables
from controller.admin import domain
from controller.daemon import ControllerDaemon
from controller.model.alerts import AlertChannel
from controller.model.auth import RoleGrant
from controller.model.recovery_kit import KitSettings
from controller.model.remedies import restart_remedy
from discovery import clock
from discovery.client import Store
from discovery.text import guide_reference
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from router.certificates import Certificates
from router.settings import update_settings
from router.tables import ACME_SETTINGS
from router.types import CertificateRecord, EdgeSettings
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.certificates.acme.support import PUBLIC
from tests.support.browser import check_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in
from tests.support.virtual_time import real_time


async def checklist(web: PageClient) -> str:
    reply = await web.get("/")
    assert reply.status == 200
    return reply.text.partition('<section id="checklist"')[2].partition("</section>")[0]


async def commands(web: PageClient) -> list[str]:
    """Return the commands of the open steps. Each must be in the guide to which its step links."""
    steps = re.findall(
        r'href="/guides/([^"#]+)[^"]*">Read(?:(?!</li>).)*?<code>(.*?)</code>', await checklist(web), re.S
    )
    for guide, command in steps:
        assert command in (await web.get(f"/guides/{guide}")).text
    return [html.unescape(command) for _, command in steps]


async def test_steps_tick_themselves_off(web: PageClient, raw_store: Store, short_dir: Path) -> None:
    await tables.BOOTSTRAP_OUTPUTS.put(raw_store, "cluster", {"domain": DOMAIN})
    await update_settings(raw_store, lambda _: EdgeSettings(domain=DOMAIN))
    await domain.set_dashboard_domain(raw_store, "")  # It stays reachable, at its alias under `localhost`.
    set_domain, enable_acme, set_up_kit = await commands(web)
    assert (enable_acme.split()[1:3], set_up_kit.split()[1:3]) == (["acme", "enable"], ["kit", "setup"])
    with real_time():
        assert await asyncio.to_thread(domain.main, ["--run-dir", str(short_dir), *set_domain.split()[2:]]) == 0
    assert await commands(web) == [enable_acme, set_up_kit]

    await ACME_SETTINGS.put(raw_store, "", PUBLIC)
    await tables.RECOVERY_KIT.put(raw_store, "", KitSettings(recipient="key", mac_key=b"key"))
    assert await commands(web) == ["hostd acme status", "hostd kit check"]

    await tables.RECOVERY_KIT.put(raw_store, "", KitSettings(recipient="key", mac_key=b"key", is_verified=True))
    now_s = clock.now_s()
    certificate = CertificateRecord(
        name="*.apps.example.com",
        source="custom",
        certificate="",
        private_key="",
        issuer="",
        issued_at=now_s,
        expires_at=now_s + 90 * 86400,
    )
    await Certificates(raw_store).put(certificate)
    assert await commands(web) == []
    assert "Set up alerts" in await checklist(web)

    await tables.ALERT_CHANNELS.put(raw_store, "ops", AlertChannel(id="1", name="ops", url="https://ops.test/"))
    assert await checklist(web) == ""


async def test_checklist_needs_a_role_on_the_cluster(web: PageClient, controller: ControllerDaemon) -> None:
    team = await controller.backend.directory.add_team("red")
    member = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="admin", team_id=team.id)))
    assert await checklist(member) == ""
    text = await checklist(replace(web, token=await sign_in(controller, "bob", RoleGrant(role="viewer"))))
    assert ("An alert channel" in text, "Set up alerts" in text) == (True, False)


async def test_overview_leads_to_a_remedy_and_to_the_guides(
    page: Page, client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    down = Condition("app-down", "Process web has only 0 of 1 jobs up.", "See `flynn ps --all`.", app=app.name)
    hint = f"Run `hostd router extend-ports`. See {guide_reference('limits', 'Ports for apps')}."
    limit = Condition("limit", "The cluster uses 9 of 10 ports for apps (90 %).", hint)
    await publish_problems(raw_store, "test", [down.offering(restart_remedy("restart web", app, "web")), limit])
    await page.goto("/")
    await expect(page.get_by_role("button", name="Copy hostd router extend-ports")).to_be_visible()
    await check_page(page, "overview")

    await page.get_by_role("button", name="Restart web", exact=True).click()
    await page.get_by_role("dialog").get_by_role("button", name="Restart web").click()
    await expect(page.get_by_text("The request was accepted.")).to_be_visible()
    assert any(deployment.restart for deployment in await client.deployments(app.id))

    await page.get_by_role("link", name='"Ports for apps" in the guide limits').click()
    await expect(page.get_by_role("heading", name="Ports for apps")).to_be_in_viewport()
    await check_page(page, "guide-limits")
    await page.goto("/guides/dashboard")
    assert await page.evaluate("[...document.images].every(image => image.naturalWidth)")
    await check_page(page, "guide-dashboard")
