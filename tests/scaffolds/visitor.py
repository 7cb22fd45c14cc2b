"""A visitor with Chromium, who trusts the cluster's CA and notices assets that do not load."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import Error as PlaywrightError
from playwright.sync_api import Page, Request, Response, sync_playwright

from tests.support.browser import CHROMIUM, TIMEOUT_MS
from vagrant.lab.sandbox import sh

ASSET_TYPES = ("stylesheet", "script", "image", "font")


@dataclass(frozen=True)
class NoteForm:
    """A page with one text field and its button. Its methods fail with an assertion or Playwright's error."""

    path: str = "/"
    has_storage: bool = False

    def save(self, page: Page, text: str) -> None:
        for path in dict.fromkeys(["/", self.path]):
            open_page(page, path)
        page.get_by_role("textbox").fill(text)
        page.get_by_role("button", name="Save").click()
        _wait_for_text(page, text, "the form was not accepted")

    def find(self, page: Page, text: str) -> None:
        open_page(page, self.path)
        page.get_by_role("textbox").wait_for()
        if self.has_storage:
            _wait_for_text(page, text, "the saved text is gone")


def open_page(page: Page, path: str) -> None:
    """Load a page, and wait until its scripts have loaded, so that they handle its form."""
    response = page.goto(path, wait_until="networkidle")
    assert response is not None
    assert response.ok, f"{path} does not load"


def _wait_for_text(page: Page, text: str, failure: str) -> None:
    try:
        # A debug page also shows the submitted text. `visit` notices its status.
        page.get_by_text(text).first.wait_for()
    except PlaywrightError:
        raise AssertionError(failure) from None


@contextmanager
def visit(origin: str, address: str, ca_file: Path, screenshot: Path) -> Iterator[Page]:
    """Yield a page that reaches `origin` at the IP address `address`, and take a screenshot at the end.

    Raises `AssertionError` if the block fails, or if an asset, a page or a form's request of the app does.
    Other sites are unreachable, and their assets are ignored.
    """
    host = urlsplit(origin).hostname
    faults: list[str] = []

    def on_response(response: Response) -> None:
        request = response.request
        is_asset = request.resource_type in ASSET_TYPES
        if response.status >= 400 and (is_asset or request.is_navigation_request() or request.method != "GET"):
            faults.append(f"{request.method} {request.url}: status {response.status}")
        elif is_asset and response.ok and response.headers.get("content-type", "").startswith("text/html"):
            faults.append(f"{request.url} is an HTML page")

    def on_failure(request: Request) -> None:
        is_own = urlsplit(request.url).hostname in (host, "localhost", "127.0.0.1", "0.0.0.0")
        if is_own and request.failure != "net::ERR_ABORTED":  # Leaving a page aborts its requests.
            faults.append(f"{request.url}: {request.failure}")

    args = [f"--host-resolver-rules=MAP {host} {address}, MAP * ~NOTFOUND", "--no-proxy-server", "--disable-gpu"]
    with (
        _home_that_trusts(ca_file) as home,
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=CHROMIUM, args=args, env={**os.environ, "HOME": home}) as browser,
    ):
        page = browser.new_page(base_url=origin)
        page.set_default_timeout(TIMEOUT_MS)
        page.on("response", on_response)
        page.on("requestfailed", on_failure)
        try:
            yield page
        except (AssertionError, PlaywrightError) as error:
            faults.insert(0, str(error).partition("\n")[0])
        with suppress(PlaywrightError):
            page.screenshot(path=screenshot)
    assert not faults, f"{urlsplit(origin).scheme.upper()}: {'; '.join(faults[:3])}"


@contextmanager
def _home_that_trusts(ca_file: Path) -> Iterator[str]:
    """Yield a home directory with the certificate database that Chromium reads on Linux."""
    with tempfile.TemporaryDirectory() as home:
        database = Path(home, ".pki/nssdb")
        database.mkdir(parents=True)
        sh("certutil", "-d", f"sql:{database}", "-N", "--empty-password")
        sh("certutil", "-d", f"sql:{database}", "-A", "-a", "-n", "cluster", "-t", "C,,", "-i", str(ca_file))
        yield home
