"""A user's first week without a terminal, in Chromium, with a real Gitea and a real certificate authority.

The user does the same tasks for a compose project and for a single app. Root only enables ACME beforehand. The effect
of each task is checked as a visitor of the app. With SCREENSHOTS=DIRECTORY, the test also keeps pictures of the pages.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.async_api import expect

from controller.model.resources import format_time
from discovery import clock
from tests.lab.dashboard_user import SLOW_STEP_TIMEOUT_MS, DashboardUser, chromium_in
from tests.lab.snapshots import start_empty_node
from tests.production.tickets_checkout import TicketsCheckout
from tests.support.acme import KnotServer, running_knot, running_pebble
from tests.support.browser import browser_page
from tests.support.forge import REPOSITORY_NAME
from tests.support.gitea import GiteaServer, running_gitea
from tests.support.waiting import async_wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(3000)]

PROJECT_DOMAIN = "tickets.test"
APP_BRANCH = "single"
CREATE_TABLE = "echo 'CREATE TABLE tickets (seat text, is_printed boolean DEFAULT false)' | sql"
CLUSTER_PAGES = ("", "new", "catalog", "cluster", "alerts", "users", "teams", "tokens", "audit", "guides", "account")


@dataclass
class FirstWeek:
    """The cluster and its surroundings. The user's developers push to `gitea`, and the DNS provider is `knot`."""

    node: Machine
    gitea: GiteaServer
    knot: KnotServer
    checkout: TicketsCheckout

    def request(self, domain: str, path: str) -> str:
        url = f"https://{domain}/cgi-bin/api/{path}"
        return self.node.try_run("curl", "-fsSk", "-m", "20", "--connect-to", "::127.0.0.1:", url).out

    async def wait_for_seats(self, domain: str, *seats: str) -> None:
        def has_seats() -> bool:
            answer = self.request(domain, "tickets")
            return bool(answer) and json.loads(answer).keys() == set(seats)

        await async_wait_until(f"{domain} has the tickets {seats}", has_seats, 120)

    def in_web_job(self, app: str, command: str) -> str:
        return self.node.run("flynn", "-a", app, "exec", "web", "--", "sh", "-c", command).strip()


@pytest.fixture
def week(lab: Lab, tmp_path: Path) -> Iterator[FirstWeek]:
    node = start_empty_node(lab)
    (tmp_path / "clone").mkdir()
    with (
        running_gitea(lab.gateway, node, tmp_path / "clone") as gitea,
        running_knot(tmp_path / "knot", lab.gateway, 53) as knot,
        running_pebble(tmp_path / "pebble", knot) as ca,
    ):
        (node.root / "root/pebble.pem").write_text(ca.ca_file.read_text())
        options = (f"--resolver={knot.address}", f"--directory={ca.directory_url}", "--ca-file=/root/pebble.pem")
        node.run("hostd", "acme", "enable", "--email=ops@lab.test", "--accept-terms", *options)
        checkout = TicketsCheckout(gitea.clone.directory)
        checkout.write_next_version()
        gitea.push("Tickets")
        yield FirstWeek(node, gitea, knot, checkout)


async def look_at_tabs(user: DashboardUser, app: str, state: str) -> None:
    """Open every tab of an app. This is not a task, so it follows the addresses of the links."""
    page = user.page
    await page.goto(f"/apps/{app}")
    await user.look(f"{state}-{app}-summary")
    addresses = "links => links.map(link => link.getAttribute('href'))"
    for group_path in (await page.locator(".tabs a").evaluate_all(addresses))[1:]:
        await page.goto(group_path)
        for path in await page.locator(".subtabs a").evaluate_all(addresses):
            response = await page.goto(path)
            assert response is not None
            assert response.ok, path
            await user.look(f"{state}-{app}-{path.rpartition('/')[2]}")


async def look_at_cluster_pages(user: DashboardUser, state: str) -> None:
    for name in CLUSTER_PAGES:
        await user.page.goto(f"/{name}")
        await user.look(f"{state}-{name or 'overview'}")


async def start_project(user: DashboardUser, week: FirstWeek) -> None:
    await user.follow("Create an app")
    await user.type("Forge URL", week.gitea.origin)
    await user.type("Access token", week.gitea.token)
    await user.press("Connect")
    await user.follow(REPOSITORY_NAME)
    await user.press("Show plan")
    await user.type("Domain of web", PROJECT_DOMAIN)
    await user.press("Generate VENUE")
    await user.look("plan-project")
    await user.press("Deploy")
    await user.see("Building", "#output[data-stream]")
    await user.look("building-attempt")
    await user.finish_attempt()


