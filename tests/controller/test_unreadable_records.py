"""No stored value stops an app or the controller. Every table of the catalog takes part, including a new one."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.loops.scheduler.gc import SLUG_MIN_AGE_S
from controller.model.apps import App
from controller.state.store import _OUTLIVE_THE_APP, ControllerStore
from discovery.client import Store
from discovery.kit.table import Owner, Table
from discovery.tables import INSTANCES
from discovery.types import KeyValue
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, CLUSTER_VERSION, PROBLEMS, SUSPENSIONS, VOLUMES
from router.tables import POLICIES, ROUTES
from tests.controller.fake_host import FakeHost
from tests.controller.populated_cluster import PopulatedCluster
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import CORRUPTIONS, UNKNOWN_FIELD, corrupted, is_opaque, sample, with_unknown_fields

TABLES = list(tables.CATALOG)
BATCH_COUNT = 6
RECORDS_PER_TABLE_MAX = 5
REPORT_DEADLINE_S = 30
COLLECTION_S = 2 * SLUG_MIN_AGE_S + 60
DURABLE_TABLES = (
    ROUTES,
    VOLUMES,
    tables.APPS,
    tables.TRASH,
    tables.PARKED,
    tables.RELEASES,
    tables.ARTIFACTS,
    tables.RESOURCES,
    tables.APPLIANCES,
    tables.VOLUME_POLICIES,
    tables.SCHEDULES,
    tables.SSH_KEYS,
    tables.RESOURCE_ENV,
)
LISTS = "/apps /routes /deleted-apps /resources /keys /users /teams /alert-channels /problems /audit /nodes"
"""`/artifacts` must fail instead of skipping a record, because git-receive deletes the blobs that it does not list."""


def label(table: Table[Any]) -> str:
    return table.key(sample_name(table, "ID"))


def sample_name(table: Table[Any], owner_id: str) -> str:
    from_pattern = re.sub(r"\[0-9\]\{.*?\}|\.\+", "1", table.name_pattern.replace("[^/]+", owner_id))
    return next(name for name in (owner_id, from_pattern, "") if tables.CATALOG.table_of(table.key(name)) is table)


@pytest.fixture
def cluster(discovery: MemoryDiscovery, host: FakeHost, raw_store: Store) -> PopulatedCluster:
    return PopulatedCluster(discovery, host, raw_store)


async def stored(store: Store, table: Table[Any]) -> list[KeyValue]:
    return [item for item in (await store.range(table.prefix)).items if table.name_of(item.key) is not None]


async def values(store: Store) -> dict[str, bytes]:
    return {item.key: item.value for item in (await store.range("/")).items}


async def what_serves(cluster: PopulatedCluster) -> set[str]:
    """Return the processes that are up, the volumes on the node, and the keys that no collection may remove."""
    keys = {item.key for table in DURABLE_TABLES for item in await stored(cluster.store, table)}
    jobs = [job.spec for job in cluster.host.up_jobs() if job.spec.labels.get("type")]
    return keys | cluster.host.volumes | {f"{job.labels['app_name']}.{job.labels['type']} {job.id}" for job in jobs}


async def corrupt(cluster: PopulatedCluster, batch: Sequence[Table[Any]], corruption: str) -> dict[str, bytes]:
    """Corrupt records of each table, except those that the bystander needs. Return the new values."""
    release = await cluster.client.release("bystander", cluster.bystander.release_id)
    spared = ("bystander", cluster.bystander.id, *release.artifact_ids, INSTANCES.key("hostd/"))
    written = {}
    for table in batch:
        items = await stored(cluster.store, table)
        if table.prefix.endswith("/"):
            items = [item for item in items if not any(text in repr(item) for text in spared)]
        targets = [(item.key, item.value, item.lease) for item in items[:RECORDS_PER_TABLE_MAX]]
        if not targets:  # The mere existence of a suspension stops its app.
            owner_id = "absent" if table is SUSPENSIONS else cluster.shop.id
            targets = [(table.key(sample_name(table, owner_id)), table.encode(sample(table)), 0)]
        for key, value, lease in targets:
            written[key] = corrupted(table, value, corruption)
            await cluster.store.put(key, written[key], lease=lease)
    return written


async def assert_reported(cluster: PopulatedCluster, written: dict[str, bytes]) -> None:
    """Assert that each record is untouched and named by the doctor, unless the platform has computed it again."""
    findings, current = await cluster.doctor(), await values(cluster.store)
    for key, value in written.items():
        table = tables.CATALOG.table_of(key)
        assert table is not None
        if not is_opaque(table):
            assert f"{key} is unreadable" in findings if current.get(key) == value else table.is_derived, key
    assert not [line for line in findings.splitlines() if "keeps failing" in line]


@pytest.mark.parametrize("corruption", CORRUPTIONS)
@pytest.mark.parametrize(
    "batch",
    [
        # Related tables are neighbors in the catalog, so they end up in different batches.
        *(pytest.param(TABLES[start::BATCH_COUNT], id=f"batch{start}") for start in range(BATCH_COUNT)),
        *(pytest.param([table], id=label(table), marks=[pytest.mark.slow, pytest.mark.campaign]) for table in TABLES),
    ],
)
async def test_unreadable_record_is_reported_and_stops_nothing(
    cluster: PopulatedCluster, batch: list[Table[Any]], corruption: str
) -> None:
    async with cluster.leader("first"):
        await cluster.populate()
        serving, originals = await what_serves(cluster), await values(cluster.store)
        written = await corrupt(cluster, batch, corruption)
        await asyncio.sleep(REPORT_DEADLINE_S)
        await assert_reported(cluster, written)
    async with cluster.leader("second"):
        await asyncio.sleep(COLLECTION_S)
        await assert_reported(cluster, written)
        assert await what_serves(cluster) | written.keys() == serving | written.keys()
        await cluster.scale(cluster.bystander, 2)
        for path in LISTS.split():
            await cluster.request(f"GET {path}")

        for key, value in (await values(cluster.store)).items():
            if written.get(key) == value:
                await (cluster.store.put(key, originals[key]) if key in originals else cluster.store.delete(key))
        await asyncio.sleep(REPORT_DEADLINE_S)
        assert "unreadable" not in await cluster.doctor()
        await cluster.scale(cluster.shop, 2)
        assert await what_serves(cluster) >= serving


async def update_through_the_api(cluster: PopulatedCluster) -> None:
    await cluster.scale(cluster.shop, 2)
    await cluster.scale(cluster.bystander, 2)
    for route in await cluster.client.routes("shop"):
        await cluster.request(f"POST /apps/shop/routes/{route.id}", is_sticky=True)
    await cluster.request("POST /apps/shop", meta={"note": "changed"})
    await cluster.request("PUT /apps/bystander/team", team="sales")
    await cluster.request("PUT /apps/shop/members/alice", role="admin")
    await cluster.request("POST /registries/registry.example.com", mirror="mirror.example.com")
    await cluster.request("POST /drains", url="https://logs.example.com/second")
    await cluster.request("POST /apps/shop/drains", url="https://logs.example.com/second")
    await cluster.request("POST /apps/shop/schedules/leap/runs")
    await cluster.request("PUT /apps/shop/maintenance", is_enabled=True)
    await cluster.request("PUT /apps/shop/autoscaling/worker", min_count=1, max_count=3, metric="cpu")
    await cluster.request("PUT /apps/shop/webhook", url="https://git.example.com/shop.git", branch="other")
    await cluster.request("PUT /apps/shop/volumes/data/backup-policy", interval_s=3600)
    await cluster.request("POST /resources/shop-orders/backups")
    await cluster.request("PUT /apps/shop/resources/shop-orders", variable="ORDERS_URL")
    await asyncio.sleep(60)
    await cluster.deploy(cluster.shop)
    await cluster.request("POST /apps/shop/rename", name="market")
    await asyncio.sleep(60)
    await cluster.client.delete_app("bystander")
    await asyncio.sleep(30)
    await cluster.request(f"POST /deleted-apps/{cluster.bystander.id}/restore", name="")
    await asyncio.sleep(30)


async def test_unknown_fields_change_nothing_and_survive_updates(cluster: PopulatedCluster) -> None:
    store, marker = cluster.store, UNKNOWN_FIELD.encode()
    async with cluster.leader("first"):
        await cluster.populate()
        serving = await what_serves(cluster)
        for table in TABLES:
            for item in await stored(store, table):
                await store.put(item.key, with_unknown_fields(table, item.value), lease=item.lease)
        before = {item.key: item for item in (await store.range("/")).items if marker in item.value}
    async with cluster.leader("second"):
        await asyncio.sleep(COLLECTION_S)
        assert await what_serves(cluster) == serving
        assert "unreadable" not in await cluster.doctor()
        await update_through_the_api(cluster)
    updated = set()
    for item in (await store.range("/")).items:
        old, kind = before.get(item.key), tables.CATALOG.table_of(item.key)
        # A list of problems is not updated: its conditions are replaced by others.
        if old and old.create_revision == item.create_revision and old.value != item.value and kind is not PROBLEMS:
            assert item.value.count(marker) >= old.value.count(marker), item.key
            updated.add(kind)
    for table in (tables.APPS, ROUTES):  # The trash and the rename have moved these to other keys.
        assert [item.key for item in await stored(store, table) if marker not in item.value] == []
    assert updated >= {
        *(tables.APPS, tables.FORMATIONS, tables.SCHEDULES, tables.AUTOSCALE_RULES, tables.SOURCES, tables.USERS),
        *(tables.REGISTRIES, tables.RESOURCES, tables.APPLIANCES, tables.VOLUME_POLICIES),
        *(ROUTES, POLICIES, VOLUMES, APP_LOG_DRAINS, CLUSTER_LOG_DRAINS),
    }


async def test_every_table_reads_and_rewrites_unknown_fields(raw_store: Store) -> None:
    lease = await raw_store.lease_grant(3600)
    for table in TABLES:
        name, record = sample_name(table, "a"), sample(table)
        value = with_unknown_fields(table, table.encode(record))
        await raw_store.put(table.key(name), value)
        assert await table.get(raw_store, name) == record, label(table)
        await table.put(raw_store, name, record, lease=lease)
        assert [(item.value, item.lease) for item in await stored(raw_store, table)] == [(value, lease)], label(table)


async def test_deleting_an_app_removes_its_records_from_every_table(store: ControllerStore) -> None:
    owned_tables = [table for table in TABLES if table.owner is Owner.APP and table not in _OUTLIVE_THE_APP]
    for table in owned_tables:
        for name in ("a", f"a{table.separator}1", "ab"):
            await store.raw.put(table.key(name), b"{")
    for number in range(100):  # more than one transaction can delete
        await tables.DEPLOYMENTS.put(
            store.raw, str(number), replace(sample(tables.DEPLOYMENTS), id=str(number), app_id="a")
        )
    await store.delete_app(App(id="a", name="shop"), is_trashed=True)
    remaining = {key for key in await values(store.raw) if not tables.EVENTS.name_of(key)}
    assert remaining == {
        CLUSTER_VERSION.key(),
        tables.TOMBSTONES.key("a"),
        *(table.key("ab") for table in owned_tables),
    }
