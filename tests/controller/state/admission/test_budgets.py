"""What one app can store and run is bounded on every path, and an app above a budget can recover."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.errors import BudgetExceeded
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import NewRelease, ProcessType, Release
from controller.state.store import ControllerStore, new_id
from discovery.wire.errors import Invalid
from hostd.errors import InvalidSpec
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost

PROCESS = ProcessType(args=("serve",))
UNPLACEABLE = replace(PROCESS, tags={"no": "node"})


async def store_unchecked(store: ControllerStore, app: App, **fields: object) -> Release:
    """Store a changed copy of the current release without admission, as 0.3.0 did."""
    return await store.create_release(replace(await store.release(app.id, app.release_id), id=new_id(), **fields))


async def test_nothing_is_stored_or_reserved_for_what_a_node_would_refuse(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host, 1)
    (release,) = await store.releases(app.id)
    with pytest.raises(Invalid, match="more than once"):
        await client.create_release(app.id, NewRelease(artifact_ids=release.artifact_ids * 2))
    with pytest.raises(InvalidSpec, match=r"process type a: ports\.check\.interval_s"):
        await new_release(client, app, processes={"a": ProcessType(ports=(Port(check=HealthCheck(interval_s=0)),))})
    with pytest.raises(InvalidSpec, match="working_dir"):
        await client.run_job(app.id, NewJob(args=("a",), working_dir="a", volumes=(VolumeMount(name="a", path="/a"),)))
    assert (await store.releases(app.id), await store.volumes(app.id)) == ([release], {})


async def test_oversized_release_of_an_older_version_cannot_be_started(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host, 1)
    oversized = await store_unchecked(store, app, processes={"a": replace(PROCESS, ports=(Port(),) * 65)})
    with pytest.raises(Invalid, match="65 items"):
        await client.scale(app.id, Scale(processes={"a": 1}, release_id=oversized.id))
    with pytest.raises(Invalid, match="65 items"):
        await client.create_deployment(app.id, NewDeployment(release_id=oversized.id))
    newer = await store_unchecked(store, app)
    await store.change_app(app.id, lambda old: replace(old, release_id=newer.id))
    with pytest.raises(Invalid, match="65 items"):  # This is now a rollback.
        await client.create_deployment(app.id, NewDeployment(release_id=oversized.id))
    assert len(await store.releases(app.id)) == 3
    await store.set_formation(app.id, oversized.id, lambda _: {"a": 1})
    await asyncio.sleep(5)
    assert [item.type for item in (await tables.PORT_RESERVATIONS.list(store.raw)).complete().values()] == ["web"]


@pytest.mark.parametrize(
    ("process", "count", "reason"),
    [
        (UNPLACEABLE, 400, "1200 jobs, and its budget is 1000"),
        (replace(UNPLACEABLE, ports=(Port(),) * 64), 5, "1152 ports"),
        (replace(UNPLACEABLE, env={"A": "a" * 100_000}), 200, "58M of settings"),
    ],
)
async def test_app_above_a_budget_can_shrink_but_not_grow(
    client: FullControllerClient, store: ControllerStore, process: ProcessType, count: int, reason: str
) -> None:
    app, counts = await client.create_app(NewApp(name="example")), dict.fromkeys("abc", count)
    release = await new_release(client, app, processes=dict.fromkeys("abc", process))
    with pytest.raises(BudgetExceeded, match=reason):
        await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes=counts))
    with pytest.raises(BudgetExceeded, match=reason):
        await client.scale(app.id, Scale(release_id=release.id, processes=counts))
    await store.set_formation(app.id, release.id, lambda _: counts)
    await client.scale(app.id, Scale(release_id=release.id, processes={"a": count - 1}))


async def test_app_at_its_store_budget_can_scale_and_roll_back_and_recovers_by_itself(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host, 2)
    for _ in range(23):
        await store_unchecked(store, app, meta={"padding": "a" * 750_000})
    newest = await store_unchecked(store, app)
    await asyncio.sleep(1)
    with pytest.raises(BudgetExceeded, match="budget of 16 MiB"):
        await new_release(client, app)
    await client.scale(app.id, Scale(processes={"web": 0}))
    await client.create_deployment(app.id, NewDeployment(release_id=newest.id))
    await client.create_deployment(app.id, NewDeployment(release_id=app.release_id))
    await asyncio.sleep(1200)
    await new_release(client, app)


async def test_records_that_all_teams_read_stay_small(client: FullControllerClient, store: ControllerStore) -> None:
    with pytest.raises(Invalid, match="exceed 32 KiB"):
        await client.create_app(NewApp(meta=dict.fromkeys("abcdefgh", "a" * 4096)))
    await client.create_app(NewApp(meta=dict.fromkeys("abcdefg", "a" * 4096)))
    assert max(len(item.value) for item in (await store.raw.range(tables.EVENTS.prefix)).items) < 1024


async def test_large_releases_do_not_accumulate_in_memory(store: ControllerStore) -> None:
    app = await store.create_app(App(id="a", name="example"))
    large = Release(id="", app_id=app.id, number=0, created_at=0, artifact_ids=(), meta={"padding": "a" * 750_000})
    loaded = []
    for id in "abcdefghijkl":
        await store.create_release(replace(large, id=id))
        loaded.append(await store.release(app.id, id))
    assert await store.release(app.id, "l") is loaded[-1]
    assert await store.release(app.id, "a") is not loaded[0]