async def start_app(user: DashboardUser) -> None:
    await user.follow("New app")
    await user.follow(REPOSITORY_NAME)
    await user.type("Name", "single")
    await user.type("Branch", APP_BRANCH)
    await user.press("Show plan")
    await user.see("is built as one app")
    await user.look("plan-app")
    await user.press("Deploy")
    await user.finish_attempt()


async def wait_for_push(user: DashboardUser, commit: str, state: str) -> None:
    """Wait on the Summary until it shows the result of a commit."""
    await user.see(commit[:8], "#last-deploy")
    await expect(user.page.locator("#last-deploy .state").first).to_have_text(state, timeout=SLOW_STEP_TIMEOUT_MS)


async def add_postgres(user: DashboardUser, variable: str) -> None:
    await user.open_tab("Databases")
    await user.press("Add database")
    await user.type("Variable (optional)", variable)
    await user.press("Create database")
    card = user.page.locator("[id^=database-]", has_text=variable)
    await expect(card).to_contain_text("Ready", timeout=SLOW_STEP_TIMEOUT_MS)
    await expect(card.locator(".callout")).to_have_count(0, timeout=SLOW_STEP_TIMEOUT_MS)


async def paste_variables(user: DashboardUser, button: str) -> None:
    await user.open_tab("Variables")
    await user.click(user.page.get_by_text("Paste a .env file"))
    await user.type("Variables to add or replace", '# The hall\nexport VENUE="Town hall"\nDOORS=19:30')
    await user.press(button)


async def add_domain(user: DashboardUser, week: FirstWeek, domain: str) -> None:
    await user.open_tab("Routes")
    await user.press("Add domain")
    await user.type("Domain", domain)
    await user.press("Add route")
    await user.see("Waiting for the DNS record")
    await user.see("The certificate is pending")
    await user.look("domain-waiting")
    record_type, name, value = await user.page.locator("#dns td code").all_inner_texts()
    week.knot.set(name, record_type, value)
    await user.see("The DNS record is correct")
    await user.see("The certificate is valid")
    await user.look("domain-valid")


async def fail_and_fix_build(user: DashboardUser, week: FirstWeek, branch: str, app: str) -> None:
    dockerfile = (week.checkout.directory / "Dockerfile").read_text()
    broken = week.gitea.push("Broken", branch, Dockerfile=dockerfile + "RUN echo Missing $((6 * 7)) && false\n")
    await wait_for_push(user, broken, "Failed")
    await user.look(f"failed-{app}-summary")
    await user.follow("View log")
    await user.see("Missing 42", "#output")
    await user.look(f"failed-{app}-attempt")
    await user.open_tab("Deploys")
    await user.look(f"failed-{app}-deploys")
    fixed = week.gitea.push("Fixed", branch, Dockerfile=dockerfile)
    await user.see(fixed[:8], "#history")
    await user.look(f"building-{app}-deploys")
    await user.follow("Summary")
    await wait_for_push(user, fixed, "Deployed")


async def raise_memory_limit(user: DashboardUser) -> None:
    await user.open_tab("Processes")
    await user.press("Edit limits of web")
    await user.type("Memory", "1536M")
    await user.press("Save and restart")
    await user.finish_change()
    await user.see("1.5 GiB", "#settings-web")


async def add_volume(user: DashboardUser) -> None:
    await user.open_tab("Volumes")
    await user.press("Add volume")
    await user.type("Name", "uploads")
    await user.type("Directory", "/uploads")
    await user.type("Capacity", "64M")
    await user.press("Add and restart")
    await user.finish_change()


async def run_command(user: DashboardUser, command: str) -> None:
    await user.open_tab("Run")
    await user.type("Command", f"{command} && echo Result $((6 * 7))")
    await user.press("Run")
    await user.see("Exit status 0", "#command")
    await user.see("Result 42", "#output")
    await user.look("command")


