"""A change that deploys new code is listed among its app's attempts, with its output and its outcome."""

from __future__ import annotations

import asyncio

import pytest

from controller.model.builds import NewBuild, SourceRequest
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.builds import DEPLOY_SOURCE
from controller.model.endpoints.sources import CANCEL_ATTEMPT, GET_ATTEMPT, LIST_ATTEMPTS
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.compose_cluster import host as host
from tests.controller.server.changes.helpers import apply_request, outcome_of
from tests.support.memory_store import MemoryDiscovery


@pytest.mark.usefixtures("probes")
async def test_changes_with_new_code_are_listed(
    client: FullControllerClient, host: ComposeHost, discovery: MemoryDiscovery
) -> None:
    async with FakeBuilds(client, host, {"web": ("serve",)}).serve(discovery):
        for call in (
            APPLY_CONFIG(body=apply_request(source={"image": "app:1"})),
            APPLY_CONFIG(body=apply_request(source={"image": "app:2"})),
            APPLY_CONFIG(body=apply_request(source={"image": "app:2"}, env={"NO_NEW_CODE": "1"})),
            DEPLOY_SOURCE("example", body=SourceRequest(build=NewBuild(image_reference="missing"))),
        ):
            await outcome_of(client, await client.send(call))
        host.on_step = lambda _: asyncio.sleep(10)
        new = SourceRequest(build=NewBuild(image_reference="app:3"))
        change = await client.send(DEPLOY_SOURCE("example", body=new))
        await asyncio.sleep(1)
        await client.send(CANCEL_ATTEMPT("example", (await client.send(LIST_ATTEMPTS("example")))[0].number))
        await outcome_of(client, change)
    await asyncio.sleep(1)
    attempts = await client.send(LIST_ATTEMPTS("example"))
    assert [(attempt.image_reference, attempt.state) for attempt in reversed(attempts)] == [
        ("app:1", "deployed"),
        ("app:2", "deployed"),
        ("missing", "failed"),
        ("app:3", "cancelled"),
    ]
    assert " !     no such image" in (await client.send(GET_ATTEMPT("example", 3))).lines
