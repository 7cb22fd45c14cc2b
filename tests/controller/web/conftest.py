"""A real dashboard in front of the in-process controller, with an HTTP client and a browser."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Page

from controller.daemon import ControllerDaemon
from tests.controller.conftest import KEY
from tests.support.browser import browser_page
from tests.support.dashboard import add_dashboard_route
from tests.support.dashboard_client import PageClient, running_dashboard
from tests.support.virtual_time import real_time

DASHBOARD_KEY = "d" * 32


@pytest.fixture
async def web(controller: ControllerDaemon, tmp_path: Path) -> AsyncIterator[PageClient]:
    """A client with all permissions. `dataclasses.replace(web, token=...)` is another user."""
    origin = await add_dashboard_route(controller.store)
    async with running_dashboard(f"http://127.0.0.1:{controller.port}", DASHBOARD_KEY, tmp_path) as address:
        yield PageClient(origin, address, KEY)


@pytest.fixture
async def page(web: PageClient) -> AsyncIterator[Page]:
    """A browser with the session of `web`."""
    with real_time():
        async with browser_page(web.origin, web.address, web.token) as page:
            yield page
