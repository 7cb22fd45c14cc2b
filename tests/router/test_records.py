"""The live copies of the routers' records in the store."""

from __future__ import annotations

import asyncio
from pathlib import Path

from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from router import tables
from router.records import EdgeRecords
from router.settings import update_policy, update_settings
from router.tables import POLICIES
from router.types import AppPolicy, EdgeSettings
from tests.support.memory_store import memory_discovery


async def test_records_follow_the_store_and_a_malformed_one_keeps_its_last_value(tmp_path: Path) -> None:
    policy, settings = AppPolicy(has_access_log=True), EdgeSettings(domain="c.test")
    async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store, asyncio.timeout(60):
        await update_settings(store, lambda _: settings)
        for app_id in "ab":
            await update_policy(store, app_id, lambda _: policy)
        changed = asyncio.Event()
        records = EdgeRecords(changed.set, lambda *_: None)
        async with supervise() as supervisor:
            informers = Informers(store, supervisor)
            records.start(informers)
            await informers.wait_synced(tables.SETTINGS, tables.POLICIES)
            assert (records.settings, records.policies) == (settings, {"a": policy, "b": policy})
            await store.put(POLICIES.key("a"), b"malformed")
            await update_policy(store, "b", lambda _: AppPolicy())
            while records.policies != {"a": policy}:
                changed.clear()
                await changed.wait()
