"""The deployment lock and the records that a deployment leaves."""

from __future__ import annotations

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.model.errors import DeploymentInProgress
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore
from discovery.types import Put
from discovery.wire.errors import Conflict
from tests.controller.state.support import APP, DEPLOYMENT, OTHER_APP, racing
from tests.support.memory_store import MemoryDiscovery


@pytest.mark.parametrize("changed", ["app", "r1", "r2"])
async def test_outdated_plan_is_not_recorded(store: ControllerStore, changed: str) -> None:
    await store.create_app(replace(APP, release_id="r1"))
    deployments = DeploymentStore(store)
    app, _, guards = await deployments.read_for_planning(APP.id, "r2")
    if changed == "app":
        await store.change_app(APP.id, lambda app: app)
    else:
        await store.set_formation(APP.id, changed, lambda _: {"web": 1})
    assert not await deployments.begin(app, DEPLOYMENT, guards)
    assert await deployments.list_deployments(APP.id) == []


async def test_only_the_lock_holder_changes_the_app(store: ControllerStore) -> None:
    deployments = DeploymentStore(store)
    await deployments.begin(await store.create_app(APP), DEPLOYMENT, [])
    with pytest.raises(DeploymentInProgress):
        await deployments.finish(replace(DEPLOYMENT, id="stale"), release_id="r2")
    with pytest.raises(DeploymentInProgress):
        await store.set_formation(APP.id, "r2", lambda _: {"web": 1}, deployment_id="stale")
    with pytest.raises(DeploymentInProgress):
        await store.change_app(APP.id, lambda app: app, is_between_deployments=True)
    assert await deployments.list_deployments(OTHER_APP.id) == []


@pytest.mark.parametrize(
    ("new_id", "error", "current_id", "outcomes"),
    [("r2", "", "r2", ["r2/served"]), ("r2", "crashed", "r1", ["r2/failed"]), ("r1", "crashed", "r1", [])],
)
async def test_finish_records_the_outcome_and_drops_unused_formations(
    store: ControllerStore, new_id: str, error: str, current_id: str, outcomes: list[str]
) -> None:
    app = await store.create_app(replace(APP, release_id="r1"))
    for id in ("r1", "r2"):
        await store.set_formation(app.id, id, lambda _: {})
    await store.set_formation(app.id, "scaled", lambda _: {"web": 1})
    deployments, deployment = DeploymentStore(store), replace(DEPLOYMENT, new_release_id=new_id)
    await deployments.begin(app, deployment, [])
    await deployments.finish(deployment, release_id="" if error else new_id, error=Conflict(error) if error else None)
    assert [item.release_id for item in await store.formations(app.id)] == [current_id, "scaled"]
    prefix = tables.RELEASE_OUTCOMES.key(f"{app.id}/")
    assert [item.key.removeprefix(prefix) for item in (await store.raw.range(prefix)).items] == outcomes


async def test_finish_keeps_a_concurrent_change_of_the_app(store: ControllerStore, discovery: MemoryDiscovery) -> None:
    await DeploymentStore(store).begin(await store.create_app(APP), DEPLOYMENT, [])
    async with racing(discovery, Put(tables.APPS.key(APP.id), encode(replace(APP, meta={"a": "b"})))) as slow:
        await DeploymentStore(slow).finish(DEPLOYMENT, release_id="r2")
    app = await store.app(APP.id)
    assert (app.meta, app.release_id) == ({"a": "b"}, "r2")
