"""Drive the dashboard with headless Chromium, and fail on anything that a user would see as broken."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from playwright.async_api import ConsoleMessage, Page, Request, async_playwright, expect

from tests.support.npm import tools_dir

CHROMIUM = Path("/usr/bin/chromium")
TIMEOUT_MS = 30_000
VIEWPORTS = ((390, 844), (1440, 900))


@asynccontextmanager
async def browser_page(origin: str, address: str, token: str = "", *, program: Path = CHROMIUM) -> AsyncIterator[Page]:
    """Yield a page that reaches `origin` at `address` (`IP:PORT`), signed in if there is a token.

    The block fails after a script error, a violation of the content security policy or a request to another origin.

    Call `page.route` before `page.goto`. A page that is already open can still send a request past a new route.
    """
    faults: list[str] = []

    def on_console(message: ConsoleMessage) -> None:
        is_failed_request = message.text.startswith(("Failed to load resource", "htmx: htmx:error: Failed to fetch"))
        is_missing_file = message.text.startswith("Failed to load resource") and "/static/" in message.location["url"]
        if message.type == "error" and (is_missing_file or not is_failed_request):
            faults.append(f"{message.text} ({message.location['url']})")

    def on_request(request: Request) -> None:
        if not request.url.startswith((f"{origin}/", "data:", "blob:")) and not request.is_navigation_request():
            faults.append(f"foreign request to {request.url}")

    expect.set_options(timeout=TIMEOUT_MS)
    args = [
        f"--host-resolver-rules=MAP {origin.partition('://')[2]} {address}",
        "--ignore-certificate-errors",
        "--no-proxy-server",
        "--disable-gpu",
        "--font-render-hinting=none",
    ]
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=program, args=args) as browser,
    ):
        context = await browser.new_context(base_url=origin, viewport={"width": 1440, "height": 900})
        context.on("console", on_console)
        context.on("request", on_request)
        context.on("weberror", lambda error: faults.append(str(error.error)))
        if token:
            await context.add_cookies(
                [{"name": "__Host-session", "value": token, "url": origin, "secure": True, "httpOnly": True}]
            )
        try:
            yield await context.new_page()
        finally:
            assert not faults, faults


async def assert_accessible(page: Page) -> None:
    """Fail if axe reports a violation, or if the page scrolls sideways."""
    if not await page.evaluate("'axe' in window"):
        await page.evaluate((tools_dir() / "axe-core/axe.min.js").read_text())
    violations = await page.evaluate(
        "axe.run({resultTypes: ['violations'], preload: false}).then(result => result.violations)"
    )
    faults = [
        (violation["id"], node["html"], node["failureSummary"])
        for violation in violations
        for node in violation["nodes"][:3]
    ]
    assert not faults, faults
    assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page scrolls sideways"


async def check_page(page: Page, name: str) -> None:
    """Assert that a page is accessible.

    With the variable SCREENSHOTS, do so on a phone and on a desktop in both themes, and save a picture of each as
    `SCREENSHOTS/NAME-WIDTH-THEME.png`.
    """
    directory = os.environ.get("SCREENSHOTS")
    if not directory:
        await assert_accessible(page)
        return
    for width, height in VIEWPORTS:
        await page.set_viewport_size({"width": width, "height": height})
        for theme in ("dark", "light"):
            await page.emulate_media(color_scheme=theme)
            await page.screenshot(path=Path(directory, f"{name}-{width}-{theme}.png"), full_page=True, caret="initial")
            await assert_accessible(page)
