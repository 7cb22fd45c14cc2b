"""The leader loses the store after each single write of a change, and the next leader completes the change once."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from controller.daemon import ControllerDaemon
from controller.model.changes import Change
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.changes import PATCH_CONFIG
from discovery.client import Store
from hostd.tables import CONTROLLER_LEADER
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import SETTINGS, apply_request, assert_settings_applied, outcome_of
from tests.controller.server.changes.support import SET_VARIABLE, cut_off_after
from tests.support.memory_store import MemoryDiscovery


def connect(controller: ControllerDaemon) -> FullControllerClient:
    return FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY)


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
