"""The constraints that span the controller's records."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.cron import NewSchedule
from controller.model.deployments import RenamePlan
from controller.model.errors import AppExists, AppNotFound, ArtifactNotFound, ReleaseNotFound
from controller.model.formations import Formation
from controller.model.releases import Artifact
from controller.state.cron import ScheduleStore
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore, event_put, outcome_put
from controller.state.trash import AppTrash
from discovery.tables import SERVICES
from discovery.types import Delete, Put, WriteOperation
from discovery.wire.errors import Conflict
from discovery.wire.http.client import HttpClient
from hostd.tables import APP_LOG_DRAINS, CLUSTER_VERSION, VOLUMES
from router.tables import POLICIES, SLEEP_STATES
from tests.controller.state.support import APP, DEPLOYMENT, OTHER_APP, RELEASE, VOLUME, racing
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of


async def stored_keys(store: ControllerStore) -> set[str]:
    """Return all keys except those of events and the cluster version."""
    ignored = (tables.EVENTS.prefix, CLUSTER_VERSION.key())
    return {item.key for item in (await store.raw.range("/")).items if not item.key.startswith(ignored)}


async def test_purge_removes_every_record_of_one_app_only(store: ControllerStore) -> None:
    async def populate(app: App) -> None:
        await store.create_app(app)
        rename = RenamePlan(old_name=app.name, new_name=f"new-{app.name}")
        await DeploymentStore(store).begin(app, replace(DEPLOYMENT, id=app.name, app_id=app.id, rename=rename), [])
        single = (
            tables.ROUTE_MOVES.key,
            tables.RELEASE_NUMBERS.key,
            APP_LOG_DRAINS.key,
            tables.SOURCES.key,
            tables.WEBHOOK_QUEUES.key,
            SLEEP_STATES.key,
        )
        named = (
            tables.RELEASES,
            tables.RELEASE_OUTCOMES,
            tables.FORMATIONS,
            tables.SCHEDULES,
            tables.AUTOSCALE_RULES,
            VOLUMES,
        )
        keys = [POLICIES.key(app.id), tables.PARKED.key(f"{app.id}/x"), tables.WEBHOOK_OUTPUTS.key(f"{app.id}/1")]
        keys += [key(app.id) for key in single] + [table.key(f"{app.id}{table.separator}x") for table in named]
        await store.raw.txn([], [Put(key, b"{}") for key in keys])

    await populate(replace(OTHER_APP, id=APP.id + "2"))
    others = await stored_keys(store)
    await populate(APP)
    await store.delete_app(APP)
    assert await stored_keys(store) == others | {tables.TOMBSTONES.key(APP.id), VOLUMES.key(f"{APP.id}.x")}
    await store.raw.put(POLICIES.key(APP.id), b"{}")
    await store.purge_deleted_app(APP.id)
    assert await stored_keys(store) == others


@pytest.mark.parametrize("is_name_reused", [False, True])
async def test_purge_removes_services_unless_the_name_is_reused(store: ControllerStore, is_name_reused: bool) -> None:
    own, others = {"shop-web", "shop--admin-web"}, {"shop", "shop-web-web", "shop2--admin-web"}
    await store.raw.txn([], [Put(key, b"{}") for key in (tables.TRASH.key(APP.id), *map(SERVICES.key, own | others))])
    if is_name_reused:
        await store.create_app(replace(APP, id="successor"))
    await store.delete_app(APP, is_trashed=True)
    assert (await SERVICES.list(store.raw)).names() == (own | others if is_name_reused else others)


async def test_names_and_ids_share_one_namespace(store: ControllerStore) -> None:
    await store.create_app(APP)
    assert await store.create_app(replace(APP, created_at=5)) == APP
    for id, name in ((APP.id, "x"), (APP.name, "x"), ("x", APP.id), ("x", APP.name)):
        with pytest.raises(AppExists):
            await store.create_app(App(id=id, name=name))
    with pytest.raises(AppNotFound, match="restored"):
        await store.delete_app(APP, is_trashed=True)
    assert not await store.is_purged(APP.id)


async def test_nothing_is_written_for_a_deleted_app(store: ControllerStore) -> None:
    with pytest.raises(AppNotFound):
        await store.create_release(RELEASE)
    with pytest.raises(AppNotFound):
        await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    with pytest.raises(AppNotFound):
        await ScheduleStore(store).add(APP, NewSchedule(name="a", cron_expression="@daily", args=("a",)))
    assert not await store.swap_volumes((None, VOLUME))
    assert not await store.remove_release(APP, "r1")
    deployments = DeploymentStore(store)
    await deployments.add_events(DEPLOYMENT, [deployments.event(DEPLOYMENT, "running")])
    assert not await stored_keys(store)


async def test_concurrent_changes_are_all_applied(store: ControllerStore) -> None:
    await store.create_app(APP)

    async def change(name: str) -> None:
        await asyncio.gather(
            store.change_app(APP.id, lambda app: replace(app, meta=app.meta | {name: ""})),
            store.set_formation(APP.id, "r1", lambda counts: counts | {name: 1, "stopped": 0}),
            store.create_release(replace(RELEASE, id=name)),
        )

    await asyncio.gather(*map(change, "abc"))
    assert (await store.app(APP.id)).meta.keys() == set("abc")
    assert (await store.formation(APP.id, "r1")).processes == dict.fromkeys("abc", 1)
    assert [release.number for release in await store.releases(APP.id)] == [3, 2, 1]


async def test_releases_and_artifacts_are_immutable(store: ControllerStore) -> None:
    await store.create_app(APP)
    with pytest.raises(ArtifactNotFound):
        await store.create_release(replace(RELEASE, artifact_ids=("a",)))
    release = await store.create_release(RELEASE)
    assert await store.create_release(replace(RELEASE, env={"A": "b"})) == release
    artifact = await store.create_artifact(Artifact(id="a", kind="slug", layers=()))
    assert await store.create_artifact(replace(artifact, kind="image")) == artifact
    await store.delete_unused_slugs({"a"})
    with pytest.raises(ArtifactNotFound):
        await store.artifact("a")


async def test_release_is_removed_only_while_nothing_can_use_it(store: ControllerStore) -> None:
    await store.create_app(APP)
    before = await stored_keys(store)
    assert await store.create_release(RELEASE) == await store.release(APP.id, "r1")
    await store.add_events([outcome_put(APP.id, "r1")])
    assert not await store.remove_release(replace(APP, release_id="outdated"), "r1")
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    assert not await store.remove_release(APP, "r1")
    await store.set_formation(APP.id, "r1", lambda _: {})
    await store.raw.put(tables.DEPLOYMENT_LOCKS.key(APP.id), b"d")
    assert not await store.remove_release(APP, "r1")
    await store.raw.delete(tables.DEPLOYMENT_LOCKS.key(APP.id))
    assert await store.remove_release(APP, "r1")
    assert await stored_keys(store) == before | {tables.RELEASE_NUMBERS.key(APP.id)}
    with pytest.raises(ReleaseNotFound):
        await store.release(APP.id, "r1")


async def test_release_that_ever_served_counts_as_served(store: ControllerStore) -> None:
    await store.create_app(APP)
    for id, errors in {"both": ["", "x"], "failed": ["crashed"], "very-new": []}.items():
        assert await store.create_release(replace(RELEASE, id=id)) == await store.release(APP.id, id)
        await store.add_events([outcome_put(APP.id, id, error) for error in errors])
    outcomes = [(release.outcome, release.error) for release in await store.history(APP.id)]
    assert outcomes == [("", ""), ("failed", "crashed"), ("served", "")]


async def test_volume_records_are_swapped_together_or_not_at_all(store: ControllerStore) -> None:
    await store.create_app(APP)
    moved = replace(VOLUME, host_id="two")
    assert await store.swap_volumes((None, VOLUME))
    assert not await store.swap_volumes((None, moved))
    assert not await store.swap_volumes((moved, moved), (None, replace(VOLUME, name="logs")))
    assert await store.volumes(APP.id) == {f"{APP.id}.data": VOLUME}


async def test_repository_is_not_reset_during_a_push(store: ControllerStore) -> None:
    await store.raw.put(tables.PUSH_LOCKS.key(APP.id), b"1")
    with pytest.raises(Conflict):
        await store.reset_repository(APP)
    await store.reset_repository(OTHER_APP)
    assert [item["bundles"] for item in await list_of(store.raw, tables.REPOSITORIES.prefix, dict[str, object])] == [[]]


async def test_events_resume_after_an_id_and_are_filtered_by_app(store: ControllerStore) -> None:
    await store.add_events([event_put("seen", "a")])
    since = (await store.raw.range("/")).revision
    await store.add_events([event_put("foreign", "b"), event_put("stored", "a")])
    kinds = []
    async for event in store.events(app_id="a", since=since):
        kinds.append(event.kind)
        if event.kind == "current":
            await store.add_events([event_put("foreign", "b"), event_put("new", "a")])
        elif event.kind == "new":
            break
    assert kinds == ["stored", "current", "new"]


async def test_events_continue_after_a_compaction(store: ControllerStore, discovery: MemoryDiscovery) -> None:
    await store.add_events([event_put("old", "a")])
    async with aclosing(store.events()) as events, asyncio.timeout(30):
        assert (await anext(events)).kind == "current"
        await store.add_events([event_put("missed", "a")])
        async with HttpClient(discovery.address) as http:
            await http.request("POST", "/v3/kv/compaction", body={"revision": await store.raw.put("other", b"")})
        assert (await anext(events)).kind == "missed"
        await store.add_events([event_put("new", "a")])
        assert (await anext(events)).kind == "new"


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("rename", ["begins", "ends"])
async def test_deletion_frees_both_names_of_a_concurrent_rename(
    store: ControllerStore, discovery: MemoryDiscovery, rename: str, is_purged: bool
) -> None:
    await store.create_app(APP)
    deployment = replace(DEPLOYMENT, rename=RenamePlan(old_name="shop", new_name="new"))
    writes: dict[str, list[WriteOperation]] = {
        "begins": [
            Put(tables.DEPLOYMENT_LOCKS.key(APP.id), b"d"),
            Put(tables.DEPLOYMENTS.key("d"), encode(deployment)),
        ],
        "ends": [Put(tables.APPS.key(APP.id), encode(replace(APP, name="new"))), Delete(tables.APP_NAMES.key("shop"))],
    }
    async with racing(discovery, Put(tables.APP_NAMES.key("new"), APP.id.encode()), *writes[rename]) as slow:
        await (slow.delete_app(APP) if is_purged else AppTrash(slow).delete(APP.id, "ann"))
    assert await stored_keys(store) == {(tables.TOMBSTONES.key if is_purged else tables.TRASH.key)(APP.id)}


async def test_slug_and_release_that_come_into_use_during_their_removal_are_kept(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    await store.create_app(APP)
    slug = await store.create_artifact(Artifact(id="a", kind="slug", layers=()))
    image = await store.create_artifact(Artifact(id="b", kind="image", layers=()))
    release = replace(RELEASE, artifact_ids=("a",))
    async with racing(discovery, Put(tables.RELEASES.key(f"{APP.id}/r1"), encode(release))) as slow:
        await slow.delete_unused_slugs({"a", "b"})
    assert await list_of(store.raw, tables.ARTIFACTS.prefix, Artifact) == [slug, image]
    for key, value in (
        (tables.APPS.key(APP.id), replace(APP, release_id="r1")),
        (tables.FORMATIONS.key(f"{APP.id}/r1"), Formation(app_id=APP.id, release_id="r1", processes={"web": 1})),
    ):
        async with racing(discovery, Put(key, encode(value))) as slow:
            assert not await slow.remove_release(await store.app(APP.id), "r1")
    assert await store.releases(APP.id) == [release]


async def test_finished_rename_does_not_free_a_name_that_another_app_has_taken(store: ControllerStore) -> None:
    for app in (APP, OTHER_APP):
        await store.create_app(app)
    finished = replace(DEPLOYMENT, rename=RenamePlan(old_name="blog", new_name="shop"), finished_at=1)
    await store.raw.put(tables.DEPLOYMENTS.key("d"), encode(finished))
    await store.delete_app(APP)
    assert await store.app("blog") == OTHER_APP