async def look_at_data(user: DashboardUser, seat: str) -> None:
    await user.open_tab("Databases")
    await user.follow("Console", user.page.locator("[id^=database-]").first)
    await user.press("Open console")
    await user.see("=>", ".xterm-rows")
    await user.page.keyboard.type("SELECT upper(seat) FROM tickets;\nDELETE FROM tickets;\n")
    await user.see(seat.upper(), ".xterm-rows")
    await user.see("ERROR", ".xterm-rows")
    await user.look("console")


async def time_before_a_mistake(week: FirstWeek, app: str) -> int:
    """Delete all tickets, and return a whole second at which they still existed."""
    target_at = math.ceil(clock.now_s()) + 1
    await asyncio.sleep(target_at + 1 - clock.now_s())
    week.in_web_job(app, "echo 'DELETE FROM tickets' | sql")
    return target_at


async def restore_data(user: DashboardUser, name: str, target_at: int) -> None:
    await user.open_tab("History")
    await user.type("Restore to (UTC)", format_time(target_at))
    await user.press("Restore to this time")
    await user.type(f"Type {name} to confirm", name)
    await user.look(f"restore-{name}")
    await user.click(user.page.locator("#plan button"))
    await user.finish_change()


async def invite_colleague(user: DashboardUser) -> None:
    await user.follow("Users")
    await user.press("Invite user")
    await user.type("Name", "bob")
    await user.choose("Scope", "No role yet")
    await user.press("Create invitation")
    await user.see("/setup#", "[data-secret]")


async def do_daily_tasks(user: DashboardUser, week: FirstWeek, name: str, web_app: str, domain: str) -> None:
    """Each task starts on the Summary of the app that it concerns. For a project, that may be its web service."""
    page = user.page
    await page.goto(f"/apps/{web_app}")
    with user.task(f"{name}: raise a memory limit"):
        await raise_memory_limit(user)
    await page.goto(f"/apps/{web_app}")
    with user.task(f"{name}: add a volume"):
        await add_volume(user)
    await page.goto(f"/apps/{web_app}")
    with user.task(f"{name}: run a one-off command"):
        await run_command(user, "echo Poster >/uploads/poster")
    assert week.in_web_job(web_app, "cat /uploads/poster") == "Poster"

    week.request(domain, "order?balcony")
    await page.goto(f"/apps/{web_app}")
    with user.task(f"{name}: look at the data"):
        await look_at_data(user, "balcony")
    await week.wait_for_seats(domain, "balcony")

    target_at = await time_before_a_mistake(week, web_app)
    await week.wait_for_seats(domain)
    await page.goto(f"/apps/{name}")
    with user.task(f"{name}: restore earlier data"):
        await restore_data(user, name, target_at)
    await week.wait_for_seats(domain, "balcony")


async def work_on_project(user: DashboardUser, week: FirstWeek) -> None:
    page = user.page
    await page.goto("/")
    with user.task("shop: from the empty dashboard to a private project with a database and a domain"):
        await start_project(user, week)
    assert max(user.clicks_by_task.values()) <= 10
    await week.wait_for_seats(PROJECT_DOMAIN)

    await page.goto("/apps/shop")
    await user.see(PROJECT_DOMAIN, "#status")
    await user.see("Finished", "#service-shop-migrate")
    with user.task("shop: deploy on each push"):
        week.checkout.write_next_version()
        await wait_for_push(user, week.gitea.push("Second"), "Deployed")
    assert json.loads(week.request(PROJECT_DOMAIN, "versions"))["web"] == 2

    await page.goto("/apps/shop-web")
    with user.task("shop: add a domain"):
        await add_domain(user, week, f"www.{PROJECT_DOMAIN}")
    await page.goto("/apps/shop-web")
    with user.task("shop: add a second PostgreSQL database"):
        await add_postgres(user, "ARCHIVE_URL")
    await do_daily_tasks(user, week, "shop", "shop-web", f"www.{PROJECT_DOMAIN}")

    await page.goto("/apps/shop")
    with user.task("shop: set variables in bulk"):
        await paste_variables(user, "Save and deploy")
        await user.finish_attempt()
    await page.goto("/apps/shop")
    with user.task("shop: watch a failing build, and fix it"):
        await fail_and_fix_build(user, week, "main", "shop")
    # These deploys of the compose file have kept everything that was set in the browser.
    assert week.in_web_job("shop-web", "echo $VENUE ${ARCHIVE_URL%%:*}; cat /uploads/poster").splitlines() == [
        "Town hall postgres",
        "Poster",
    ]
    await week.wait_for_seats(f"www.{PROJECT_DOMAIN}", "balcony")
    await page.goto("/apps/shop-web/processes")
    await user.see("1.5 GiB", "#settings-web")


