"""The kit's tests run on virtual time against the in-memory store."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from discovery.client import Store
from tests.support.memory_store import MemoryDiscovery, memory_discovery
from tests.support.virtual_time import VirtualTimeLoop


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], VirtualTimeLoop]]:
    return {"loop": VirtualTimeLoop}


@pytest.fixture
async def discovery() -> AsyncIterator[MemoryDiscovery]:
    with tempfile.TemporaryDirectory(prefix="kit-", dir="/tmp") as directory:
        async with memory_discovery(Path(directory)) as daemon:
            yield daemon


@pytest.fixture
async def store(discovery: MemoryDiscovery) -> AsyncIterator[Store]:
    async with Store(discovery.address) as client:
        yield client
