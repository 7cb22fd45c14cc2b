"""Shared helpers for the tests in tests/controller/server/changes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.resources import RUN_RESOURCE_COMMAND
from controller.model.quotas import Quota
from controller.model.resource_commands import ResourceCommand, ResourceRequest
from controller.state import leader
from discovery.types import Compare, TransactionResult, WriteOperation
from discovery.wire.errors import Unavailable
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.users import sign_in

SET_VARIABLE = ConfigPatch(env=EnvEdit(values={"A": "1"}))


def cut_off_after(controller: ControllerDaemon, write_count: int, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Apply this many of the leader's writes for changes. Lose the last one's response, and refuse all later writes."""
    txn, is_cut_off, numbers = controller.store.raw.txn, asyncio.Event(), itertools.count(1)

    async def counted(compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
        task = asyncio.current_task()
        is_for_change = (task and task.get_name().startswith("change ")) or any(
            "/change" in write.key for write in then
        )
        if not is_cut_off.is_set():
            result = await txn(compares, then)
            is_audit = any("/audit/" in write.key for write in then)
            if not is_for_change or is_audit or not leader.fencing_token() or next(numbers) < write_count:
                return result
        is_cut_off.set()
        raise Unavailable("cut off")

    monkeypatch.setattr(controller.store.raw, "txn", counted)
    return is_cut_off


async def submit(client: FullControllerClient, command: ResourceCommand) -> Change:
    return await client.send(RUN_RESOURCE_COMMAND(body=ResourceRequest(command=command)))


@pytest.fixture(autouse=True)
async def app(client: FullControllerClient, host: FakeHost) -> App:
    return await running_app(client, host, 1)


@pytest.fixture
async def alice(controller: ControllerDaemon, app: App) -> AsyncIterator[FullControllerClient]:
    """A deployer of the app's team, without access to secrets. The team may run three jobs."""
    team = await controller.backend.directory.add_team("sales")
    await controller.backend.directory.move_app(app, team)
    await tables.QUOTAS.put(controller.store.raw, team.id, Quota(job_count=3))
    key = await sign_in(controller, "alice", RoleGrant(role="deployer", team_id=team.id))
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", key) as client:
        yield client
