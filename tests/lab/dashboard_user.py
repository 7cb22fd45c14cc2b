"""A user who works only with the mouse and the keyboard, in Chromium on a lab machine, and counts the clicks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.async_api import Locator, Page, expect

from controller.web.pages import APP_TABS
from tests.support.browser import CHROMIUM, check_page
from tests.support.signin import PASSWORD, totp_code
from vagrant.lab.cluster import Lab

SLOW_STEP_TIMEOUT_MS = 300_000
USER_NAME = "alice"


def chromium_in(lab: Lab, directory: Path) -> Path:
    """Return a program that starts Chromium in the network namespace of a new machine.

    Chromium aborts its requests whenever an address changes, and concurrent tests change those of the host.
    """
    machine = lab.add()
    # The machine's link-local IPv6 address would appear a second or two later, which is such a change too.
    machine.run("sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=1")
    program = directory / "chromium"
    program.write_text(f'#!/bin/sh\nexec nsenter --net=/run/netns/{machine.link} {CHROMIUM} "$@"\n')
    program.chmod(0o755)
    return program


class DashboardUser:
    """Typing is not counted, and neither is the click into a text field. Choosing from a list counts as one click."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.clicks_by_task: dict[str, int] = {}
        self._click_count = 0
        self._totp_key = ""
        page.set_default_timeout(SLOW_STEP_TIMEOUT_MS / 3)

    @contextmanager
    def task(self, name: str) -> Iterator[None]:
        """Record the clicks of a block."""
        self._click_count = 0
        yield
        self.clicks_by_task[name] = self._click_count
        print(f"{self._click_count:3} clicks: {name}", flush=True)

    async def click(self, target: Locator) -> None:
        self._click_count += 1
        await target.click(timeout=SLOW_STEP_TIMEOUT_MS)

    async def press(self, name: str, scope: Locator | None = None) -> None:
        await self.click((scope or self.page).get_by_role("button", name=name, exact=True).filter(visible=True).first)

    async def confirm(self) -> None:
        await self.click(self.page.locator("#confirm-yes"))

    async def follow(self, name: str, scope: Locator | None = None) -> None:
        link = (scope or self.page).get_by_role("link", name=name, exact=True).first
        await expect(link).to_be_visible(timeout=SLOW_STEP_TIMEOUT_MS)
        async with self.page.expect_navigation():
            await self.click(link)

    async def choose(self, label: str, option: str) -> None:
        self._click_count += 1
        await self.page.get_by_label(label, exact=True).select_option(label=option)

    async def type(self, label: str, text: str) -> None:
        await self.page.get_by_label(label, exact=True).filter(visible=True).first.fill(text)

    async def open_tab(self, name: str) -> None:
        """Open a tab of the current app. The link of a group leads to its first tab."""
        navigation = self.page.get_by_role("navigation", name="App")
        (group,) = (group for group, names in APP_TABS.items() if name.lower() in names)
        await self.follow(group, navigation)
        if not self.page.url.endswith(f"/{name.lower()}"):
            await self.follow(name, navigation)

    async def see(self, text: str, selector: str = "main") -> None:
        """Wait for a text. If it does not appear, the error has what the page shows instead."""
        await expect(self.page.locator(selector)).to_contain_text(text, timeout=SLOW_STEP_TIMEOUT_MS)

    async def finish_change(self) -> None:
        """Wait on the page of a change until it has succeeded, and leave that page."""
        await expect(self.page.locator("#change .callout:not(.info)")).to_be_visible(timeout=SLOW_STEP_TIMEOUT_MS)
        assert "Done." in await self.page.inner_text("#change"), await self.page.inner_text("main")
        await self.follow("Continue")

    async def finish_attempt(self, expected_state: str = "Deployed") -> None:
        """Wait on the page of an attempt until it has ended."""
        await expect(self.page.locator("#attempt ~ section #output:not([data-stream])")).to_be_visible(
            timeout=SLOW_STEP_TIMEOUT_MS
        )
        state = await self.page.locator("#attempt .state").first.inner_text()
        assert state == expected_state, await self.page.inner_text("main")

    async def look(self, name: str) -> None:
        await check_page(self.page, name)

    async def become_administrator(self, link: str) -> None:
        await self.page.goto(link, timeout=SLOW_STEP_TIMEOUT_MS)  # The first request starts the dashboard.
        await self.type("User name", USER_NAME)
        await self.page.get_by_label("Password").fill(PASSWORD)
        self._totp_key = await self.page.inner_text("#totp-key")
        await self.page.get_by_label("Code from").fill(totp_code(self._totp_key))
        await self.press("Save and sign in")
        await self.click(self.page.get_by_text("I have saved"))
        await self.see("Deploy your first app")

    async def sign_in(self) -> None:
        await self.type("User name", USER_NAME)
        await self.type("Password", PASSWORD)
        await self.press("Continue")
        await self.type("Code from the app", totp_code(self._totp_key, steps_ahead=1))
        await self.press("Sign in")
        await self.see("Overview")
