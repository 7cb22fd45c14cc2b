"""An administrator's first session in headless Chromium, on three nodes.

Every change to the app is made in the browser. Its effect is checked on the page, and also outside the dashboard.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.async_api import Locator, Page, expect

from controller.web.pages import APP_TABS
from tests.lab.dashboard_user import SLOW_STEP_TIMEOUT_MS, DashboardUser, chromium_in
from tests.support.browser import assert_accessible, browser_page
from tests.support.forge import TOKEN, serve_repository
from tests.support.waiting import async_wait_until
from vagrant.lab.cluster import Lab, cache_base_image
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(2400)]
APP = "shop"
SERVER = """
import os
from wsgiref.simple_server import make_server

def application(request, start_response):
    start_response("200 OK", [])
    return [os.environ.get("BANNER", os.environ["GREETING"]).encode()]

make_server("", int(os.environ["PORT"]), application).serve_forever()
"""
FILES = {"server.py": SERVER, "requirements.txt": "", "Procfile": "web: python server.py\n"}


@pytest.fixture
def first_link(lab: Lab) -> str:
    """Install three nodes, and return the link that `make up` printed."""
    node = lab.add()
    (link,) = re.findall(r"https://\S+/setup#\S+", node.run("make", "up", cwd=str(ROOT), timeout_s=1200))
    cache_base_image(node)
    for _ in range(2):
        lab.add_node()
    return str(link)


@pytest.fixture
def repository_url(lab: Lab, tmp_path: Path) -> Iterator[str]:
    with serve_repository(tmp_path, lab.gateway) as repository:
        repository.commit(FILES)
        yield repository.url


def fetch(node: Machine, path: str = "/") -> str:
    return node.run("curl", "-fsS", "-m", "30", "-H", f"Host: {APP}.flynn.test", f"http://127.0.0.1{path}")


async def press(scope: Page | Locator, name: str) -> None:
    await scope.get_by_role("button", name=name, exact=True).click()


async def navigate(page: Page, name: str) -> None:
    """Follow a link of the main navigation or of the app's tabs, after checking the current page with axe."""
    await assert_accessible(page)
    groups = [group for group, names in APP_TABS.items() if name.lower() in names]
    for label in (*groups, name):
        async with page.expect_navigation():
            await page.get_by_role("navigation").get_by_role("link", name=label, exact=True).first.click()


async def create_app(page: Page, repository_url: str) -> None:
    await navigate(page, "New app")
    await page.get_by_role("link", name="Git URL").click()
    await page.get_by_label("Name", exact=True).fill(APP)
    await page.get_by_label("Repository URL").fill(repository_url)
    await page.get_by_label("Access token").fill(TOKEN)
    await page.get_by_label("Variables").fill("GREETING=Hello")
    await press(page, "Show plan")
    await expect(page.get_by_text("is built as one app")).to_be_visible(timeout=SLOW_STEP_TIMEOUT_MS)
    await press(page, "Deploy")
    await page.wait_for_url(f"/apps/{APP}/attempts/1", timeout=SLOW_STEP_TIMEOUT_MS)
    await expect(page.locator("main")).to_contain_text("Python", timeout=SLOW_STEP_TIMEOUT_MS)
    await expect(page.locator("main .state", has_text="Deployed")).to_be_visible(timeout=SLOW_STEP_TIMEOUT_MS)
    await page.goto(f"/apps/{APP}")


async def add_postgres(page: Page) -> None:
    await navigate(page, "Databases")
    await press(page, "Add database")
    await press(page, "Create database")
    card = page.locator(f"#database-{APP}-postgres")
    await expect(card).to_contain_text("Ready", timeout=SLOW_STEP_TIMEOUT_MS)
    await expect(card.locator(".callout")).to_have_count(0, timeout=SLOW_STEP_TIMEOUT_MS)


async def scale(page: Page) -> None:
    await navigate(page, "Processes")
    await page.get_by_label("Jobs of web").fill("3")
    async with page.expect_navigation(timeout=SLOW_STEP_TIMEOUT_MS):
        await press(page, "Scale web")
    await expect(page.locator("#jobs .state")).to_have_text(["Up"] * 3, timeout=SLOW_STEP_TIMEOUT_MS)


async def search_logs(page: Page, node: Machine) -> None:
    await navigate(page, "Logs")
    lines = page.locator("#log .line")
    for path in ("/cart", "/checkout"):
        fetch(node, path)
        await expect(lines.filter(has_text=f"GET {path}")).to_have_count(1)
    await page.locator("input[name=q]").fill("checkout")
    await page.keyboard.press("Enter")
    await expect(lines).to_have_text([re.compile("GET /checkout")])
    await page.wait_for_load_state()


