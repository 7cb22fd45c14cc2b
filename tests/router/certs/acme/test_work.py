"""The fencing of the ACME job's writes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from discovery.client import Store
from router.certs.acme.work import NameWork, WorkLost
from router.tables import ACME_JOB, ACME_TASKS
from router.types import AcmeResult, PendingOrder
from tests.support.memory_store import memory_discovery
from tests.support.virtual_time import VirtualTimeLoop


def test_only_the_current_job_writes_and_only_while_its_task_exists(tmp_path: Path) -> None:
    async def scenario() -> None:
        order = PendingOrder(directory="ca", private_key="key")
        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
            await store.put(ACME_JOB.key(), b"new")
            work = NameWork(store, "new", "a.test")
            for kept_order in (order, None):
                await store.put(ACME_TASKS.key("a.test"), b"{}")
                with pytest.raises(WorkLost):
                    await NameWork(store, "old", "a.test").save_order(order)
                await work.finish(AcmeResult(settings_serial=1), kept_order)
                with pytest.raises(WorkLost):
                    await work.save_order(order)
                assert await work.load_order() == kept_order
            await discovery.stop()
            for request in (work.load_order(), work.save_order(order)):
                with pytest.raises(WorkLost):
                    await request

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
