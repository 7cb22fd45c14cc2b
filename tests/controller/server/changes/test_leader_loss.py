"""The leader loses the store after each single write of a change, and the next leader completes the change once."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence

import pytest

from controller.daemon import ControllerDaemon
from controller.model.changes import Change
from controller.model.config_patch import ConfigPatch, EnvEdit, Rollback
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.state import leader
from discovery.client import Store
from discovery.types import Compare, TransactionResult, WriteOperation
from discovery.wire.errors import Unavailable
from hostd.tables import CONTROLLER_LEADER
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import SETTINGS, apply_request, assert_settings_applied, outcome_of
from tests.support.memory_store import MemoryDiscovery

SET_VARIABLE = ConfigPatch(env=EnvEdit(values={"A": "1"}))


def connect(controller: ControllerDaemon) -> FullControllerClient:
    return FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY)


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


async def prepare(client: FullControllerClient, kind: str, name: str) -> JsonCall[Change]:
    if kind == "apply":
        return APPLY_CONFIG(body=apply_request(name, **SETTINGS))
    if kind == "rollback":
        await outcome_of(client, await client.send(PATCH_CONFIG(name, body=SET_VARIABLE)))
        return PATCH_CONFIG(name, body=ConfigPatch(rollback=Rollback(release_id="v1")))
    return PATCH_CONFIG(name, body=SET_VARIABLE)


@pytest.mark.parametrize(
    "kind", ["env", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("rollback", "apply"))]
)
async def test_change_is_deployed_once(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    for write_count in itertools.count(1):
        name = f"app{write_count}"
        async with running_controller(discovery) as controller, connect(controller) as client:
            await running_app(client, host, 1, name)
            call, deployment_count = await prepare(client, kind, name), len(await client.deployments(name))
            is_cut_off = cut_off_after(controller, write_count, monkeypatch)
            change = await client.send(call)
            try:
                await asyncio.wait_for(is_cut_off.wait(), 30)
            except TimeoutError:
                break
        await CONTROLLER_LEADER.delete(raw_store)
        async with running_controller(discovery) as controller, connect(controller) as client:
            assert (await outcome_of(client, change)).error is None, name
            assert len(await client.deployments(name)) == deployment_count + 1, name
            if kind == "apply":
                await assert_settings_applied(client, host, name)
            else:
                assert (await client.current_release(name)).env == ({"A": "1"} if kind == "env" else {}), name
            await client.delete_app(name, purges=True)
    print(f"{kind}: interrupted after each of {write_count - 1} writes")
    assert write_count > (25 if kind == "apply" else 8)