async def see_load(page: Page, node: Machine) -> None:
    await navigate(page, "Metrics")

    async def shows_load() -> bool:
        return bool(re.match("[1-9]", await page.inner_text("#chart-requests .peak")))

    await expect(page.locator("#chart-requests canvas")).to_be_visible()
    assert not await shows_load()
    assert fetch(node, "/products/[1-600]").count("Hello") == 600
    await async_wait_until("the chart peaks at one request per second or more", shows_load, 120)
    await expect(page.locator("#chart-latency .p99")).to_contain_text(" ms")


async def roll_back(page: Page, node: Machine) -> None:
    async def expect_release(number: int) -> None:
        await expect(page.locator(f"#release-{number}")).to_contain_text("Current", timeout=SLOW_STEP_TIMEOUT_MS)

    await navigate(page, "Deploys")
    current_row = page.locator("#history tr", has_text="Current")
    good_number = int((await current_row.locator("td").first.inner_text()).rpartition("v")[2])
    await navigate(page, "Variables")
    await press(page, "Add variable")
    await page.get_by_label("New name").fill("BANNER")
    await page.get_by_label("New value").fill("Closed")
    await press(page, "Apply changes")
    await expect_release(good_number + 1)
    assert fetch(node) == "Closed"
    await press(page, f"Roll back to v{good_number}")
    await page.click("#confirm-yes")
    await page.get_by_role("link", name="Continue").click(timeout=SLOW_STEP_TIMEOUT_MS)
    await expect_release(good_number + 2)
    assert fetch(node) == "Hello"


async def use_terminal(page: Page) -> None:
    await navigate(page, "Terminal")
    await press(page, "Open terminal")
    screen = page.locator(".xterm-rows")
    await expect(screen).to_contain_text(f"@{APP}-web-")
    await page.keyboard.type("echo $GREETING-$((6 * 7))-${DATABASE_URL%%:*}\n")
    await expect(screen).to_contain_text("Hello-42-postgres")
    await press(page, "Disconnect")


async def lose_node(page: Page, node: Machine) -> None:
    await navigate(page, "Overview")
    await expect(page.locator("[id^=app-postgres-] .state")).to_have_text("Up", timeout=SLOW_STEP_TIMEOUT_MS)
    await navigate(page, "Cluster")
    await expect(page.locator("#nodes .state.ok")).to_have_count(3)
    cut_power([node])
    await expect(page.locator(f"#node-{node.name} .state")).to_have_text("Down", timeout=SLOW_STEP_TIMEOUT_MS)
    await expect(page.locator("#nodes .state.ok")).to_have_count(2)
    await navigate(page, "Overview")
    problem = f"Node {node.name} ({node.address}) is down."
    await expect(page.locator("#problems")).to_contain_text(problem, timeout=SLOW_STEP_TIMEOUT_MS)


async def sign_out(page: Page) -> None:
    (session,) = [cookie["value"] for cookie in await page.context.cookies() if cookie["name"] == "__Host-session"]
    await press(page, "Sign out")
    await page.wait_for_url("/signin")
    await page.context.add_cookies([{"name": "__Host-session", "value": session, "url": page.url, "secure": True}])
    await page.goto("/cluster")
    await expect(page).to_have_url(re.compile(r"/signin\?next="))


async def test_from_first_link_to_sign_out(lab: Lab, first_link: str, repository_url: str, tmp_path: Path) -> None:
    node = lab["a"]
    chromium = chromium_in(lab, tmp_path)
    async with browser_page(first_link.partition("/setup")[0], f"{node.address}:443", program=chromium) as page:
        await DashboardUser(page).become_administrator(first_link)
        await create_app(page, repository_url)
        assert fetch(node) == "Hello"
        await add_postgres(page)
        assert "42" in node.run("flynn", "-a", APP, "pg", "psql", "--", "-c", "select 6 * 7")
        await scale(page)
        jobs = json.loads(node.run("flynn", "-a", APP, "ps", "--json"))
        assert sorted(job["host_id"] for job in jobs if job["type"] == "web") == ["a", "b", "c"]
        await search_logs(page, node)
        await see_load(page, node)
        await roll_back(page, node)
        await use_terminal(page)
        await lose_node(page, lab["c"])
        assert fetch(node) == "Hello"
        await sign_out(page)
