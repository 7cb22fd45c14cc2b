"""An app's History tab, and forking from a time on it."""

from __future__ import annotations

import asyncio
import math
import re
from dataclasses import replace

import pytest
from playwright.async_api import expect

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.endpoints.forks import GET_FORK, LIST_FORKS
from controller.model.endpoints.history import GET_HISTORY
from controller.model.history import AppTimeline, TimelineEvent, TimeSpan
from controller.model.releases import ProcessType
from controller.model.resources import format_time
from controller.web.views.app.history import CHART_S, chart_of, rows_of
from discovery import clock
from tests.controller.client import FullControllerClient
from tests.controller.fork_cluster import agents as agents
from tests.controller.fork_cluster import create_shop, deploy
from tests.support.browser import assert_accessible, browser_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in
from tests.support.virtual_time import real_time

HISTORY = "/apps/shop/history"


@pytest.fixture
async def volume_at(client: FullControllerClient, agents: object) -> str:
    """Deploy v1 with a volume that has no backups, then v2 and v3 without it. Return a time at which v1 served."""
    app = await create_shop(client, has_database=False)
    await asyncio.sleep(5)
    volume_at = format_time(clock.now_s())
    for version in ("2", "3"):
        await asyncio.sleep(5)
        app = await deploy(client, app, {"web": ProcessType(args=("serve",))}, {"VERSION": version})
    await asyncio.sleep(5)
    return volume_at


def test_rows_fold_backups_and_offer_only_times_that_work() -> None:
    kinds = {10: "release", 11: "backup", 12: "backup", 20: "release", 20.5: "database", 21: "backup", 30: "release"}
    events = tuple(TimelineEvent(at, kind, "") for at, kind in kinds.items())
    rows = rows_of(AppTimeline(events=events, spans=(TimeSpan(19, 20),)))
    assert [[event.at for event in row.events] for row in rows] == [[30], [21], [20.5], [20], [12, 11], [10]]
    assert [row.before_at for row in rows] == [0, 0, 20, 19, 0, 0]


def test_deploy_with_a_migration_is_offered_only_from_before_that() -> None:
    kinds = ("migration_start", "migration_end", "release", "release")
    events = tuple(TimelineEvent(10 * number, kind, "") for number, kind in enumerate(kinds, 1))
    assert [row.before_at for row in rows_of(AppTimeline(events=events, spans=(TimeSpan(1, 50),)))] == [39, 0, 0, 9]


def test_chart_is_not_compressed_by_an_old_release() -> None:
    events = (TimelineEvent(1, "release", ""), TimelineEvent(2.5 * CHART_S, "release", ""))
    spans = (TimeSpan(1, 2), TimeSpan(5, int(2.25 * CHART_S)))
    chart = chart_of(AppTimeline(events=events, spans=spans), 3 * CHART_S)
    assert ([*chart.marks["Deploys"]], [*chart.bars]) == ([50], [(0, 25)])


@pytest.mark.usefixtures("volume_at")
async def test_only_roles_that_may_fork_see_the_form(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    (span,) = (await client.send(GET_HISTORY("shop"))).spans
    for name, grant in (
        ("viewer", RoleGrant(role="viewer", can_read_secrets=True)),
        ("deployer", RoleGrant(role="deployer")),
        ("forker", RoleGrant(role="deployer", can_read_secrets=True)),
    ):
        token = await sign_in(controller, name, grant)
        text = (await replace(web, token=token).get(HISTORY)).text
        assert re.findall(r"(?m)^\s*Deployed (v\d)", text) == ["v3", "v2", "v1"]
        assert format_time(span.first_at) in text
        assert ("Show plan" in text, "just before" in text) == (name == "forker",) * 2


async def test_plan_names_what_is_left_out_and_the_fork_needs_consent(
    web: PageClient, client: FullControllerClient, volume_at: str
) -> None:
    form = {"name": "copy", "at": volume_at}
    for wrong in ("", "yesterday", "1970-01-01", "0001-01-01T00:00+05:00", "9999-12-31"):
        assert "is not a time in the past" in (await web.post(f"{HISTORY}/plan", form | {"at": wrong})).text
    text = (await web.post(f"{HISTORY}/plan", form)).text
    assert all(part in text for part in ("v1", "it has no backups", "choose a time from", "allows_partial"))
    assert (await web.post(f"{HISTORY}/forks", form)).status == 400
    assert not await client.send(LIST_FORKS("shop"))

    form |= {"allows_partial": "1", "request_id": "once"}
    (location,) = {(await web.post(f"{HISTORY}/forks", form)).headers["Location"] for _ in range(2)}
    await asyncio.sleep(20)
    fork = await client.send(GET_FORK("copy"))
    for path in (location, "/apps/copy/review-apps"):
        text = (await web.get(path)).text
        assert ("/apps/copy/fork/password" in text, fork.password in text) == (True, False)
    assert format_time(fork.target_at) == volume_at


@pytest.mark.usefixtures("volume_at")
@pytest.mark.slow
async def test_deployer_of_one_app_forks_it_from_just_before_a_deploy(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    grant = RoleGrant(role="deployer", can_read_secrets=True, app_id=(await client.app("shop")).id)
    token = await sign_in(controller, "alice", grant)
    with real_time():
        async with browser_page(web.origin, web.address, token) as page:
            await page.goto(HISTORY)
            await page.get_by_role("row").filter(has_text="Deployed v3").get_by_role("link").click()
            await page.get_by_label("Name").fill("copy")
            await assert_accessible(page)
            await page.get_by_role("button", name="Show plan").click()
            await expect(page.get_by_role("row").filter(has_text="Code and variables")).to_contain_text("v2")
            await assert_accessible(page)
            assert not await client.send(LIST_FORKS("shop"))
            await page.get_by_role("button", name="Create fork").click()
            await page.get_by_role("button", name="Show password").click()
            fork = await client.send(GET_FORK("copy"))
            await expect(page.get_by_text(fork.password)).to_be_visible()
            await expect(page.locator("a.external")).to_contain_text("copy.")
            await expect(page.get_by_role("log")).to_contain_text("Forked shop as copy")
            await assert_accessible(page)
    assert not (await client.send(GET_HISTORY("copy"))).spans  # A fork has no backups.
    deployed_at = (await client.send(GET_HISTORY("shop"))).events[-1].at
    assert (fork.target_at, (await client.current_release("copy")).env) == (
        math.ceil(deployed_at) - 1,
        {"VERSION": "2"},
    )
