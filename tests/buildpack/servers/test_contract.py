"""No `web` process that hostd chooses may undo what the router promises."""

from __future__ import annotations

import asyncio
import http.client
from contextlib import ExitStack

import pytest

from router.types import RESPONSE_TIMEOUT_S
from tests.buildpack.servers import contract
from tests.buildpack.servers.conftest import RoutedSite, SiteDeployer
from tests.buildpack.servers.default_servers import SERVERS, DefaultServer

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]

IN_GATE = ("static", "php", "gunicorn", "uvicorn", "node")


def failed_checks(site: RoutedSite, server: DefaultServer) -> dict[str, str]:
    """Return the error of each check that fails, by its name."""
    failures = {}
    for check in server.checks:
        try:
            check(site)
        except (AssertionError, OSError, http.client.HTTPException) as error:
            failures[check.__name__] = repr(error)[:200]
    return failures


@pytest.mark.parametrize(
    "name", [name if name in IN_GATE else pytest.param(name, marks=pytest.mark.campaign) for name in SERVERS]
)
async def test_default_server_keeps_the_routers_promises(sites: SiteDeployer, name: str) -> None:
    server = SERVERS[name]
    site = await sites.deploy(server.files, **server.variables)
    assert f"Process web: {server.command}" in site.build_output
    failures = await asyncio.to_thread(failed_checks, site, server)
    assert failures.keys() == {check.__name__ for check in server.limits}, str(failures)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
async def test_servers_allow_a_silence_beyond_the_routers_default(sites: SiteDeployer) -> None:
    """The frameworks of JavaScript all use Node's HTTP server. WEBrick cannot stream."""
    names = ["php", "php-from-conda", "gunicorn", "gunicorn-with-threads", "uvicorn", "daphne", "hypercorn"]
    names += ["puma", "node"]
    running_sites = [await sites.deploy(SERVERS[name].files, name) for name in names]
    with ExitStack() as streams:
        for site in running_sites:
            await asyncio.to_thread(streams.enter_context, contract.paused_stream(site))
        await asyncio.sleep(RESPONSE_TIMEOUT_S + 10)
