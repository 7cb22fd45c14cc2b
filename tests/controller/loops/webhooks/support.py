"""Shared helpers for the tests in tests/controller/loops/webhooks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from starlette.responses import Response

from controller.model.builds import BuildEvent, BuildOutcome, NewBuild
from controller.state import builds
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.errors import Invalid
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp, send_events
from tests.support.memory_store import MemoryDiscovery


@pytest.fixture
async def build_requests(discovery: MemoryDiscovery) -> AsyncIterator[list[tuple[str, str, str]]]:
    """Act as git-receive, and record each build's app, branch and commit to skip. The branch `broken` fails."""
    requests = []

    async def events(app_id: str, new: NewBuild) -> AsyncIterator[BuildEvent]:
        assert new.git
        requests.append((app_id, new.git.branch, new.skip_commit))
        for line in ("fetching", "building"):
            yield BuildEvent(lines=(line,))
        if new.git.branch == "slow":
            await asyncio.sleep(20)
        if new.git.branch == "broken":
            raise Invalid("the build failed", hint="fix it")
        number = 0 if new.skip_commit else 2
        yield BuildEvent(
            outcome=BuildOutcome(commit=new.commit or "c1", release_number=number, is_running=app_id == "id-shop")
        )

    async def build(request: RequestContext) -> Response:
        return await send_events(request, events(request.path["app"], request.body))

    endpoints = [
        Endpoint(method="GET", path="/ready", handler=lambda _: asyncio.sleep(0), summary=""),
        Endpoint(method="POST", path="/apps/{app}/builds", handler=build, summary="", request=NewBuild),
    ]
    async with (
        listen_tcp(application("git", "0", endpoints), "127.0.0.1", 0) as port,
        Services(discovery.address) as services,
    ):
        await services.register(Instance(id="one", service=builds.BUILD_SERVICE, host="127.0.0.1", port=port))
        yield requests
