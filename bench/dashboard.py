"""Measure the dashboard's overview with 200 running apps, and what 100 open pages cost the API."""

from __future__ import annotations

import asyncio
import http.client
import multiprocessing
import ssl
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.synchronize import Event
from threading import Event as ThreadEvent

from playwright.async_api import async_playwright

from bench.idle import running_platform
from bench.measure import Row, interleave, row
from bench.support.interrupts import raise_if_interrupted
from controller.model.auth import User
from controller.model.permissions import ROOT_GRANT
from controller.server.auth.directory import UserDirectory
from controller.state.store import ControllerStore, new_id
from discovery.client import Services, Store
from vagrant.lab.apps import new_app
from vagrant.lab.copies import AppCopies
from vagrant.lab.sandbox import ROOT, Sandbox

APP_COUNT = 200
PAGE_COUNT = 100
BATCH_SIZE = 25
REQUEST_COUNT = 1000
REQUEST_INTERVAL_S = 0.015
TIMEOUT_S = 120.0
DASHBOARD_HOST = "dashboard.flynn.test"
CHROMIUM_OPTIONS = ("--ignore-certificate-errors", "--no-proxy-server", "--disable-gpu")
PAINT_SCRIPT = """new Promise(resolve => new PerformanceObserver(list => resolve(list.getEntries().at(-1).startTime))
    .observe({type: "largest-contentful-paint", buffered: true}))"""
TRANSFER_SCRIPT = "performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize || 0), 0)"


async def populate(lab: Sandbox) -> list[str]:
    """Deploy the apps, and return the session tokens of `PAGE_COUNT` administrators."""
    address = f"unix://{lab.run_dir}/discovery/discovery.sock"
    async with Store(address) as store, Services(address) as services:
        copies, names = AppCopies(store, services, "source"), [f"app-{number}" for number in range(1, APP_COUNT)]
        for start in range(0, len(names), BATCH_SIZE):
            raise_if_interrupted()
            await asyncio.gather(*map(copies.create, names[start : start + BATCH_SIZE]))
        directory, tokens = UserDirectory(ControllerStore(store)), []
        for number in range(PAGE_COUNT):
            user = User(id=new_id(), name=f"user-{number}", grants=(ROOT_GRANT,))
            await directory.add_user(user)
            tokens.append((await directory.create_token(user.id, "session"))[1])
        return tokens


async def load_overview(address: str, token: str, count: int) -> list[tuple[float, float]]:
    """Return the paint time in ms and the transfer in KB of `count` loads, each with an empty browser cache."""
    samples, origin = [], f"https://{DASHBOARD_HOST}"
    args = [f"--host-resolver-rules=MAP {DASHBOARD_HOST} {address}", *CHROMIUM_OPTIONS]
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path="/usr/bin/chromium", args=args) as browser,
    ):
        page = await browser.new_page(base_url=origin, viewport={"width": 1440, "height": 900})
        await page.context.add_cookies([{"name": "__Host-session", "value": token, "url": origin, "secure": True}])
        devtools = await page.context.new_cdp_session(page)
        for _ in range(count + 1):
            await devtools.send("Network.clearBrowserCache")
            await page.goto("/?all=1")
            await asyncio.sleep(2)  # Later paints and downloads also count.
            assert await page.locator("#apps tbody tr").count() == APP_COUNT
            samples.append((await page.evaluate(PAINT_SCRIPT), await page.evaluate(TRANSFER_SCRIPT) / 1000))
            await page.goto("about:blank")
    return samples[1:]  # The first load wakes the dashboard.


def connect(address: str) -> http.client.HTTPSConnection:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=context)


def get(connection: http.client.HTTPSConnection, path: str, headers: dict[str, str]) -> http.client.HTTPResponse:
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    assert response.status == 200, (path, response.status)
    return response


def keep_pages_open(address: str, tokens: list[str], are_open: Event, has_failed: Event) -> None:
    """Behave like one visible overview per token until killed: fetch the page again after each announced change."""

    def listen(stream: http.client.HTTPResponse, is_stale: ThreadEvent) -> None:
        for line in stream:
            if line.startswith(b"data:") and (b'"state"' in line or b'"usage"' in line):
                is_stale.set()

    def update(headers: dict[str, str], is_stale: ThreadEvent) -> None:
        connection = connect(address)
        while is_stale.wait():
            is_stale.clear()
            get(connection, "/?all=1", headers | {"X-Live": "1", "Accept-Encoding": "gzip"}).read()

    with ThreadPoolExecutor(2 * len(tokens)) as threads:
        for token in tokens:
            headers, is_stale = {"Host": DASHBOARD_HOST, "Cookie": f"__Host-session={token}"}, ThreadEvent()
            stream = get(connect(address), "/changes", headers)
            for task in (threads.submit(listen, stream, is_stale), threads.submit(update, headers, is_stale)):
                task.add_done_callback(lambda _: has_failed.set())
        are_open.set()


def api_p99_ms(address: str, token: str, request_count: int = REQUEST_COUNT) -> float:
    """Read one app at a fixed rate. Latency counts from when a request was due, so a stall delays all that follow."""
    headers, latencies_ms = {"Host": "controller.flynn.test", "Authorization": f"Bearer {token}"}, []
    with closing(connect(address)) as connection:
        connection.connect()
        started_s = time.monotonic()
        for number in range(request_count):
            due_s = started_s + number * REQUEST_INTERVAL_S
            time.sleep(max(0.0, due_s - time.monotonic()))
            get(connection, "/apps/source", headers).read()
            latencies_ms.append((time.monotonic() - due_s) * 1000)
    return statistics.quantiles(latencies_ms, n=100)[98]


def api_p99_with_pages_ms(address: str, tokens: list[str]) -> float:
    context = multiprocessing.get_context("spawn")
    are_open, has_failed = context.Event(), context.Event()
    pages = context.Process(target=keep_pages_open, args=(address, tokens, are_open, has_failed))
    pages.start()
    try:
        assert are_open.wait(TIMEOUT_S), "the pages did not open"
        p99_ms = api_p99_ms(address, tokens[0])
        assert not has_failed.is_set(), "a page lost its connection"
        return p99_ms
    finally:
        pages.kill()
        pages.join()


def measure(rounds: int) -> list[Row]:
    """Return the rows `overview_paint`, `overview_transfer` and `open_pages_p99`."""
    with running_platform() as lab:
        lab.run("flynn", "key-add")
        lab.run("git", "push", "flynn", "main", cwd=new_app(lab, "source", ROOT / "examples" / "static", "main"))
        tokens = asyncio.run(populate(lab))
        arms = {
            "open": lambda: api_p99_with_pages_ms(lab.host_ip, tokens),
            "none": lambda: api_p99_ms(lab.host_ip, tokens[0]),
        }
        p99_ms = interleave(arms, rounds)
        loads = asyncio.run(load_overview(lab.host_ip, tokens[0], 2 * rounds))
    budgets = [300.0] * len(loads)
    return [
        row("overview_paint", [paint_ms for paint_ms, _ in loads], budgets, "budget", "ms"),
        row("overview_transfer", [size_kb for _, size_kb in loads], budgets, "budget", "KB"),
        row("open_pages_p99", p99_ms["open"], p99_ms["none"], "no open pages", "ms"),
    ]