async def undo_destructive_release(user: DashboardUser, week: FirstWeek) -> None:
    """The release drops the column that has the orders, and its web process crashes."""
    page = user.page
    await page.goto("/apps/shop")
    week.checkout.write_next_version(is_broken=True)
    await wait_for_push(user, week.gitea.push("Destructive"), "Failed")
    assert not week.request(PROJECT_DOMAIN, "tickets")
    await user.see("on data that a migration has changed", "#problems")
    await user.look("failed-migration-summary")
    await page.goto("/")
    await user.look("failed-overview")

    await page.goto("/apps/shop")
    with user.task("shop: undo a deploy with its data"):
        await user.follow("Undo this deploy with its data", page.locator("#last-deploy"))
        await user.type("Type shop to confirm", "shop")
        await user.look("rollback-plan")
        await user.press("Roll back code and data")
        await user.finish_change()
    await week.wait_for_seats(PROJECT_DOMAIN, "balcony")
    versions = json.loads(week.request(PROJECT_DOMAIN, "versions"))
    assert (versions["web"], versions["schema"]) == (2, 2)

    with user.task("shop: undo that"):
        await user.follow("Undo the switch")
        await user.type("Type shop to confirm", "shop")
        await user.press("Switch back")
        await user.finish_change()

    def has_migrated_data() -> bool:
        return bool(json.loads(week.request(PROJECT_DOMAIN, "versions") or "{}").get("schema") == 3)

    await async_wait_until("the migrated data is back", has_migrated_data, 120)


async def work_on_app(user: DashboardUser, week: FirstWeek) -> None:
    page = user.page
    domain = "single.test"
    directory = week.checkout.directory
    week.checkout.write_next_version()
    (directory / "compose.yaml").unlink()
    week.gitea.push("Single", APP_BRANCH, Dockerfile=(directory / "Dockerfile").read_text() + "EXPOSE 8080\n")
    await page.goto("/")
    with user.task("single: deploy a private repository"):
        await start_app(user)
    await page.goto("/apps/single")
    with user.task("single: deploy on each push"):
        await wait_for_push(user, week.gitea.push("Pushed", APP_BRANCH), "Deployed")
    assert week.in_web_job("single", "cat /app/index.html") == "Pushed"
    with user.task("single: deploy again"):
        await user.press("Deploy")
        await user.finish_attempt()

    await page.goto("/apps/single")
    with user.task("single: add PostgreSQL"):
        await add_postgres(user, "DATABASE_URL")
    await run_command(user, CREATE_TABLE)
    await page.goto("/apps/single")
    with user.task("single: set variables in bulk"):
        await paste_variables(user, "Apply changes")
        await expect(page.locator("#history tr", has_text="VENUE")).to_contain_text("Current", timeout=120_000)
    assert week.in_web_job("single", "echo $VENUE $DOORS") == "Town hall 19:30"
    await page.goto("/apps/single")
    with user.task("single: add a domain"):
        await add_domain(user, week, domain)
    await page.goto("/apps/single")
    await user.see(domain, "#status")
    with user.task("single: watch a failing build, and fix it"):
        await fail_and_fix_build(user, week, APP_BRANCH, "single")
    await do_daily_tasks(user, week, "single", "single", domain)


async def test_first_week_needs_no_terminal(lab: Lab, week: FirstWeek, tmp_path: Path) -> None:
    (link,) = re.findall(r"https://\S+/setup#\S+", week.node.run("hostd", "signin", "link"))
    origin = link.partition("/setup")[0]
    async with browser_page(origin, f"{week.node.address}:443", program=chromium_in(lab, tmp_path)) as page:
        user = DashboardUser(page)
        await user.become_administrator(link)
        await user.press("Sign out")
        with user.task("sign in"):
            await user.sign_in()
        await look_at_cluster_pages(user, "empty")

        await work_on_project(user, week)
        await look_at_tabs(user, "shop", "healthy")
        await undo_destructive_release(user, week)
        await work_on_app(user, week)
        await look_at_tabs(user, "single", "healthy")
        await page.goto("/")
        await user.look("healthy-overview")
        with user.task("invite a colleague"):
            await invite_colleague(user)
