"""Shared helpers for the tests in tests/controller/state."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.releases import Release
from controller.state.leader import FencedStore
from controller.state.store import ControllerStore
from discovery.types import Compare, TransactionResult, WriteOperation
from hostd.types.volumes import VolumeRecord
from tests.support.memory_store import MemoryDiscovery

APP = App(id="id-shop", name="shop")
OTHER_APP = App(id="id-blog", name="blog")
RELEASE = Release(id="r1", app_id=APP.id, number=0, artifact_ids=())
VOLUME = VolumeRecord(app_id=APP.id, app_name=APP.name, name="data", id="1" * 16, host_id="one", state="ready")
DEPLOYMENT = Deployment(id="d", app_id=APP.id, old_release_id="r1", new_release_id="r2", status="pending", timeout_s=1)


@asynccontextmanager
async def racing(discovery: MemoryDiscovery, *writes: WriteOperation) -> AsyncIterator[ControllerStore]:
    """Yield a store whose first write is immediately preceded by another client's `writes`."""
    pending = [writes]

    class RacingStore(FencedStore):
        async def txn(self, compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
            if pending:
                await super().txn([], pending.pop())
            return await super().txn(compares, then)

    async with RacingStore(discovery.address) as raw_store:
        yield ControllerStore(raw_store)
