"""A real dashboard in front of the in-process controller, with an HTTP client and a browser."""

from __future__ import annotations

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from http.client import HTTPSConnection
from pathlib import Path

import jinja2
import pytest
from playwright.async_api import Page

from controller.daemon import ControllerDaemon
from controller.web.assets import StaticAssets
from controller.web.rendering import create_templates
from tests.controller.conftest import KEY
from tests.netns import namespaces
from tests.support.browser import browser_page
from tests.support.compose import compose_program
from tests.support.dashboard import add_dashboard_route
from tests.support.dashboard_client import PageClient, running_dashboard
from tests.support.npm import assets_dir
from tests.support.virtual_time import real_time

DASHBOARD_KEY = "d" * 32


@pytest.fixture(autouse=True)
def private_network() -> Iterator[None]:
    """Run the test in its own network namespace, because Chromium aborts its requests whenever an address changes.

    Concurrent tests add and remove addresses, but only if they run as root.
    """
    if os.geteuid() != 0:
        yield
        return
    compose_program()  # Some tests run it, and cannot download it from inside the namespace.
    fds = namespaces.create()
    try:
        with namespaces.enter(fds.netns_fd):
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
    finally:
        for fd in fds:
            namespaces.close(fd)


@pytest.fixture(scope="session")
def templates() -> jinja2.Environment:
    """One environment for all tests, so that each template is compiled once."""
    return create_templates(StaticAssets(assets_dir()))


@pytest.fixture
async def web(
    controller: ControllerDaemon, tmp_path: Path, templates: jinja2.Environment, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[PageClient]:
    """A client with all permissions. `dataclasses.replace(web, token=...)` is another user."""
    monkeypatch.setattr("controller.web.app.create_templates", lambda _: templates)
    origin = await add_dashboard_route(controller.store)
    async with running_dashboard(f"http://127.0.0.1:{controller.port}", DASHBOARD_KEY, tmp_path) as address:
        connections: list[HTTPSConnection] = []
        yield PageClient(origin, address, KEY, connections)
        for connection in connections:
            connection.close()


@pytest.fixture
async def page(web: PageClient) -> AsyncIterator[Page]:
    """A browser with the session of `web`."""
    with real_time():
        async with browser_page(web.origin, web.address, web.token) as page:
            yield page
