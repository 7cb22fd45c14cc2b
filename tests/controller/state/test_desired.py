"""The in-memory copy of the desired state."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from controller import tables
from controller.model.deployments import RenamePlan
from controller.state.deployments import DeploymentStore
from controller.state.desired import DesiredState
from controller.state.fleet.diff import JobGroup
from controller.state.store import ControllerStore
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from router.tables import SLEEP_STATES
from tests.controller.state.support import APP, DEPLOYMENT, VOLUME


async def test_new_term_forgets_what_was_deleted_in_between(store: ControllerStore) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1, "worker": 2})
    await store.raw.put(tables.FORMATIONS.key(f"{APP.id}/malformed"), b"{")
    await store.raw.put(SLEEP_STATES.key(APP.id), b'{"phase": "asleep"}')
    await DeploymentStore(store).begin(APP, replace(DEPLOYMENT, rename=RenamePlan(old_name="shop", new_name="new")), [])
    async with supervise() as supervisor:
        desired = DesiredState(Informers(store.raw, supervisor))
        await desired.wait_synced()
        assert desired.counts(APP.id) == {JobGroup(APP.id, "r1", "worker"): 2}
        assert [desired.app_of(JobGroup(APP.id, id, "web")).name for id in ("r1", "r2")] == ["shop", "new"]
        assert desired.is_frozen(APP.id)
        changed_ids: set[str] = set()
        desired.subscribe(changed_ids.add)
        changed_ids.remove(APP.id)
        await store.swap_volumes((None, VOLUME))
        await asyncio.sleep(0.1)
        assert changed_ids == desired.running_app_ids == {APP.id}
    assert not desired.is_current
    await store.delete_app(APP)
    await store.purge_deleted_app(APP.id)
    async with supervise() as supervisor:
        desired = DesiredState(Informers(store.raw, supervisor))
        await desired.wait_synced()
        assert desired.active_deployment(APP.id) is None
        assert not any((desired.apps, desired.running_app_ids, desired.asleep_app_ids))
